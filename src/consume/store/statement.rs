//! A statement that is sent with the next one whose answer is needed.

use std::error::Error;

use bytes::BytesMut;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};

type EncodeError = Box<dyn Error + Sync + Send>;

/// A parameter with its type, so that a statement can run before it is prepared.
pub type Typed<'a> = (&'a (dyn ToSql + Sync), Type);

pub struct Deferred {
    pub text: &'static str,
    /// The transaction must not be committed unless this statement returns a row.
    pub is_fence: bool,
    values: Vec<(Encoded, Type)>,
}

impl Deferred {
    pub fn new(
        text: &'static str,
        values: &[Typed<'_>],
        is_fence: bool,
    ) -> Result<Self, EncodeError> {
        let mut encoded = Vec::with_capacity(values.len());
        for (value, kind) in values {
            let mut bytes = BytesMut::new();
            let has_value = matches!(value.to_sql_checked(kind, &mut bytes)?, IsNull::No);
            encoded.push((Encoded(has_value.then_some(bytes)), kind.clone()));
        }
        Ok(Deferred {
            text,
            is_fence,
            values: encoded,
        })
    }

    pub fn values(&self) -> Vec<Typed<'_>> {
        let values = self.values.iter();
        values
            .map(|(value, kind)| (value as _, kind.clone()))
            .collect()
    }
}

/// A parameter in binary format, or NULL.
#[derive(Debug)]
struct Encoded(Option<BytesMut>);

impl ToSql for Encoded {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, EncodeError> {
        let Some(bytes) = &self.0 else {
            return Ok(IsNull::Yes);
        };
        out.extend_from_slice(bytes);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}
