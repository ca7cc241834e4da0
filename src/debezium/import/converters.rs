//! Kafka Connect's converters and Debezium Server's formats, which turn key, value and headers into bytes.

use super::{
    keys::{Keys, WORKER},
    registry,
};

const SHADOW: &str = "`walpost shadow` shows whether records differ";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Converter {
    Text,
    Json {
        has_schema: bool,
    },
    /// Passes on the bytes of a bytea column.
    Bytes,
    /// The same, and gives all other types to a `JsonConverter`.
    BytesOrJson {
        has_schema: bool,
    },
    /// Confluent's converter for this `format`.
    Registered(&'static str),
    /// The worker's, whose file is missing; or one that has a finding of failure.
    Unknown,
}

impl Converter {
    /// Returns `key_encoding` or `value_encoding`, unless it is the default.
    pub fn encoding(self) -> Option<&'static str> {
        match self {
            Converter::Json { has_schema: false } => Some("json"),
            Converter::Json { has_schema: true } => Some("json-with-schema"),
            _ => None,
        }
    }

    pub fn has_schema(self) -> bool {
        self == Converter::Json { has_schema: true }
    }
}

/// The converter of the key or of the value.
pub struct Side {
    pub converter: Converter,
    /// The key that chooses it.
    pub name: String,
    /// What the keys of its options begin with.
    pub prefix: String,
}

pub struct Converters {
    pub key: Side,
    pub value: Side,
}

impl Converters {
    pub fn read(keys: &mut Keys) -> Converters {
        headers(keys);
        Converters {
            key: side("key", keys),
            value: side("value", keys),
        }
    }
}

/// Returns the name of a class of Kafka or Debezium without its package, and any other class whole.
pub fn short_name(class: &str) -> &str {
    let is_known = ["org.apache.kafka.", "io.debezium."]
        .iter()
        .any(|package| class.starts_with(package));
    match class.rsplit_once('.') {
        Some((_, name)) if is_known => name,
        _ => class,
    }
}

/// Returns the key that names the converter in force, and judges the keys of the other file. Options count
/// only in the file that names the class.
fn choose(part: &str, keys: &mut Keys) -> String {
    let own = format!("{part}.converter");
    let workers = format!("{WORKER}{own}");
    if keys.get(&own).is_some() {
        for name in keys.open(&workers) {
            keys.not_needed(&name, "the connector has a converter of its own");
        }
        return own;
    }
    keys.not_needed(&own, "it is empty");
    for name in keys.open(&format!("{own}.")) {
        keys.ignored(
            &name,
            &format!("has no effect without {own} in the same file"),
        );
    }
    if keys.get(&workers).is_some() {
        workers
    } else {
        own
    }
}

fn side(part: &str, keys: &mut Keys) -> Side {
    let (name, prefix, class) = if keys.is_server() {
        let (name, prefix) = (format!("format.{part}"), format!("{part}.converter"));
        if keys.has(&prefix) {
            keys.ignored(
                &prefix,
                &format!("Debezium Server takes the converter from debezium.{name}"),
            );
        }
        let format = keys.literal(&name).unwrap_or("json".into());
        let class = match format.to_ascii_lowercase().as_str() {
            "json" | "jsonbytearray" => "JsonConverter".into(),
            "simplestring" => "StringConverter".into(),
            "binary" => "BinaryDataConverter".into(),
            _ => format,
        };
        (name, prefix, Some(class))
    } else {
        let name = choose(part, keys);
        (name.clone(), name.clone(), keys.literal(&name))
    };
    let converter = match class {
        Some(class) => converter(part, &name, &prefix, &class, keys),
        None if keys.get(&name).is_some() => Converter::Unknown,
        None => {
            let message = format!(
                "is left to the worker, so {part}_encoding is not known. A worker's usual default, JsonConverter with schemas, \
                 gives other bytes than walpost's{}",
                if part == "key" {
                    ", and other partitions"
                } else {
                    ""
                }
            );
            let fix = format!("import again with `--worker FILE`, or set `{part}_encoding`");
            keys.warn("import.converter", &name, &message, &fix);
            Converter::Unknown
        }
    };
    Side {
        converter,
        name,
        prefix,
    }
}

/// Judges the class at key `name`, and its options under `prefix`.
fn converter(part: &str, name: &str, prefix: &str, class: &str, keys: &mut Keys) -> Converter {
    // Debezium Server takes Apicurio's converter, with another wire format, unless it has this URL.
    let is_confluents = !keys.is_server() || keys.has(&format!("{prefix}.schema.registry.url"));
    if let Some(format) = registry::format(class).filter(|_| is_confluents) {
        keys.mapped(name, "a format with a schema");
        return Converter::Registered(format);
    }
    let ours = format!("{part}_encoding");
    keys.mapped(name, &ours);
    let converter = match short_name(class).trim_end_matches("Converter") {
        "String" => {
            let option = format!("{prefix}.converter.encoding");
            if !matches!(keys.word(&option).as_str(), "" | "utf8" | "utf-8") {
                keys.fail(
                    "import.converter",
                    &option,
                    "walpost sends text as UTF-8",
                    "let the consumers read UTF-8",
                );
            }
            Converter::Text
        }
        "Json" => Converter::Json {
            has_schema: json_has_schema(prefix, &ours, keys),
        },
        "ByteArray" => Converter::Bytes,
        "BinaryData" | "ByteBuffer" => {
            let delegate = format!("{prefix}.delegate.converter.type");
            keys.not_needed(&delegate, "it converts only what is not bytea");
            match keys.get(&delegate).as_deref().map(short_name) {
                Some("JsonConverter") => Converter::BytesOrJson {
                    has_schema: json_has_schema(&delegate, &ours, keys),
                },
                _ => Converter::Bytes,
            }
        }
        other => {
            let fix = match other.to_ascii_lowercase().ends_with("cloudevents") {
                true => {
                    "format = \"cloudevents-structured\" writes CloudEvents with other attributes; see `walpost docs records`"
                }
                false if other.to_ascii_lowercase().ends_with("avro") => {
                    "if the consumers can read Confluent's wire format, set `format = \"avro\"` and `[registry]` by hand; see `walpost docs schemas`"
                }
                false => {
                    "let the application store the serialized bytes in a bytea column, which walpost sends unchanged"
                }
            };
            let message = format!(
                "walpost cannot write what {class} writes: it has text, bytes, JSON, and Avro and Protobuf as Confluent's converters write them"
            );
            keys.fail("import.converter", name, &message, fix);
            Converter::Unknown
        }
    };
    for option in keys.open(&format!("{prefix}.")) {
        match converter {
            Converter::Unknown => keys.warn(
                "import.converter",
                &option,
                "belongs to a converter that walpost lacks",
                &format!("see {}", keys.source(name)),
            ),
            Converter::Json { .. } if !option.ends_with(".schemas.cache.size") => {
                keys.ignored(
                    &option,
                    "is no option of JsonConverter that changes a record",
                );
            }
            _ => keys.not_needed(&option, "it changes no record of this converter"),
        }
    }
    converter
}

/// Judges the options of a `JsonConverter`.
fn json_has_schema(prefix: &str, ours: &str, keys: &mut Keys) -> bool {
    let defaults = format!("{prefix}.replace.null.with.default");
    match keys.word(&defaults).as_str() {
        "true" => keys.warn(
            "import.converter",
            &defaults,
            "walpost sends NULL as null, not as the column's default",
            SHADOW,
        ),
        _ => keys.not_needed(&defaults, "walpost sends NULL as null"),
    }
    let decimals = format!("{prefix}.decimal.format");
    match keys.word(&decimals).as_str() {
        "numeric" => keys.warn(
            "import.converter",
            &decimals,
            "a numeric column in the key or envelope would be base64",
            SHADOW,
        ),
        _ => keys.not_needed(&decimals, "it is the default"),
    }
    let mut names = vec![format!("{prefix}.schemas.enable")];
    names.extend(keys.is_server().then(|| "converter.schemas.enable".into()));
    for name in &names {
        keys.mapped(name, ours);
    }
    names
        .iter()
        .find_map(|name| keys.flag(name))
        .unwrap_or(true)
}

fn headers(keys: &mut Keys) {
    let (name, prefix) = match keys.is_server() {
        true => ("header.converter.class".into(), "header.converter".into()),
        false => {
            let name = choose("header", keys);
            (name.clone(), name)
        }
    };
    let same = "headers have the text of SimpleHeaderConverter";
    match keys.literal(&name).as_deref().map(short_name) {
        None if keys.is_server() => keys.warn(
            "import.converter",
            if keys.has("format.header") {
                "format.header"
            } else {
                "debezium.format.header"
            },
            "Debezium Server writes the values of headers as JSON, and walpost as plain text",
            &format!("see that consumers take both; {SHADOW}"),
        ),
        None => {}
        Some("SimpleHeaderConverter") => keys.not_needed(&name, same),
        Some("StringConverter") => keys.warn(
            "import.converter",
            &name,
            "headers of text, numbers and uuid are the same; those of bytea and arrays are not",
            SHADOW,
        ),
        Some(class) => {
            let message = format!(
                "walpost cannot write headers as {class} does: they are plain text, without quotes"
            );
            keys.fail(
                "import.converter",
                &name,
                &message,
                "let the consumers take both forms first",
            );
        }
    }
    keys.not_needed("format.header", same);
    for option in keys.open(&format!("{prefix}.")) {
        keys.not_needed(&option, same);
    }
}
