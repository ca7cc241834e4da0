//! The application's own logical messages: one whose prefix a mapping lists is a row of one column, and the names of the
//! mapping are those of the fields of the JSON object in it.

use std::sync::Arc;

use super::{
    column_types::{TEXT, Types},
    emitted::{self, Tuple},
    mapping::Mapping,
    row::Unmappable,
    shape::Shape,
};
use crate::core::wal::pgoutput::{Column, Relation};

/// The name of that column, also in a dead letter.
pub const CONTENT: &str = "walpost.own_message";

/// Prefixes of walpost's own messages, which no mapping can list.
pub fn is_reserved(prefix: &[u8]) -> bool {
    let rest = prefix.strip_prefix(emitted::PREFIX);
    rest.is_some_and(|rest| matches!(rest, [] | [b'.', ..]))
}

pub fn shape(mapping: &Arc<Mapping>) -> Shape {
    let relation = Relation {
        id: 0,
        namespace: mapping.table.schema.clone(),
        name: mapping.table.name.clone(),
        columns: vec![Column {
            name: CONTENT.into(),
            type_oid: TEXT,
        }],
    };
    Shape::new(&relation, mapping, &Types::default())
}

/// `length`: of the whole content, which was not read if it is too long.
pub fn row(shape: &Arc<Shape>, content: &[u8], length: usize) -> (Arc<Shape>, Box<[u8]>) {
    let tuple = Tuple::new(1, content.len()).text(content).done();
    if content.len() == length {
        return (shape.clone(), tuple);
    }
    let text = format!("{} ({length} bytes)", emitted::TOO_LONG);
    let fault = Unmappable::new("message_too_long", text);
    let cut = Shape::unmappable(&shape.mapping, emitted::CUT_MARK, fault);
    (Arc::new(cut), tuple)
}
