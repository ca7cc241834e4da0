//! One column of the handler's table, as `table/columns.sql` describes it.

use tokio_postgres::{Row, types::Type};

use crate::{
    consume::{
        core::key::KeyKind,
        event::value::{ColumnType, Scalar, TextForm},
    },
    postgres::client::script::sql_file,
};

#[derive(Clone)]
pub struct Column {
    pub name: String,
    /// The type as SQL, without a length and without a domain.
    pub(super) cast: String,
    /// The type as SQL, as the table declares it.
    pub declared: String,
    /// `None`: it is not built in.
    built_in: Option<Type>,
    is_enum: bool,
    pub kind: ColumnType,
    /// It is an interval with fields, such as `interval minute`, which reads a text differently from its base type.
    pub has_fields: bool,
    pub is_generated: bool,
    pub is_not_null: bool,
    /// It is NOT NULL, and has no default.
    pub needs_value: bool,
    pub has_default: bool,
    /// It alone has a unique index that `ON CONFLICT` can use, and no deferrable one, which that would refuse.
    pub is_unique: bool,
    /// The collation of that index, as SQL.
    pub(super) collation: Option<String>,
    /// A unique index of it takes different texts for equal.
    ignores_spelling: bool,
}

impl Column {
    pub(super) fn from_row(row: &Row) -> Result<Self, tokio_postgres::Error> {
        let innermost = Type::from_oid(row.try_get("innermost_oid")?);
        let is_json = matches!(innermost, Some(Type::JSON | Type::JSONB));
        let form = match (row.try_get("is_array")?, is_json) {
            (false, false) => TextForm::Plain,
            (false, true) => TextForm::Json,
            (true, false) => TextForm::Array,
            (true, true) => TextForm::JsonArray,
        };
        let scalar = match innermost {
            Some(Type::INT2 | Type::INT4 | Type::INT8) => Scalar::Integer,
            Some(Type::DATE | Type::TIMESTAMP | Type::TIMESTAMPTZ) => Scalar::Moment,
            Some(
                Type::DATE_RANGE
                | Type::TS_RANGE
                | Type::TSTZ_RANGE
                | Type::DATEMULTI_RANGE
                | Type::TSMULTI_RANGE
                | Type::TSTZMULTI_RANGE,
            ) => Scalar::Moments,
            Some(Type::TIME | Type::TIMETZ | Type::INTERVAL) => Scalar::Duration,
            Some(Type::BYTEA) => Scalar::Bytes,
            _ => Scalar::Other,
        };
        // The upper half of an interval's modifier has a bit for each field. Without a modifier, all bits are set.
        let fields = row.try_get::<_, i32>("modifier")? >> 16 & 0x7FFF;
        Ok(Column {
            name: row.try_get("name")?,
            cast: row.try_get("type")?,
            declared: row.try_get("declared_type")?,
            built_in: Type::from_oid(row.try_get("type_oid")?),
            is_enum: row.try_get("is_enum")?,
            kind: ColumnType { form, scalar },
            has_fields: innermost == Some(Type::INTERVAL) && fields != 0x7FFF,
            is_generated: row.try_get("is_generated")?,
            is_not_null: row.try_get("is_not_null")?,
            needs_value: row.try_get("needs_value")?,
            has_default: row.try_get("has_default")?,
            is_unique: row.try_get("is_unique")?,
            collation: row.try_get("collation")?,
            ignores_spelling: row.try_get("ignores_spelling")?,
        })
    }

    pub fn is_uuid(&self) -> bool {
        self.built_in == Some(Type::UUID)
    }

    pub fn can_hold_version(&self) -> bool {
        matches!(
            self.built_in,
            Some(Type::INT2 | Type::INT4 | Type::INT8 | Type::NUMERIC)
        )
    }

    pub fn cuts_long_values(&self) -> bool {
        matches!(
            self.built_in,
            Some(Type::NAME | Type::CHAR | Type::NAME_ARRAY | Type::CHAR_ARRAY)
        )
    }

    /// `None`: walpost cannot tell which keys are one value of this column.
    pub fn key_kind(&self) -> Option<KeyKind> {
        match self.built_in {
            _ if self.ignores_spelling => None,
            _ if self.is_enum => Some(KeyKind::Exact),
            _ if self.can_hold_version() => Some(KeyKind::Whole),
            Some(Type::TEXT | Type::VARCHAR | Type::BYTEA) => Some(KeyKind::Exact),
            Some(Type::BPCHAR) => Some(KeyKind::Padded),
            Some(Type::UUID) => Some(KeyKind::Uuid),
            _ => None,
        }
    }

    /// Returns the statement that reads an array of texts as an assignment to this column would, and writes nothing.
    pub fn trial_statement(&self) -> String {
        format!(
            sql_file!("consumer/table/try_values"),
            declared = self.declared,
            member = match self.kind.form {
                // A JSON string would be stored as that string.
                TextForm::Json => self.cast.as_str(),
                _ => "pg_catalog.text",
            },
        )
    }
}
