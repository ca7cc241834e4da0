//! Rows that were written before their table's columns changed.

use super::*;
use crate::core::record::{
    catalogue::{CatalogueColumn, CatalogueTable},
    column_types::Types,
    connect::column::Declared,
};

const CATALOGUE_READ_AT: Lsn = Lsn::new(100);

/// `current`: the table's columns with their defaults. One named `-` was dropped.
pub(super) fn relations(config: &str, current: &[Cell<'_>]) -> Relations {
    with_table(config, table(current))
}

pub(super) fn table(current: &[Cell<'_>]) -> CatalogueTable {
    let column = |(name, type_oid, default): &Cell<'_>| CatalogueColumn {
        name: (*name != "-").then(|| (*name).into()),
        type_oid: *type_oid,
        value_in_older_rows: Some(default.map(Into::into)),
    };
    let declared = |(name, ..): &Cell<'_>| Declared {
        name: (*name).into(),
        ..Declared::default()
    };
    CatalogueTable {
        oid: 1,
        read_at: CATALOGUE_READ_AT,
        stream_columns: current.iter().map(column).collect(),
        all_columns: current.iter().map(column).collect(),
        declared: current.iter().map(declared).collect(),
    }
}

pub(super) fn with_table(config: &str, current: CatalogueTable) -> Relations {
    let mut relations = Relations::new(vec![mapping(&format!("table = 'outbox'\n{config}"))]);
    relations.restart(vec![current], Types::default());
    relations
}

pub(super) fn relation(cells: &[Cell<'_>]) -> Relation {
    let column = |(name, type_oid, _): &Cell<'_>| Column {
        name: (*name).into(),
        type_oid: *type_oid,
    };
    Relation {
        id: 1,
        namespace: "public".into(),
        name: "outbox".into(),
        columns: cells.iter().map(column).collect(),
    }
}

/// Maps a waiting row. `then` and `current` follow the columns of preset `walpost`.
fn migrated(
    config: &str,
    then: &[Cell<'_>],
    current: &[Cell<'_>],
) -> Result<OwnedRecord, Unmappable> {
    let (mut relations, cells) = (relations(config, &row(current)), row(then));
    assert!(relations.learn(&relation(&cells), CATALOGUE_READ_AT));
    let Some(Table::Ours(shape)) = relations.table(1) else {
        panic!("not our table")
    };
    tell(shape, &tuple(&cells), Origin::Stream)
}

#[test]
fn a_default_never_stands_in_for_payload_key_id_or_topic() {
    let new = [("new", JSONB, Some(r#"{"a": "b"}"#))];
    for config in [
        "columns.payload = 'new'",
        "columns.payload = 'new->a'",
        "columns.event_id = 'new'",
        "key = 'new->a'",
        "topic = 't.{new}'",
    ] {
        assert_eq!(
            code(migrated(config, &[], &new)),
            "column_missing",
            "{config}"
        );
    }
}

#[test]
fn a_column_that_is_only_a_header_fails_no_row() {
    let current = [("-", 0, None), ("tenant", TEXT, Some("main"))];
    let header = "additional = [{ column = 'tenant', placement = 'header' }]";
    let record = migrated(header, &[("sent", BOOL, None)], &current).unwrap();
    assert_eq!(record.header("tenant"), Some("main"));
    // `note` may have been dropped, or renamed to `tenant`.
    let then = [("note", TEXT, Some("x"))];
    assert_eq!(
        migrated(header, &then, &current).unwrap().header("tenant"),
        None
    );
    let field = format!(
        "format = 'envelope'\n{}",
        header.replace("header", "envelope")
    );
    assert_eq!(code(migrated(&field, &then, &current)), "column_missing");
}

/// The first 24 columns of a row are read in another way than the others.
#[test]
fn columns_added_columns_and_json_paths_are_told_apart_in_tables_of_any_width() {
    let config = "key = 'last'\ncolumns.payload = 'body'\nadditional = [
        { column = 'tenant', placement = 'header' },
        { column = 'body->a', placement = 'header' },
        { column = 'extra->b', placement = 'header' },
    ]";
    let fillers: Vec<_> = (0..16).map(|number| format!("filler{number}")).collect();
    for count in 0..fillers.len() {
        let filler = fillers[..count].iter();
        let mut then: Vec<_> = filler.map(|name| (&**name, TEXT, Some("-"))).collect();
        then.push(("body", JSONB, Some(r#"{"a": "in body"}"#)));
        then.push(("last", TEXT, Some("key")));
        let mut current = then.clone();
        current.push(("tenant", TEXT, Some("main")));
        current.push(("extra", JSONB, Some(r#"{"b": "in default"}"#)));

        let record = migrated(config, &then, &current).unwrap();
        assert_eq!(record.key.as_deref(), Some(&b"key"[..]));
        assert_eq!(record.text(), Some(r#"{"a": "in body"}"#));
        assert_eq!(
            ["tenant", "a", "b"].map(|name| record.header(name)),
            [Some("main"), Some("in body"), Some("in default")]
        );
    }
}

#[test]
fn a_renamed_column_is_found_with_another_type_too() {
    let (then, current) = ([("old", TEXT, Some("[1]"))], [("new", JSONB, Some("{}"))]);
    let record = migrated("columns.payload = 'new'", &then, &current).unwrap();
    assert_eq!(record.text(), Some("[1]"));
}

#[test]
fn a_column_that_vanishes_under_the_stream_has_the_catalogue_read_again() {
    let (mut relations, mut table) = (relations("", &row(&[])), relation(&row(&[])));
    assert!(relations.learn(&table, Lsn::new(101)));
    table.columns.retain(|column| column.name != "payload");
    assert!(!relations.learn(&table, Lsn::new(101)));
    assert!(relations.learn(&table, CATALOGUE_READ_AT));
}
