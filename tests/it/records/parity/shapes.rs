//! The shapes of `tests/golden/parity`, read as `scripts/trials/parity.d/shapes.py` reads them.

use std::{collections::BTreeMap, fs, path::PathBuf};

use serde::Deserialize;
use serde_json::Value;

use crate::harness::services::root;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    settings: BTreeMap<String, String>,
    shapes: BTreeMap<String, Entry>,
}

/// The head of `shapes.toml` explains the fields.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Entry {
    tables: String,
    with: Vec<String>,
    config: String,
    topics: Option<Vec<String>>,
    retention: Option<String>,
    exact_time: bool,
    snapshot: Option<String>,
    messages: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    id: Option<String>,
    key: Option<String>,
    payload: Option<String>,
    more: Option<String>,
    rows: Vec<String>,
}

pub struct Row {
    pub id: String,
    pub statement: String,
}

/// Texts still contain the placeholder `@TAG@`.
pub struct Shape {
    pub name: String,
    /// The connector's configuration, without the database.
    pub config: BTreeMap<String, String>,
    /// The statements that create the tables.
    pub tables: Vec<String>,
    pub rows: Vec<Row>,
    pub topics: Vec<String>,
    pub retention: String,
    pub exact_time: bool,
    pub snapshot: Option<String>,
    pub messages: bool,
}

pub fn folder() -> PathBuf {
    root().join("tests/golden/parity")
}

fn read(name: &str) -> String {
    fs::read_to_string(folder().join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

pub fn hex(bytes: &[u8]) -> String {
    let digits: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    digits.concat()
}

pub fn all() -> Vec<Shape> {
    let file: File = toml::from_str(&read("shapes.toml")).expect("shapes.toml");
    let tables: BTreeMap<String, Vec<Table>> =
        toml::from_str(&read("tables.toml")).expect("tables.toml");
    let shape = |(name, entry): (String, Entry)| {
        let tables = &tables[&entry.tables];
        Shape::new(name, entry, &file.settings, tables)
    };
    file.shapes.into_iter().map(shape).collect()
}

impl Shape {
    fn new(
        name: String,
        entry: Entry,
        settings: &BTreeMap<String, String>,
        tables: &[Table],
    ) -> Shape {
        let digest = hex(&openssl::sha::sha256(name.as_bytes())[..4]);
        let (mut names, mut created, mut rows) = (Vec::new(), Vec::new(), Vec::new());
        for table in tables {
            let table_name = format!("public.{}_{}", name.replace('-', "_"), names.len() + 1);
            created.push(table.create(&table_name));
            for text in &table.rows {
                let number = rows.len() + 1;
                let id = if table.id.is_none() {
                    format!("{digest}-0000-4000-8000-{number:012}")
                } else {
                    let digest = u32::from_str_radix(&digest, 16).expect("hex digits");
                    format!("{digest}{number:03}")
                };
                let statement = if text.contains("@ID@") {
                    text.clone()
                } else {
                    format!("INSERT INTO @TABLE@ VALUES ('@ID@', {text})")
                };
                let statement = statement
                    .replace("@ID@", &id)
                    .replace("@TABLE@", &table_name);
                rows.push(Row { id, statement });
            }
            names.push(table_name);
        }
        let with = entry.with.iter().map(|part| &settings[part]);
        let texts = [&settings["base"]].into_iter().chain(with);
        let mut config: BTreeMap<_, _> = texts
            .chain([&entry.config])
            .flat_map(|text| text.lines())
            .filter_map(|line| line.split_once('='))
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        config.insert("table.include.list".into(), names.join(","));
        Shape {
            name,
            config,
            tables: created,
            rows,
            topics: entry.topics.unwrap_or_else(|| vec!["@TAG@.order".into()]),
            retention: entry.retention.unwrap_or_else(|| "-1".into()),
            exact_time: entry.exact_time,
            snapshot: entry.snapshot,
            messages: entry.messages,
        }
    }

    /// Returns a line for each row: Debezium's record, and the fields in which walpost's differs.
    pub fn recorded(&self) -> Vec<Value> {
        let text = read(&format!("records/{}.jsonl", self.name));
        let lines = text.lines().map(serde_json::from_str);
        lines.collect::<Result<_, _>>().expect("JSON")
    }
}

impl Table {
    fn create(&self, name: &str) -> String {
        let more = self.more.as_ref().map(|more| format!(", {more}"));
        format!(
            "CREATE TABLE {name} (id {} PRIMARY KEY, aggregatetype varchar(255) NOT NULL, \
             aggregateid {}, payload {}{})",
            self.id.as_deref().unwrap_or("uuid"),
            self.key.as_deref().unwrap_or("varchar(255) NOT NULL"),
            self.payload.as_deref().unwrap_or("jsonb"),
            more.unwrap_or_default()
        )
    }
}
