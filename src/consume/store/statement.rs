//! A statement from `sql/queries/consumer/` together with its parameters. Each parameter's SQL type
//! follows from its Rust type, so the statement can run in one round trip, without being prepared.

use std::{borrow::Cow, error::Error, fmt};

use bytes::BytesMut;
use postgres_protocol::types::{ArrayDimension, array_to_sql};
use tokio_postgres::{
    Client, Row,
    types::{FromSql, IsNull, ToSql, Type, accepts, to_sql_checked},
};

use crate::{consume::event::row::Rows, postgres::client::error::explain};

/// Makes a [`Statement`] of a file and its parameters from `$1` on: `statement!("inbox/find", name, ids)`.
/// With `text = …` in place of the file it takes the SQL itself.
macro_rules! statement {
    (text = $text:expr $(, $value:expr)*) => {
        $crate::consume::store::statement::Statement {
            text: $text,
            parameters: &[$($crate::consume::store::statement::parameter(&$value)),*],
        }
    };
    ($file:literal $(, $value:expr)*) => {
        $crate::consume::store::statement::statement!(
            text = $crate::postgres::client::script::sql_file!(concat!("consumer/", $file)) $(, $value)*
        )
    };
}
pub(crate) use statement;

pub type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);
type EncodeError = Box<dyn Error + Sync + Send>;

pub struct Statement<'a> {
    pub text: &'static str,
    pub parameters: &'a [Parameter<'a>],
}

impl Statement<'_> {
    /// Returns a command without parameters, such as `BEGIN`.
    pub fn command(text: &'static str) -> Self {
        let parameters = &[];
        Statement { text, parameters }
    }

    pub async fn query(&self, client: &Client) -> anyhow::Result<Vec<Row>> {
        let rows = client.query_typed(self.text, self.parameters).await;
        // `explain` adds the SQLSTATE and the detail, which tokio-postgres leaves out of its text.
        rows.map_err(explain)
    }

    pub async fn query_one(&self, client: &Client) -> anyhow::Result<Row> {
        let row = client.query_typed_one(self.text, self.parameters).await;
        row.map_err(explain)
    }

    pub async fn execute(&self, client: &Client) -> anyhow::Result<()> {
        self.query(client).await.map(drop)
    }

    /// Copies the parameters, so that the statement can be sent later.
    pub fn encode(&self) -> Result<EncodedStatement, EncodeError> {
        let mut values = Vec::with_capacity(self.parameters.len());
        for (value, kind) in self.parameters {
            let mut bytes = BytesMut::new();
            let has_value = matches!(value.to_sql_checked(kind, &mut bytes)?, IsNull::No);
            values.push((Encoded(has_value.then_some(bytes)), kind.clone()));
        }
        let text = self.text;
        Ok(EncodedStatement { text, values })
    }
}

pub fn parameter<T: SqlType + ToSql + Sync>(value: &T) -> Parameter<'_> {
    (value, T::TYPE)
}

/// The SQL type of a Rust type, and that of an array of it.
pub trait SqlType {
    const TYPE: Type;
    const ARRAY: Type;
}

macro_rules! sql_type {
    ($rust:ty $(where $inner:ident)? => $single:expr, $array:expr) => {
        impl$(<$inner: SqlType>)? SqlType for $rust {
            const TYPE: Type = $single;
            const ARRAY: Type = $array;
        }
    };
}

sql_type!(bool => Type::BOOL, Type::BOOL_ARRAY);
sql_type!(i32 => Type::INT4, Type::INT4_ARRAY);
sql_type!(i64 => Type::INT8, Type::INT8_ARRAY);
sql_type!(f64 => Type::FLOAT8, Type::FLOAT8_ARRAY);
sql_type!(&str => Type::TEXT, Type::TEXT_ARRAY);
sql_type!(String => Type::TEXT, Type::TEXT_ARRAY);
sql_type!(Cow<'_, str> => Type::TEXT, Type::TEXT_ARRAY);
sql_type!(&[u8] => Type::BYTEA, Type::BYTEA_ARRAY);
sql_type!(Vec<u8> => Type::BYTEA, Type::BYTEA_ARRAY);
sql_type!(serde_json::Value => Type::JSONB, Type::JSONB_ARRAY);
sql_type!(JsonText<'_> => Type::JSONB, Type::JSONB_ARRAY);
sql_type!(RowAddress => Type::TID, Type::TID_ARRAY);
sql_type!(ColumnValues<'_> => Type::TEXT_ARRAY, Type::TEXT_ARRAY);
sql_type!(&T where T => T::TYPE, T::ARRAY);
sql_type!(Option<T> where T => T::TYPE, T::ARRAY);
sql_type!(&[T] where T => T::ARRAY, T::ARRAY);
sql_type!(Vec<T> where T => T::ARRAY, T::ARRAY);

/// The `ctid` of a row version, in binary format. Each update of the row changes it.
#[derive(Clone, Copy, Debug)]
pub struct RowAddress([u8; 6]);

impl FromSql<'_> for RowAddress {
    fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, EncodeError> {
        Ok(RowAddress(raw.try_into()?))
    }

    accepts!(TID);
}

impl ToSql for RowAddress {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, EncodeError> {
        out.extend_from_slice(&self.0);
        Ok(IsNull::No)
    }

    accepts!(TID);
    to_sql_checked!();
}

/// JSON that is already written, as `jsonb`.
#[derive(Debug)]
pub struct JsonText<'a>(pub &'a [u8]);

impl ToSql for JsonText<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, EncodeError> {
        // The binary format is its version, followed by the text.
        out.extend_from_slice(&[1]);
        out.extend_from_slice(self.0);
        Ok(IsNull::No)
    }

    accepts!(JSONB);
    to_sql_checked!();
}

/// The column with this index, as an array of text. The server verifies its encoding.
pub struct ColumnValues<'a>(pub &'a Rows, pub usize);

impl fmt::Debug for ColumnValues<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the values of column {}", self.1)
    }
}

impl ToSql for ColumnValues<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, EncodeError> {
        let values = self.0.column(self.1);
        let dimension = ArrayDimension {
            len: values.len().try_into()?,
            lower_bound: 1,
        };
        let write = |value: Option<&[u8]>, out: &mut BytesMut| {
            out.extend_from_slice(value.unwrap_or_default());
            Ok(value.map_or(postgres_protocol::IsNull::Yes, |_| {
                postgres_protocol::IsNull::No
            }))
        };
        array_to_sql([dimension], Type::TEXT.oid(), values, write, out)?;
        Ok(IsNull::No)
    }

    accepts!(TEXT_ARRAY);
    to_sql_checked!();
}

pub struct EncodedStatement {
    pub text: &'static str,
    values: Vec<(Encoded, Type)>,
}

impl EncodedStatement {
    pub fn parameters(&self) -> Vec<Parameter<'_>> {
        let values = self.values.iter();
        values.map(|(it, kind)| (it as _, kind.clone())).collect()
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

    // `encode` has already checked the value against its type.
    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}
