//! Confluent's converters for Avro and Protobuf. walpost writes the same wire format with the
//! schemas that the connector has registered, but infers and registers none.

use super::{
    converters::{Converter, Converters, Side},
    document::{CHANGE_ME, Section},
    keys::Keys,
    outbox::Outbox,
};

const ID: &str = "import.converter";

const URL: &str = "schema.registry.url";

/// Returns walpost's format for a converter's class, or for a format of Debezium Server.
pub fn format(class: &str) -> Option<&'static str> {
    match class {
        "io.confluent.connect.avro.AvroConverter" | "avro" => Some("avro"),
        "io.confluent.connect.protobuf.ProtobufConverter" | "protobuf" => Some("protobuf"),
        _ => None,
    }
}

/// Returns whether the table's values can be written as the connector's converter wrote them.
/// Without expansion the connector sends the JSON as one string, and an envelope has its own schema.
pub fn covers(outbox: &Outbox, converters: &Converters) -> bool {
    let is_registered = matches!(converters.value.converter, Converter::Registered(_));
    is_registered && outbox.expands && !outbox.has_envelope
}

/// Writes `key_format`, or fails the converter.
pub fn write_key(side: &Side, is_covered: bool, section: &mut Section, keys: &mut Keys) {
    let Converter::Registered(format) = side.converter else {
        return;
    };
    if is_covered {
        section.string("key_format", format, &keys.source(&side.name));
        let message = "becomes key_format. walpost registers no schema, and encodes every key with the latest version of TOPIC-key";
        let fix = "see that TOPIC-key is registered for each topic, also for a new one, or set `key_subject`";
        keys.warn(ID, &side.name, message, fix);
    } else {
        let message = "walpost encodes a key with a schema only if the value has one too";
        let fix = "let the consumers take plain keys first; keys then go to other partitions";
        keys.fail(ID, &side.name, message, fix);
    }
}

/// Writes `format`, or fails the converter.
pub fn write_value(side: &Side, is_covered: bool, section: &mut Section, keys: &mut Keys) {
    let Converter::Registered(format) = side.converter else {
        return;
    };
    if !is_covered {
        let message = "walpost encodes the fields of a JSON payload, as the router does only with table.expand.json.payload=true and \
            no field in the envelope; the consumers could not read its records";
        let fix = "register the payload's schema, let the consumers take it, and set `format`; see `walpost docs schemas`";
        return keys.fail(ID, &side.name, message, fix);
    }
    section.string("format", format, &keys.source(&side.name));
    let message = "becomes format. The connector registers a schema for each shape of payload; walpost registers none, and encodes every \
        payload with the latest version of TOPIC-value. A payload with a field that this version lacks is a dead letter";
    let fix = "register one version with all fields of the topic's events; `walpost check` tries recent rows against it";
    keys.warn(ID, &side.name, message, fix);
}

/// Returns `[registry]`, and judges the converters' options.
pub fn translate(converters: &Converters, is_needed: bool, keys: &mut Keys) -> Section {
    let mut section = Section::new("[registry]");
    let mut known: Option<String> = None;
    for (part, side) in [("value", &converters.value), ("key", &converters.key)] {
        if !matches!(side.converter, Converter::Registered(_)) {
            continue;
        }
        let name = format!("{}.{URL}", side.prefix);
        let url = url(&name, keys);
        match (&known, url) {
            (None, url) if is_needed => {
                if url.is_none() {
                    keys.warn(ID, &name, "does not give a URL", "set `registry.url`");
                }
                let url = url.unwrap_or(format!("http://{CHANGE_ME}"));
                section.string("url", &url, &keys.source(&name));
                known = Some(url);
            }
            (Some(known), Some(url)) if *known != url => {
                let message = "names another registry than the value's, and walpost has one";
                keys.fail(ID, &name, message, "keep both subjects in one registry");
            }
            _ => {}
        }
        for option in keys.open(&format!("{}.", side.prefix)) {
            judge_option(part, &option, &option[side.prefix.len() + 1..], keys);
        }
    }
    section
}

/// Returns the first URL of the list, without a login.
fn url(name: &str, keys: &mut Keys) -> Option<String> {
    keys.mapped(name, "registry.url");
    let all = keys.setting(name, "set `registry.url`")?;
    let first = all.split(',').next().unwrap_or_default().trim();
    if first != all {
        let fix = "set `registry.url` to an address that leads to all of them";
        keys.warn(
            ID,
            name,
            "has several URLs, of which walpost takes the first",
            fix,
        );
    }
    let Some((login, place)) = all.rsplit_once('@') else {
        return Some(first.into());
    };
    let fix = "set `registry.username` and `registry.password_file`";
    keys.warn(ID, name, "has a login, which is left out", fix);
    let (scheme, _) = login.split_once("://").filter(|_| first == all)?;
    Some(format!("{scheme}://{place}"))
}

fn judge_option(part: &str, name: &str, option: &str, keys: &mut Keys) {
    let subject = if part == "key" {
        "key_subject"
    } else {
        "subject"
    };
    if option.ends_with("subject.name.strategy") {
        if keys.word(name).ends_with(".topicnamestrategy") || !option.starts_with(part) {
            return keys.not_needed(name, "subjects are named after the topic by default");
        }
        let fix = format!("set `{subject}` to a template over columns that gives the same names");
        keys.fail(ID, name, "names subjects after the schema", &fix);
    } else if option.contains("auth.") {
        let fix = "set `registry.username` and `registry.password_file`, or `registry.token_file`";
        keys.warn(
            ID,
            name,
            "is part of the registry's login, which is left out",
            fix,
        );
    } else if option.contains("ssl.") {
        let fix = "set `registry.ca_file`, and for a client certificate `registry.cert_file` and `registry.key_file`, to files in PEM";
        keys.warn(ID, name, "is left out", fix);
    } else if option == "use.schema.id" {
        let fix = format!("set `{subject}_version` to the version that has this id");
        keys.fail(ID, name, "chooses a schema by its id", &fix);
    } else {
        keys.not_needed(name, "walpost takes each schema as it is registered");
    }
}
