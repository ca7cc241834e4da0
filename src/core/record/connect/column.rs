//! The type that Debezium, in its default modes, gives a column, and its schema.
//! <https://debezium.io/documentation/reference/stable/connectors/postgresql.html#postgresql-data-types>

use std::io::Write as _;

use serde::Deserialize;

use super::{
    java,
    value::{self, Style},
};

/// What the catalogue says of a column beside its type.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Declared {
    pub name: String,
    /// `atttypmod`, if the type has one.
    pub modifier: Option<i32>,
    pub not_null: bool,
    /// As SQL.
    pub default: Option<String>,
    /// Of an enum, with commas between them.
    pub labels: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Boolean,
    Int16,
    Int32,
    Int64,
    Float,
    Double,
    Decimal { precision: i32, scale: i32 },
    VariableDecimal,
    String,
    Uuid,
    Json,
    Xml,
    Enum,
    Bytes,
    Date,
    Time { in_millis: bool },
    ZonedTime,
    Timestamp { in_millis: bool },
    ZonedTimestamp { digits: usize },
    Interval,
}

#[derive(Debug)]
pub struct Column {
    /// The column's, or the last step of a path.
    pub(super) name: String,
    /// Of an array, that of its elements.
    pub(super) kind: Kind,
    pub(super) is_array: bool,
    is_optional: bool,
    /// As JSON.
    default: Option<Vec<u8>>,
    labels: String,
}

/// pg_type's fixed OIDs of arrays, and of their elements.
const ARRAYS: [(u32, u32); 20] = [
    (199, 114),
    (1000, 16),
    (1001, 17),
    (1005, 21),
    (1007, 23),
    (1009, 25),
    (1014, 1042),
    (1015, 1043),
    (1016, 20),
    (1021, 700),
    (1022, 701),
    (1028, 26),
    (1041, 869),
    (1115, 1114),
    (1182, 1082),
    (1183, 1083),
    (1185, 1184),
    (1231, 1700),
    (2951, 2950),
    (3807, 3802),
];

impl Kind {
    /// By the OID of one of the server's types. All others are their text.
    fn of(oid: u32, modifier: Option<i32>) -> Kind {
        let digits = modifier.unwrap_or(6);
        let in_millis = digits <= 3;
        match oid {
            16 => Kind::Boolean,
            17 | crate::core::record::column_types::BYTES => Kind::Bytes,
            20 | 26 => Kind::Int64,
            21 => Kind::Int16,
            23 => Kind::Int32,
            114 | 3802 => Kind::Json,
            142 => Kind::Xml,
            700 => Kind::Float,
            701 => Kind::Double,
            1082 => Kind::Date,
            1083 => Kind::Time { in_millis },
            1114 => Kind::Timestamp { in_millis },
            1184 => Kind::ZonedTimestamp {
                digits: digits as usize,
            },
            1186 => Kind::Interval,
            1266 => Kind::ZonedTime,
            // Behind a header of 4: the precision, and 11 bits with a sign.
            1700 => modifier.map_or(Kind::VariableDecimal, |modifier| Kind::Decimal {
                precision: (modifier - 4) >> 16,
                scale: (((modifier - 4) & 0x7FF) ^ 0x400) - 0x400,
            }),
            2950 => Kind::Uuid,
            _ => Kind::String,
        }
    }

    /// Connect's type, and the name of its logical type.
    fn names(self) -> (&'static str, Option<&'static str>) {
        let (base, name) = match self {
            Kind::Boolean => return ("boolean", None),
            Kind::Int16 => return ("int16", None),
            Kind::Int32 => return ("int32", None),
            Kind::Int64 => return ("int64", None),
            Kind::Float => return ("float", None),
            Kind::Double => return ("double", None),
            Kind::String => return ("string", None),
            Kind::Bytes => return ("bytes", None),
            Kind::Decimal { .. } => ("bytes", "org.apache.kafka.connect.data.Decimal"),
            Kind::VariableDecimal => ("struct", "io.debezium.data.VariableScaleDecimal"),
            Kind::Uuid => ("string", "io.debezium.data.Uuid"),
            Kind::Json => ("string", "io.debezium.data.Json"),
            Kind::Xml => ("string", "io.debezium.data.Xml"),
            Kind::Enum => ("string", "io.debezium.data.Enum"),
            Kind::Date => ("int32", "io.debezium.time.Date"),
            Kind::Time { in_millis: true } => ("int32", "io.debezium.time.Time"),
            Kind::Time { in_millis: false } => ("int64", "io.debezium.time.MicroTime"),
            Kind::ZonedTime => ("string", "io.debezium.time.ZonedTime"),
            Kind::Timestamp { in_millis: true } => ("int64", "io.debezium.time.Timestamp"),
            Kind::Timestamp { in_millis: false } => ("int64", "io.debezium.time.MicroTimestamp"),
            Kind::ZonedTimestamp { .. } => ("string", "io.debezium.time.ZonedTimestamp"),
            Kind::Interval => ("int64", "io.debezium.time.MicroDuration"),
        };
        (base, Some(name))
    }

    /// The text that stands in the schema for a column's default. Debezium evaluates no function: it takes the type's zero.
    fn default(self, sql: &str) -> Option<&str> {
        if self == Kind::Bytes || sql.starts_with("NULL") {
            return None;
        }
        if let Some((literal, _)) = sql.strip_prefix('\'').and_then(|s| s.rsplit_once('\'')) {
            return Some(literal);
        }
        if !sql.contains('(') && !sql.starts_with("CURRENT_") && !sql.starts_with("LOCALTIME") {
            return Some(match sql {
                "true" => "t",
                number => number,
            });
        }
        Some(match self {
            Kind::String | Kind::Xml | Kind::Enum => "",
            Kind::Uuid => "00000000-0000-0000-0000-000000000000",
            Kind::Json => "{}",
            Kind::Date | Kind::Timestamp { .. } | Kind::ZonedTimestamp { .. } => "1970-01-01",
            Kind::ZonedTime => "00:00:00+00",
            _ => "0",
        })
    }
}

impl Column {
    /// `type_oid`: not that of a domain. Without `declared` it may be NULL, and has its type's widest form.
    pub fn new(name: &str, type_oid: u32, declared: Option<&Declared>) -> Column {
        let unknown = Declared::default();
        let declared = declared.unwrap_or(&unknown);
        let array = ARRAYS.iter().find(|(array, _)| *array == type_oid);
        let kind = match declared.labels {
            Some(_) => Kind::Enum,
            None => Kind::of(array.map_or(type_oid, |(_, of)| *of), declared.modifier),
        };
        let mut column = Column {
            name: name.to_owned(),
            kind,
            is_array: array.is_some(),
            is_optional: !declared.not_null,
            default: None,
            labels: declared.labels.clone().unwrap_or_default(),
        };
        let default = declared.default.as_deref().filter(|_| array.is_none());
        if let Some(text) = default.and_then(|sql| kind.default(sql)) {
            let mut json = Vec::new();
            column.write(text, Style::Json, &mut json);
            column.default = Some(json);
        }
        column
    }

    /// Appends a value that is not NULL.
    pub(super) fn write(&self, text: &str, style: Style, to: &mut Vec<u8>) {
        value::write(self.kind, self.is_array, text, style, to);
    }

    /// Appends its schema without the closing brace. `name`: instead of its own.
    pub(super) fn open_schema(&self, name: Option<&str>, to: &mut Vec<u8>) {
        if !self.is_array {
            return self.open_scalar(self.is_optional, name, to);
        }
        to.extend(br#"{"type":"array","items":"#);
        self.open_scalar(true, None, to);
        // Writing to a Vec does not fail.
        let _ = write!(to, r#"}},"optional":{}"#, self.is_optional);
        push_name(name, to);
    }

    fn open_scalar(&self, is_optional: bool, name: Option<&str>, to: &mut Vec<u8>) {
        let (base, logical) = self.kind.names();
        let _ = write!(to, r#"{{"type":"{base}""#);
        if self.kind == Kind::VariableDecimal {
            to.extend(br#","fields":[{"type":"int32","optional":false,"field":"scale"},"#);
            to.extend(br#"{"type":"bytes","optional":false,"field":"value"}]"#);
        }
        let _ = write!(to, r#","optional":{is_optional}"#);
        push_name(name.or(logical), to);
        if logical.is_some() {
            to.extend(br#","version":1"#);
        }
        match self.kind {
            Kind::VariableDecimal => to.extend(br#","doc":"Variable scaled decimal""#),
            Kind::Decimal { precision, scale } => {
                let _ = write!(
                    to,
                    r#","parameters":{{"scale":"{scale}","connect.decimal.precision":"{precision}"}}"#
                );
            }
            Kind::Enum => {
                to.extend(br#","parameters":{"allowed":"#);
                java::string(to, &self.labels);
                to.push(b'}');
            }
            _ => {}
        }
        if let Some(default) = &self.default {
            to.extend(br#","default":"#);
            to.extend(default);
        }
    }
}

pub(super) fn push_name(name: Option<&str>, to: &mut Vec<u8>) {
    if let Some(name) = name {
        to.extend(br#","name":"#);
        java::string(to, name);
    }
}
