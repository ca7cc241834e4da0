//! One `[[outbox]]`: what the router makes of a table's rows, and its text.

use super::{
    constant_headers::{self, ConstantHeader},
    converters::{Converter, Converters},
    document::{CHANGE_ME, Section},
    fields::{self, Field},
    keys::{Keys, nearest},
    registry,
    topic::{Topic, literal},
};
use crate::{
    base::toml_string::toml_string, core::record::mapping::Placement,
    postgres::client::quote::ident,
};

/// The router's options that name a column: the option, its default, and walpost's role.
const ROLES: [(&str, &str, &str); 4] = [
    ("table.field.event.id", "id", "event_id"),
    ("route.by.field", "aggregatetype", "aggregate_type"),
    ("table.field.event.key", "aggregateid", "aggregate_id"),
    ("table.field.event.payload", "payload", "payload"),
];

const TIMESTAMP: &str = "table.field.event.timestamp";
const PLACEMENT: &str = "table.fields.additional.placement";
const EXPAND: &str = "table.expand.json.payload";
const NULLS: &str = "table.json.payload.null.behavior";
const EMPTY_ARRAYS: &str = "table.json.payload.empty.array.behavior";
const SCHEMA_VERSION: &str = "table.field.event.schema.version";
const REGEX: &str = "route.topic.regex";
const REPLACEMENT: &str = "route.topic.replacement";
const TOMBSTONE: &str = "route.tombstone.on.empty.payload";
const TRACING: &str = "tracing.span.context.field";

/// The option for missing columns, by its name since Debezium 2.7 and before.
const MISSING: [&str; 2] = [
    "table.field.additional.missing",
    "table.fields.additional.error.on.missing",
];

const WITHOUT_EFFECT: [(&str, &str); 4] = [
    (
        "table.field.event.type",
        "the router never reads this column",
    ),
    (
        "table.op.invalid.behavior",
        "updates and deletes publish nothing",
    ),
    (
        "tracing.operation.name",
        "walpost names a span after its topic",
    ),
    (
        "tracing.with.context.field.only",
        "with `tracing.enabled`, only events with a sampled context get a span",
    ),
];

#[derive(Clone, PartialEq)]
pub struct Outbox {
    /// The table as walpost.toml names it, and where that came from.
    pub table: (String, String),
    /// The prefix of the router's options.
    router: String,
    /// By `ROLES`.
    columns: [String; 4],
    pub topic: Topic,
    pub fields: Vec<Field>,
    /// In the order of their transforms.
    pub constants: Vec<ConstantHeader>,
    /// The key that drops header `id`.
    pub without_id: Option<String>,
    pub has_envelope: bool,
    pub expands: bool,
    pub has_tombstones: bool,
    /// The template of the name of the value's schema, and the key that sets it.
    pub schema_name: Option<(String, String)>,
    /// The topic of the table's change events, which the envelope's schema is named after.
    origin: Option<String>,
    /// The prefixes of log messages that are mapped like its rows, and where they came from.
    pub messages: Option<(Vec<String>, String)>,
    /// The key by which null fields of such messages are kept.
    pub keeps_nulls: Option<String>,
    /// Keys of transforms that change a schema in a way that walpost cannot: of the key if `true`, else of the value.
    pub schema_changes: Vec<(bool, String)>,
}

impl Outbox {
    /// Applies the router whose options have the prefix `router` to change events of topic `origin`.
    pub fn routed(router: &str, origin: Option<&str>, keys: &mut Keys) -> Outbox {
        let name = |option: &str| format!("{router}{option}");
        let columns = ROLES.map(|(option, default, role)| {
            keys.mapped(&name(option), &format!("columns.{role}"));
            match keys.get(&name(option)) {
                Some(_) => keys.literal(&name(option)).unwrap_or(CHANGE_ME.into()),
                None => default.into(),
            }
        });
        let mut topic = Topic::routed(keys.source(&name("route.by.field")));
        let regex = keys
            .get(&name(REGEX))
            .unwrap_or("(?<routedByValue>.*)".into());
        let replacement = keys.get(&name(REPLACEMENT));
        let replacement = replacement.unwrap_or("outbox.event.${routedByValue}".into());
        topic.replace(
            (&name(REGEX), &regex),
            (&name(REPLACEMENT), &replacement),
            keys,
        );
        let fields = fields::read(&name(PLACEMENT), keys);
        Outbox {
            table: Default::default(),
            router: router.into(),
            columns,
            topic,
            has_envelope: fields
                .iter()
                .any(|field| field.placement == Placement::Envelope),
            fields,
            constants: Vec::new(),
            without_id: None,
            expands: keys.flag(&name(EXPAND)) == Some(true),
            has_tombstones: keys.flag(&name(TOMBSTONE)) == Some(true),
            schema_name: None,
            origin: origin.map(String::from),
            messages: None,
            keeps_nulls: None,
            schema_changes: Vec::new(),
        }
    }

    pub fn payload_column(&self) -> &str {
        &self.columns[3]
    }

    /// Returns the statement for a table that has the columns of its roles.
    pub fn create_table(&self) -> String {
        let mut columns: Vec<_> = self
            .columns
            .iter()
            .map(|column| format!("{} text", ident(column)))
            .collect();
        columns.sort();
        columns.dedup();
        format!("CREATE TABLE {} ({})", self.table.0, columns.join(", "))
    }

    /// Whether the same transforms made both, of whichever table.
    pub fn is_mapped_like(&self, other: &Outbox) -> bool {
        (&self.router, &self.topic, &self.fields) == (&other.router, &other.topic, &other.fields)
            && self.constants == other.constants
    }

    fn name(&self, option: &str) -> String {
        format!("{}{option}", self.router)
    }

    /// Returns `[[outbox]]` and its `[outbox.columns]`, and judges the router's options.
    pub fn sections(&self, converters: &Converters, keys: &mut Keys) -> [Section; 2] {
        let mut section = Section::new("[[outbox]]");
        let router = keys.source(&self.name("type"));
        section.string("table", &self.table.0, &self.table.1);
        section.string("preset", "debezium", &router);
        self.topic.write(&self.columns[1], &mut section);
        section.string(
            "column_text",
            "connect",
            "headers and keys have Kafka Connect's text",
        );
        self.write_key(converters, &mut section, keys);
        self.write_value(converters, &mut section, keys);
        if let Some((prefixes, source)) = &self.messages {
            let prefixes: Vec<_> = prefixes.iter().map(|prefix| toml_string(prefix)).collect();
            section.value(
                "message_prefixes",
                &format!("[{}]", prefixes.join(", ")),
                source,
            );
        }
        keys.mapped(&self.name(TOMBSTONE), "tombstone_on_empty");
        if self.has_tombstones {
            section.value(
                "tombstone_on_empty",
                "true",
                &keys.source(&self.name(TOMBSTONE)),
            );
        }
        for (option, ours) in [(TIMESTAMP, "timestamp_column"), (TRACING, "tracing_column")] {
            let name = self.name(option);
            keys.mapped(&name, ours);
            if let Some(column) = keys.literal(&name) {
                section.string(ours, &column, &keys.source(&name));
            }
        }
        write_on_poison(&mut section, keys);
        self.write_fields(&mut section, keys);
        constant_headers::write(&self.constants, &mut section, keys);
        self.judge_other_options(keys);
        [section, self.columns_section(keys)]
    }

    fn write_key(&self, converters: &Converters, section: &mut Section, keys: &mut Keys) {
        let side = &converters.key;
        write_encoding("key", side.converter, &side.name, section, keys);
        registry::write_key(side, registry::covers(self, converters), section, keys);
        self.judge_schema_changes(true, side.converter, keys);
    }

    fn write_value(&self, converters: &Converters, section: &mut Section, keys: &mut Keys) {
        let side = &converters.value;
        let (placement, expand) = (self.name(PLACEMENT), self.name(EXPAND));
        let is_covered = registry::covers(self, converters);
        registry::write_value(side, is_covered, section, keys);
        if is_covered {
            return self.write_omissions(section, keys);
        }
        let is_struct = self.has_envelope || self.expands;
        let mut converter = match side.converter {
            Converter::BytesOrJson { has_schema } if is_struct || self.messages.is_some() => {
                Converter::Json { has_schema }
            }
            converter => converter,
        };
        if is_struct && converter == Converter::Text {
            keys.fail(
                "import.converter",
                if self.has_envelope { &placement } else { &expand },
                "with StringConverter Debezium sends Java's text `Struct{n=1}`, and walpost sends JSON",
                "nothing, if the consumers expect JSON",
            );
        }
        if self.has_envelope {
            section.string("format", "debezium-envelope", &keys.source(&placement));
            if converter.encoding().is_none() {
                // No other converter makes anything useful of an envelope.
                converter = Converter::Json { has_schema: false };
            }
        }
        write_encoding("value", converter, &side.name, section, keys);
        if converter.has_schema() {
            self.write_schema_name(section, keys);
        }
        self.judge_schema_changes(false, converter, keys);
        for option in [EXPAND, NULLS, EMPTY_ARRAYS] {
            match self.expands && converter.encoding().is_some() {
                true => keys.mapped(&self.name(option), "expand_json and json_nulls"),
                false => keys.not_needed(&self.name(option), "the payload is not expanded"),
            }
        }
        if converter.encoding().is_some() {
            self.write_expansion(section, keys);
        } else if self.expands && converter == Converter::Unknown {
            section.line(
                "# expand_json = true",
                &format!("{}; needs value_encoding", keys.source(&expand)),
            );
            keys.warn(
                "import.expansion",
                &expand,
                "needs a value_encoding of JSON",
                "set that and `expand_json = true`",
            );
        }
    }

    /// Leaves out of an encoded payload what the router left out of the schemas that it inferred.
    fn write_omissions(&self, section: &mut Section, keys: &mut Keys) {
        keys.mapped(&self.name(EXPAND), "format");
        for (option, ours) in [(NULLS, "json_nulls"), (EMPTY_ARRAYS, "json_empty_arrays")] {
            let name = self.name(option);
            keys.mapped(&name, ours);
            if matches!(keys.word(&name).as_str(), "" | "ignore") {
                section.string(ours, "drop", &keys.source(&name));
            }
        }
    }

    fn write_schema_name(&self, section: &mut Section, keys: &mut Keys) {
        if let Some((name, key)) = &self.schema_name {
            section.string("value_schema_name", name, &keys.source(key));
        } else if self.has_envelope {
            keys.literal("topic.prefix");
            let origin = literal(self.origin.as_deref().unwrap_or(CHANGE_ME));
            let name = format!("{origin}.{{{}}}.Value", self.columns[1]);
            section.string(
                "value_schema_name",
                &name,
                "topic.prefix and the table, as the router names it",
            );
        }
    }

    fn judge_schema_changes(&self, of_key: bool, converter: Converter, keys: &mut Keys) {
        let changes = self
            .schema_changes
            .iter()
            .filter(|(is_key, _)| *is_key == of_key);
        let version = (!of_key && self.has_envelope).then(|| self.name(SCHEMA_VERSION));
        for name in changes.map(|(_, name)| name.clone()).chain(version) {
            if converter.has_schema() && keys.get(&name).is_some() {
                let message = "changes the schema inside each record in a way that walpost cannot";
                keys.fail(
                    "import.transform",
                    &name,
                    message,
                    "nothing, if no consumer reads the schema's name or version",
                );
            }
        }
    }

    fn write_expansion(&self, section: &mut Section, keys: &mut Keys) {
        let (expand, nulls, arrays) =
            (self.name(EXPAND), self.name(NULLS), self.name(EMPTY_ARRAYS));
        let mut keeps_nulls = self.keeps_nulls.clone();
        if self.expands {
            section.value("expand_json", "true", &keys.source(&expand));
            let message = "becomes expand_json: the same JSON, not always the same bytes, as Debezium's versions order some fields differently";
            keys.warn(
                "import.expansion",
                &expand,
                message,
                "nothing, unless a consumer compares bytes",
            );
            if keys
                .literal(&nulls)
                .is_some_and(|word| word.eq_ignore_ascii_case("optional_bytes"))
            {
                keeps_nulls = Some(nulls);
            }
            if !matches!(keys.word(&arrays).as_str(), "" | "ignore") {
                let message = "walpost leaves out the empty arrays of an expanded payload";
                keys.fail("import.expansion", &arrays, message, "remove `value_encoding` and `expand_json`, which sends the stored JSON unchanged");
            }
        }
        if let Some(name) = keeps_nulls {
            section.string("json_nulls", "keep", &keys.source(&name));
        }
    }

    fn write_fields(&self, section: &mut Section, keys: &mut Keys) {
        // A field of log messages need not be a column of the table.
        let mut may_be_missing = self.messages.is_some();
        for name in MISSING.map(|option| self.name(option)) {
            keys.mapped(&name, "`missing` of additional");
            may_be_missing |= match keys.word(&name).as_str() {
                "ignore" => true,
                "error" => false,
                // Older versions have a boolean.
                _ => keys.flag(&name) == Some(false),
            };
        }
        fields::write(
            &self.fields,
            &self.columns[0],
            may_be_missing,
            section,
            keys,
        );
    }

    fn columns_section(&self, keys: &Keys) -> Section {
        let mut section = Section::new("[outbox.columns]");
        for ((option, default, role), column) in ROLES.into_iter().zip(&self.columns) {
            match (role, &self.without_id) {
                ("event_id", Some(key)) => section.value(role, "false", &keys.source(key)),
                ("aggregate_type", _) if self.topic.constant().is_some() => {
                    section.value(role, "false", "all rows have one topic");
                }
                _ if column != default => {
                    section.string(role, column, &keys.source(&self.name(option)))
                }
                _ => {}
            }
        }
        section.value("event_type", "false", "the router never reads this column");
        section
    }

    fn judge_other_options(&self, keys: &mut Keys) {
        for (option, why) in WITHOUT_EFFECT {
            keys.not_needed(&self.name(option), why);
        }
        keys.not_needed(
            &self.name(SCHEMA_VERSION),
            "no record has the schema of an envelope",
        );
        if keys.get(&self.name(TRACING)).is_some() {
            let message = "becomes tracing_column: headers get the application's context, not that of a span of Debezium";
            keys.warn(
                "import.tracing",
                &self.name(TRACING),
                message,
                "nothing; traces lack the connector's spans",
            );
        }
        let removed = self.name("table.field.event.payload.id");
        if keys.has(&removed) {
            let message = format!(
                "was removed from the router, which takes the key from column {}",
                self.columns[2]
            );
            let fix = "if your Debezium is of version 1 and takes the key from this column, set `columns.aggregate_id`";
            keys.warn("import.ignored", &removed, &message, fix);
        }
        for name in keys.open(&self.router) {
            let defaults = ROLES.map(|(option, ..)| option);
            let others = [
                TIMESTAMP,
                PLACEMENT,
                EXPAND,
                NULLS,
                SCHEMA_VERSION,
                REGEX,
                REPLACEMENT,
                TOMBSTONE,
                TRACING,
                MISSING[0],
            ];
            let known = defaults
                .into_iter()
                .chain(others)
                .chain(WITHOUT_EFFECT.map(|(option, _)| option));
            let mut message = String::from("is no option of the router, so Debezium ignored it");
            if let Some(option) = nearest(&name[self.router.len()..], known) {
                let default = ROLES.iter().find(|role| role.0 == option);
                message += &match (keys.has(&self.name(option)), default) {
                    (true, _) => format!(". The nearest, {option}, is set too"),
                    (false, Some((_, column, _))) => {
                        format!(". The nearest, {option}, kept its default `{column}`")
                    }
                    (false, None) => format!(". The nearest, {option}, kept its default"),
                };
            }
            keys.warn(
                "import.unknown",
                &name,
                &message,
                "nothing, if today's records are right",
            );
        }
    }
}

fn write_encoding(
    part: &str,
    converter: Converter,
    name: &str,
    section: &mut Section,
    keys: &mut Keys,
) {
    let ours = format!("{part}_encoding");
    if let Some(encoding) = converter.encoding() {
        section.string(&ours, encoding, &keys.source(name));
    } else if converter == Converter::Unknown && keys.get(name).is_none() {
        section.line(
            &format!("# {ours} = \"json-with-schema\""),
            &format!("if the worker's {name} is JsonConverter with schemas"),
        );
    } else if let Converter::BytesOrJson { has_schema } = converter {
        let encoding = Converter::Json { has_schema }
            .encoding()
            .unwrap_or_default();
        let message = format!(
            "the {part} is the same if its column is bytea; other types go through the delegate"
        );
        keys.warn(
            "import.converter",
            name,
            &message,
            &format!("unless it is bytea, set `{ours} = \"{encoding}\"`"),
        );
    }
}

fn write_on_poison(section: &mut Section, keys: &mut Keys) {
    let name = "errors.tolerance";
    let policy = match keys.word(name).as_str() {
        "all" => "skip",
        "none" => "stop",
        _ => return,
    };
    section.string("on_poison", policy, &keys.source(name));
    keys.mapped(name, &format!("on_poison = \"{policy}\""));
}
