//! Finds the connector in a file, whichever tool wrote it, and names its keys as Kafka Connect does.

use std::{
    fs::File,
    io::{self, Read as _},
    path::Path,
};

use serde_json::Value;

use super::{
    chain::routers,
    keys::{Keys, WORKER},
    syntax::{self, Pairs, Parsed},
};
use crate::{
    base::error::{Exit, Stop},
    os::text_file,
    stop,
};

/// In bytes. A whole cluster's connectors take a fraction of it.
const LARGEST_FILE: u64 = 4 << 20;

const POSTGRES_CONNECTOR: [&str; 3] = [
    "io.debezium.connector.postgresql.PostgresConnector",
    "PostgresConnector",
    "Postgres",
];

/// Debezium Server's prefixes, and Kafka Connect's for the same keys. The first that fits counts.
const OF_SERVER: [(&str, &str); 12] = [
    ("debezium.source.", ""),
    ("debezium.transforms", "transforms"),
    ("debezium.predicates", "predicates"),
    ("debezium.sink.kafka.producer.", "producer.override."),
    ("debezium.sink.", "sink."),
    ("debezium.format.key.", "key.converter."),
    ("debezium.format.value.", "value.converter."),
    ("debezium.format.header.", "header.converter."),
    ("debezium.format.schemas.", "converter.schemas."),
    ("debezium.format.", "format."),
    ("debezium.api.", "quarkus."),
    ("quarkus.", "quarkus."),
];

pub fn read(file: &Path, worker: Option<&Path>) -> Result<Keys, Stop> {
    let at = |path: &Path, why: String| match is_stdin(path) {
        true => stop!(Exit::Usage, "standard input {why}"),
        false => stop!(Exit::Usage, "{} {why}", path.display()),
    };
    if is_stdin(file) && worker == Some(file) {
        return Err(at(file, "can give only one of the two files".into()));
    }
    let keys = text_of(file).and_then(|text| connector(&text));
    let mut keys = keys.map_err(|why| at(file, why))?;
    if let Some(path) = worker {
        let added = text_of(path).and_then(|text| add_worker(&mut keys, &text));
        added.map_err(|why| at(path, why))?;
    }
    Ok(keys)
}

fn is_stdin(path: &Path) -> bool {
    path.as_os_str() == "-"
}

fn text_of(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read = match is_stdin(path) {
        true => io::stdin().take(LARGEST_FILE + 1).read_to_end(&mut bytes),
        false => {
            File::open(path).and_then(|file| file.take(LARGEST_FILE + 1).read_to_end(&mut bytes))
        }
    };
    read.map_err(|error| format!("cannot be read: {error}"))?;
    if bytes.len() as u64 > LARGEST_FILE {
        return Err("is larger than 4 MiB: give the configuration of one connector".into());
    }
    let text = text_file::decode(&bytes).map_err(|error| format!("cannot be read: {error}"))?;
    match text.contains('\0') {
        true => Err("is not text: save it as UTF-8".into()),
        false => Ok(text),
    }
}

/// Returns the keys of the one PostgreSQL connector with a router that the text has.
pub fn connector(text: &str) -> Result<Keys, String> {
    let mut found = Vec::new();
    match syntax::parse(text)? {
        Parsed::Json(json) => find_connectors(&json, &mut found),
        Parsed::Properties(pairs) => found.push(keys_of(pairs)),
    }
    if found.len() > 1 {
        found.retain(|keys| objection(keys).is_none());
        if found.is_empty() {
            return Err("has no PostgreSQL connector with the outbox event router".into());
        }
    }
    if found.len() > 1 {
        let names: Vec<_> = found.iter().filter_map(|keys| keys.get("name")).collect();
        return Err(format!(
            "has {} connectors with the outbox event router ({}), and a walpost.toml has one slot. Import each by itself: \
             `curl http://HOST:8083/connectors/NAME | walpost import-debezium -`",
            found.len(),
            names.join(", ")
        ));
    }
    let keys = found.pop().ok_or(
        "has no connector's configuration. Kafka Connect prints it: `curl http://HOST:8083/connectors/NAME`",
    )?;
    objection(&keys).map_or(Ok(keys), Err)
}

fn objection(keys: &Keys) -> Option<String> {
    let Some(class) = keys.get("connector.class") else {
        return Some("has no `connector.class`: give the connector's configuration, and the worker's with --worker".into());
    };
    if class.starts_with(['"', '\'']) {
        return Some(
            "has values in quotes, which are part of the value in Java's properties: remove them"
                .into(),
        );
    }
    if !POSTGRES_CONNECTOR.contains(&class.as_str()) {
        return Some(format!(
            "is not of Debezium's PostgreSQL connector, but of {class}: walpost reads only PostgreSQL"
        ));
    }
    routers(keys).is_empty().then(|| {
        "has no outbox event router: `transforms` lists no transform of type io.debezium.transforms.outbox.EventRouter. \
         To map a table without one, see `walpost docs any-table`"
            .into()
    })
}

/// Looks through the forms of the REST API and of Kubernetes, and lists of them.
fn find_connectors(json: &Value, found: &mut Vec<Keys>) {
    let mut pairs = Pairs::new();
    let mut beside = Vec::new();
    if json["spec"]["class"].is_string() {
        flatten("name", &json["metadata"]["name"], &mut pairs);
        flatten("connector.class", &json["spec"]["class"], &mut pairs);
        flatten("tasks.max", &json["spec"]["tasksMax"], &mut pairs);
        flatten("", &json["spec"]["config"], &mut pairs);
        pairs.retain(|(name, value)| {
            !value.is_empty() || !["", "name", "tasks.max"].contains(&name.as_str())
        });
    } else if json["config"].is_object() {
        for (name, value) in json.as_object().into_iter().flatten() {
            match name.as_str() {
                "name" => flatten(name, value, &mut pairs),
                "config" => flatten("", value, &mut pairs),
                // The state of a connector, in answers of the REST API.
                "tasks" | "type" | "initial_state" => {}
                _ => beside.push(name),
            }
        }
    } else if json.get("connector.class").is_some()
        || json.get("debezium.source.connector.class").is_some()
    {
        flatten("", json, &mut pairs);
    } else {
        let fields = json.as_object().into_iter().flat_map(|map| map.values());
        for inner in json.as_array().into_iter().flatten().chain(fields) {
            find_connectors(inner, found);
        }
        return;
    }
    let mut keys = keys_of(pairs);
    for name in beside {
        keys.add_ignored(
            name,
            "stands beside `config`, so Kafka Connect did not use it",
        );
    }
    found.push(keys);
}

fn flatten(name: &str, value: &Value, pairs: &mut Pairs) {
    fn text(value: &Value) -> String {
        match value {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(","),
            other => other.to_string(),
        }
    }
    let Value::Object(fields) = value else {
        pairs.push((name.to_owned(), text(value)));
        return;
    };
    for (field, value) in fields {
        match name {
            "" => flatten(field.trim(), value, pairs),
            _ => flatten(&format!("{name}.{field}"), value, pairs),
        }
    }
}

fn keys_of(pairs: Pairs) -> Keys {
    let is_of_server = |(key, _): &(String, _)| key.starts_with("debezium.source.");
    let mut keys = Keys::new(pairs.iter().any(is_of_server));
    for (key, value) in pairs {
        let renamed = |(from, to): &(&str, &str)| Some(format!("{to}{}", key.strip_prefix(from)?));
        match keys.is_server().then(|| OF_SERVER.iter().find_map(renamed)) {
            None => keys.add(&key, &key, &value),
            Some(Some(name)) => keys.add(&name, &key, &value),
            Some(None) => keys.add_ignored(
                &key,
                "is not a setting of Debezium Server, which ignored it",
            ),
        }
    }
    keys
}

/// Adds the keys of a worker: its properties, or Strimzi's `KafkaConnect` as JSON.
pub fn add_worker(keys: &mut Keys, text: &str) -> Result<(), String> {
    if keys.is_server() {
        return Err("is not needed: Debezium Server has no worker. Leave out --worker".into());
    }
    let mut pairs = Pairs::new();
    match syntax::parse(text)? {
        Parsed::Properties(properties) => pairs = properties,
        Parsed::Json(json) if json["spec"].is_object() => {
            let spec = &json["spec"];
            // Strimzi's defaults.
            for name in ["key.converter", "value.converter"] {
                pairs.push((
                    name.into(),
                    "org.apache.kafka.connect.json.JsonConverter".into(),
                ));
            }
            flatten("bootstrap.servers", &spec["bootstrapServers"], &mut pairs);
            if spec["config"].is_object() {
                flatten("", &spec["config"], &mut pairs);
            }
            for name in ["tls", "authentication"] {
                pairs.extend(
                    spec.get(name)
                        .map(|_| (format!("spec.{name}"), String::new())),
                );
            }
        }
        Parsed::Json(json) => flatten("", &json, &mut pairs),
    }
    let has = |name: &str| pairs.iter().any(|(key, _)| key == name);
    if !["bootstrap.servers", "key.converter", "value.converter"]
        .into_iter()
        .any(has)
    {
        return Err("has neither `bootstrap.servers` nor a converter: --worker takes the worker's properties, such as \
            connect-distributed.properties".into());
    }
    for (key, value) in &pairs {
        // Findings are told apart by their subjects.
        let name = format!("{WORKER}{key}");
        let subject = if keys.has(key) { &name } else { key };
        keys.add(&name, subject, value);
    }
    Ok(())
}
