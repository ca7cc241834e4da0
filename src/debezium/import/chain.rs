//! Follows the records of one table through the connector's transforms and their predicates.

use super::{
    constant_headers::ConstantHeader,
    converters::short_name,
    fields::Field,
    keys::Keys,
    outbox::Outbox,
    patterns,
    topic::{Topic, literal},
};
use crate::core::record::mapping::Placement;

const DECODER: &str = "DecodeLogicalDecodingMessageContent";

/// What enters the chain.
pub enum Source {
    /// The change events of a table, by their topic.
    Table(String),
    /// Those of a table whose name is not known. They are taken to reach the first router.
    UnknownTable,
    /// The application's log messages, by their topic.
    Messages(String),
}

pub enum Outcome {
    Routed(Box<Outbox>),
    /// No router took them: they are published as change events.
    Unrouted,
    Dropped,
}

/// Returns the prefix of each transform's keys, with its class, in their order.
pub fn transforms(keys: &Keys) -> Vec<(String, String)> {
    let transform = |alias: String| {
        let prefix = format!("transforms.{alias}.");
        let class = keys.get(&format!("{prefix}type")).unwrap_or_default();
        (prefix, short_name(&class).to_owned())
    };
    keys.list("transforms").into_iter().map(transform).collect()
}

fn of_class(keys: &Keys, class: &str) -> Vec<String> {
    let found = transforms(keys)
        .into_iter()
        .filter(|(_, known)| known == class);
    found.map(|(prefix, _)| prefix).collect()
}

/// Returns the prefix of each router's keys.
pub fn routers(keys: &Keys) -> Vec<String> {
    of_class(keys, "EventRouter")
}

pub fn decodes_messages(keys: &Keys) -> bool {
    !of_class(keys, DECODER).is_empty()
}

/// Returns the pattern of a transform's predicate, if it applies where the topic matches.
pub fn topic_pattern(prefix: &str, keys: &Keys) -> Option<String> {
    let predicate = keys.get(&format!("{prefix}predicate"))?;
    let pattern = keys.get(&format!("predicates.{predicate}.pattern"));
    pattern.filter(|_| keys.word(&format!("{prefix}negate")) != "true")
}

struct Record<'k> {
    keys: &'k mut Keys,
    /// The topic until a router has taken the record.
    topic: Topic,
    /// The topic that the schema of the change event is named after.
    origin: Option<String>,
    is_message: bool,
    /// It has the form of a change event, which is what a router takes.
    is_change: bool,
    /// The key by which the null fields of a message are kept.
    keeps_nulls: Option<String>,
    routed: Option<Outbox>,
}

/// Judges the transforms that apply to the source, and returns what becomes of its records.
pub fn follow(source: &Source, keys: &mut Keys) -> Outcome {
    let origin = match source {
        Source::Table(topic) | Source::Messages(topic) => Some(topic.clone()),
        Source::UnknownTable => None,
    };
    let is_message = matches!(source, Source::Messages(_));
    let mut record = Record {
        keys,
        topic: origin.as_deref().map(Topic::named).unwrap_or_default(),
        origin,
        is_message,
        is_change: !is_message,
        keeps_nulls: None,
        routed: None,
    };
    let is_assumed = matches!(source, Source::UnknownTable);
    for (prefix, class) in transforms(record.keys) {
        let applies = match record.routed.is_none()
            && is_assumed
            && record.keys.has(&format!("{prefix}predicate"))
        {
            true => Some(class == "EventRouter"),
            false => record.applies(&prefix),
        };
        if applies == Some(false) {
            continue;
        }
        for option in ["predicate", "negate"] {
            record.keys.not_needed(
                &format!("{prefix}{option}"),
                "each [[outbox]] names its table",
            );
        }
        let is_filter = class == "Filter" && !record.keys.has(&format!("{prefix}condition"));
        if is_filter && applies == Some(true) && !is_assumed {
            return Outcome::Dropped;
        }
        record.apply(&prefix, &class, applies.is_some());
    }
    match record.routed {
        Some(outbox) => Outcome::Routed(Box::new(outbox)),
        None => Outcome::Unrouted,
    }
}

impl Record<'_> {
    /// Evaluates the transform's predicate. `None`: that depends on the row, or cannot be told.
    fn applies(&mut self, prefix: &str) -> Option<bool> {
        let Some(predicate) = self.keys.get(&format!("{prefix}predicate")) else {
            return Some(true);
        };
        let option = |name: &str| self.keys.get(&format!("predicates.{predicate}.{name}"));
        let routed = self.routed.as_ref();
        let holds = match short_name(&option("type")?) {
            "TopicNameMatches" => {
                let pattern = option("pattern")?;
                let topic = routed.map_or(&self.topic, |outbox| &outbox.topic);
                // Even where a column gives the whole topic, it is not that of heartbeats.
                let is_for_heartbeats = pattern.contains("heartbeat") && !pattern.contains('|');
                topic
                    .matches(&patterns::with_variables_named(&pattern))
                    .or(is_for_heartbeats.then_some(false))?
            }
            "RecordIsTombstone" if routed.is_some_and(|outbox| outbox.has_tombstones) => {
                return None;
            }
            "RecordIsTombstone" => false,
            "HasHeaderKey" => {
                let name = option("name")?;
                routed.is_some_and(|outbox| {
                    let is_it =
                        |field: &Field| field.placement == Placement::Header && field.alias == name;
                    outbox.fields.iter().any(is_it)
                        || outbox.constants.iter().any(|it| it.name == name)
                        || (name == "id" && outbox.without_id.is_none())
                })
            }
            _ => return None,
        };
        Some(holds != self.keys.flag(&format!("{prefix}negate")).unwrap_or(false))
    }

    /// `to_all`: the transform is known to apply to every row.
    fn apply(&mut self, prefix: &str, class: &str, to_all: bool) {
        let type_key = format!("{prefix}type");
        let result = match (class, self.routed.is_some()) {
            ("", _) => Err("is missing, so Kafka Connect refuses the connector".into()),
            ("EventRouter", false) if self.is_change => self.route(prefix, to_all),
            (DECODER, false) if self.is_message => self.decode(prefix),
            // These leave alone what is not theirs.
            ("EventRouter" | DECODER, _) => return,
            ("ExtractNewRecordState", true) if !self.outbox().has_tombstones => return,
            ("ActivateTracingSpan", _) => {
                let message = "walpost passes on the application's context, and exports spans only with `tracing.enabled`";
                self.keys.warn(
                    "import.tracing",
                    &type_key,
                    message,
                    "set `tracing_column` to the column that has the context",
                );
                for name in self.keys.open(prefix) {
                    self.keys
                        .not_needed(&name, "the OTEL_* variables configure walpost's spans");
                }
                Ok(())
            }
            ("SetSchemaMetadata$Key", true) => self.set_schema(prefix, true, to_all),
            ("SetSchemaMetadata$Value", true) => self.set_schema(prefix, false, to_all),
            _ if !to_all => {
                Err("applies only to some rows, by a predicate that walpost cannot follow".into())
            }
            ("RegexRouter", _) => self.rename(prefix, "regex", "replacement"),
            ("ByLogicalTableRouter", false) => {
                let renamed = self.rename(prefix, "topic.regex", "topic.replacement");
                self.origin = self.topic.constant().map(String::from);
                renamed
            }
            ("HeaderFrom$Value", true) => self.header_from(prefix),
            ("InsertHeader", true) => self.insert_header(prefix),
            ("DropHeaders", _) => self.drop_headers(prefix),
            ("ExtractField$Value", true) => self.extract_payload(prefix),
            _ => Err(format!(
                "walpost has nothing like transform {class} at this place of the chain"
            )),
        };
        if let Err(why) = result {
            let fix = match class {
                "Filter" => "say the condition in SQL, with `where` of [[outbox]]",
                "InsertHeader" => {
                    "put the header, as today's records have it, into `constant_headers` of [[outbox]]. A reserved or repeated \
                     name must change, also for its consumers"
                }
                _ => {
                    "let the application write the row as consumers need it, or map its columns by hand: `walpost docs records`"
                }
            };
            self.keys.fail("import.transform", &type_key, &why, fix);
            let fix = format!("see {}", self.keys.source(&type_key));
            // A router's options are judged with its table.
            for name in self
                .keys
                .open(prefix)
                .iter()
                .filter(|_| class != "EventRouter")
            {
                self.keys.warn(
                    "import.transform",
                    name,
                    "belongs to a transform that is left out",
                    &fix,
                );
            }
        }
        self.keys.mapped(&type_key, "settings of [[outbox]]");
    }

    fn outbox(&mut self) -> &mut Outbox {
        self.routed.as_mut().expect("a router came before")
    }

    fn route(&mut self, prefix: &str, to_all: bool) -> Result<(), String> {
        self.keys
            .mapped(&format!("{prefix}type"), "preset = \"debezium\"");
        let mut outbox = Outbox::routed(prefix, self.origin.as_deref(), self.keys);
        outbox.keeps_nulls = self.keeps_nulls.take();
        self.routed = Some(outbox);
        match to_all {
            true => Ok(()),
            false => Err("has a predicate that walpost cannot follow; it routes every row".into()),
        }
    }

    fn decode(&mut self, prefix: &str) -> Result<(), String> {
        let nulls = format!("{prefix}fields.null.include");
        self.keys
            .mapped(&format!("{prefix}type"), "message_prefixes");
        self.keys.mapped(&nulls, "json_nulls");
        self.is_change = true;
        self.keeps_nulls = (self.keys.flag(&nulls) == Some(true)).then_some(nulls);
        Ok(())
    }

    fn required(&mut self, name: &str) -> Result<String, String> {
        let lacks = || format!("lacks {name}, so Kafka Connect refuses the connector");
        self.keys.get(name).ok_or_else(lacks)
    }

    fn rename(&mut self, prefix: &str, regex: &str, replacement: &str) -> Result<(), String> {
        let (regex_key, key) = (format!("{prefix}{regex}"), format!("{prefix}{replacement}"));
        let regex = patterns::with_variables_named(&self.required(&regex_key)?);
        let replacement = self.required(&key)?;
        let topic = self
            .routed
            .as_mut()
            .map_or(&mut self.topic, |outbox| &mut outbox.topic);
        topic.replace((&regex_key, &regex), (&key, &replacement), self.keys);
        Ok(())
    }

    fn set_schema(&mut self, prefix: &str, of_key: bool, to_all: bool) -> Result<(), String> {
        let (name, version) = (
            format!("{prefix}schema.name"),
            format!("{prefix}schema.version"),
        );
        self.keys
            .not_needed(&version, "no record has its schema inside");
        self.keys.mapped(
            &name,
            "value_schema_name, if records have their schema inside",
        );
        self.outbox().schema_changes.push((of_key, version));
        match self.keys.literal(&name) {
            Some(text) if to_all && !of_key => {
                self.outbox().schema_name = Some((literal(&text), name))
            }
            _ => self.outbox().schema_changes.push((of_key, name)),
        }
        Ok(())
    }

    /// Copies or moves fields of the envelope, or copies fields of the expanded payload.
    fn header_from(&mut self, prefix: &str) -> Result<(), String> {
        let [fields_key, headers_key, operation] =
            ["fields", "headers", "operation"].map(|option| format!("{prefix}{option}"));
        let moves = self.required(&operation)?.eq_ignore_ascii_case("move");
        let (fields, headers) = (self.keys.list(&fields_key), self.keys.list(&headers_key));
        if fields.len() != headers.len() {
            return Err(
                "has not as many headers as fields, so Kafka Connect refuses the connector".into(),
            );
        }
        let is_message = self.is_message;
        let outbox = self.outbox();
        let mut moved = Vec::new();
        for (field, header) in fields.iter().zip(headers) {
            let is_it =
                |known: &&Field| known.placement == Placement::Envelope && known.alias == *field;
            let column = if outbox.has_envelope {
                let known = outbox.fields.iter().find(is_it);
                known
                    .ok_or(format!(
                        "`{field}` is not an additional field of the envelope"
                    ))?
                    .column
                    .clone()
            } else if !outbox.expands && !is_message {
                return Err("finds no fields in a payload that is not expanded, so Debezium stops at the first row".into());
            } else if moves {
                return Err("moves fields out of the payload, which walpost can only copy".into());
            } else {
                format!("{}->{field}", outbox.payload_column())
            };
            if outbox.constants.iter().any(|it| it.name == header) {
                return Err(format!(
                    "adds a second header {header}, which walpost cannot"
                ));
            }
            moved.extend(moves.then_some(field));
            outbox.fields.push(Field {
                column,
                placement: Placement::Header,
                alias: header,
                key: fields_key.clone(),
            });
        }
        outbox.fields.retain(|field| {
            field.placement != Placement::Envelope || !moved.contains(&&field.alias)
        });
        for name in [fields_key, headers_key, operation] {
            self.keys.mapped(&name, "additional");
        }
        Ok(())
    }

    fn insert_header(&mut self, prefix: &str) -> Result<(), String> {
        let [name_key, value_key] = ["header", "value.literal"].map(|it| format!("{prefix}{it}"));
        let name = self.required(&name_key)?;
        let value = self.required(&value_key)?;
        let outbox = self.outbox();
        let header = ConstantHeader::new(&name, &value, &name_key, outbox)?;
        outbox.constants.push(header);
        for key in [name_key, value_key] {
            self.keys.mapped(&key, "constant_headers");
        }
        Ok(())
    }

    fn drop_headers(&mut self, prefix: &str) -> Result<(), String> {
        let key = format!("{prefix}headers");
        let names = self.keys.list(&key);
        self.keys
            .pass("import.mapped", &key, "these headers are left out");
        if let Some(outbox) = &mut self.routed {
            outbox.fields.retain(|field| {
                field.placement != Placement::Header || !names.contains(&field.alias)
            });
            outbox.constants.retain(|it| !names.contains(&it.name));
            if names.iter().any(|name| name == "id") {
                outbox.without_id = Some(key);
            }
        }
        Ok(())
    }

    /// Takes the payload out of the envelope again.
    fn extract_payload(&mut self, prefix: &str) -> Result<(), String> {
        let key = format!("{prefix}field");
        if self.required(&key)? != "payload" || !self.outbox().has_envelope {
            return Err("walpost can take only `payload` out of the router's envelope".into());
        }
        self.keys.mapped(&key, "a value without envelope");
        let outbox = self.outbox();
        outbox.has_envelope = false;
        outbox.schema_name = None;
        outbox
            .fields
            .retain(|field| field.placement != Placement::Envelope);
        Ok(())
    }
}
