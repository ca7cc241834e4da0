//! walpost against the records of a real Debezium, which `scripts/parity --record` stored in
//! `tests/golden/parity`. Each connector's configuration goes through `import-debezium`.

mod shapes;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    ops::RangeInclusive,
};

use serde_json::{Value, json};
use walpost::cli::docs::Page;

use self::shapes::{Shape, hex};
use crate::harness::{Scene, Walpost, records::Record};

const WORKER: &str = include_str!("../../../scripts/bench.d/debezium/worker.properties");
const PARTITIONS: i32 = 6;
/// `init` sets up one table after the other, and the shapes have more than a hundred.
const SHARED_PUBLISHERS: usize = 4;
/// Bytes; a longer value is stored as its hash.
const LONGEST: usize = 4000;
/// The exit code of `import-debezium` when no configuration gives the connector's records.
const REFUSED: i32 = 3;

#[test]
fn the_manual_lists_exactly_the_recorded_differences() {
    let mut listed = BTreeSet::new();
    for line in Page::Debezium.text().lines() {
        // The last column reads like: key, value: `one`, `two`
        let column = line.strip_suffix('|').and_then(|l| l.rsplit('|').next());
        let Some((fields, names)) = column.and_then(|column| column.split_once(':')) else {
            continue;
        };
        for name in names.split('`').skip(1).step_by(2) {
            listed.extend(fields.split(',').map(|f| format!("{name}: {}", f.trim())));
        }
    }
    let shapes = shapes::all();
    let mut recorded = BTreeSet::new();
    for shape in &shapes {
        for line in shape.recorded() {
            let fields = line["walpost"].as_object().into_iter().flatten();
            recorded.extend(fields.map(|(field, _)| format!("{}: {field}", shape.name)));
        }
    }
    assert_eq!(listed, recorded);
    let files = fs::read_dir(shapes::folder().join("records")).expect("the records");
    assert_eq!(files.count(), shapes.len(), "records without a shape");
}

#[test]
fn imported_connectors_give_the_recorded_records() {
    let shapes = shapes::all();
    // Shapes share a publisher, except those that concern a whole slot.
    let (alone, together): (Vec<_>, Vec<_>) = shapes
        .iter()
        .partition(|shape| shape.messages || shape.snapshot.is_some());
    let shared = together.chunks(together.len().div_ceil(SHARED_PUBLISHERS));
    let groups = alone.chunks(1).chain(shared);
    // One after the other: side by side, commands over this many tables come near their time limit.
    let mismatches: Vec<String> = groups.flat_map(publish).collect();
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// Publishes the shapes with one walpost, and describes each result that is not the recorded one.
fn publish(shapes: &[&Shape]) -> Vec<String> {
    let scene = Scene::new();
    let fill = |text: &str| text.replace("@TAG@", &scene.tag);
    let mut walpost = scene.walpost();
    let (mut outboxes, mut topics) = (String::new(), BTreeMap::new());
    let role = scene.server.publisher_name();
    for shape in shapes {
        let tables = shape.tables.join(";");
        scene
            .sql
            .run(&format!("SET ROLE {role}; {tables}; RESET ROLE"));
        outboxes += &import(shape, &scene, &walpost);
        topics.extend(shape.topics.iter().map(|t| (fill(t), &shape.retention)));
    }
    let mut records = Vec::new();
    let mut written = 0..=0;
    if !outboxes.is_empty() {
        for (topic, retention) in &topics {
            let settings = [("retention.ms", retention.as_str())];
            scene.kafka.create(topic, PARTITIONS, &settings);
        }
        walpost.outbox(outboxes);
        written = write_and_publish(shapes, &scene, &mut walpost);
        let topics: Vec<String> = topics.into_keys().collect();
        records.extend(topics.iter().flat_map(|topic| scene.kafka.read(topic)));
        scene.kafka.delete(&topics);
    }

    let (mut mismatches, mut count) = (Vec::new(), 0);
    for shape in shapes {
        let recorded = shape.recorded();
        assert_eq!(recorded.len(), shape.rows.len(), "rows of {}", shape.name);
        for (row, line) in shape.rows.iter().zip(recorded) {
            let record = records.iter().find(|r| r.header("id") == Some(&row.id));
            count += usize::from(record.is_some());
            let actual = record.map_or(Value::Null, |r| fields(r, shape, &scene.tag, &written));
            let expected = expected(&line);
            if actual != expected {
                mismatches.push(format!(
                    "{}, row {}\n  recorded  {expected}\n  published {actual}",
                    shape.name, line["row"]
                ));
            }
        }
    }
    if count != records.len() {
        mismatches.push(format!("{} records for {count} rows", records.len()));
    }
    mismatches
}

/// Returns the `[[outbox]]` tables of the imported configuration; none, if the import refuses.
fn import(shape: &Shape, scene: &Scene, walpost: &Walpost) -> String {
    let (host, port) = scene.server.address();
    let mut config = json!(shape.config);
    config["database.hostname"] = host.into();
    config["database.port"] = port.to_string().into();
    config["database.user"] = scene.server.publisher_name().into();
    config["database.dbname"] = scene.tag.as_str().into();
    let connector = json!({"name": shape.name, "config": config}).to_string();
    let worker = WORKER.replace("@BROKERS@", &scene.brokers);
    for (name, text) in [("connector.json", connector), ("worker.properties", worker)] {
        fs::write(walpost.folder.join(name), text.replace("@TAG@", &scene.tag)).expect(name);
    }
    let output = walpost.command(&[
        "import-debezium",
        "connector.json",
        "--worker",
        "worker.properties",
    ]);
    if output.code == Some(REFUSED) {
        return String::new();
    }
    let output = output.expect(0, &["[[outbox]]"]);
    let mut is_outbox = false;
    let lines = output.out.split_inclusive('\n').filter(|line| {
        if line.starts_with('[') {
            is_outbox = line.trim_start_matches('[').starts_with("outbox");
        }
        is_outbox
    });
    lines.collect()
}

/// Returns the time within which the rows were committed, in milliseconds since 1970.
fn write_and_publish(
    shapes: &[&Shape],
    scene: &Scene,
    walpost: &mut Walpost,
) -> RangeInclusive<i64> {
    let snapshot = shapes.iter().find_map(|shape| shape.snapshot.as_ref());
    if snapshot.is_none() {
        walpost.command(&["init"]).expect(0, &[]);
    }
    let now = "SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint";
    let began = scene.sql.number(now) - 1;
    for shape in shapes {
        let statements: Vec<_> = shape.rows.iter().map(|r| r.statement.as_str()).collect();
        let statements = statements.join(";").replace("@TAG@", &scene.tag);
        scene.sql.run(&statements);
    }
    let committed = scene.sql.number(now);
    if let Some(column) = snapshot {
        walpost.environment("WALPOST_OUTBOX__0__ORDER_BY", column);
        walpost
            .command(&["init", "--include-existing"])
            .expect(0, &[]);
    }
    let _run = scene.started(walpost);
    walpost
        .command(&["drain", "--timeout", "50s"])
        .expect(0, &[]);
    began..=committed
}

/// Returns Debezium's record with walpost's recorded differences; null for no record.
fn expected(line: &Value) -> Value {
    let mut record = line["debezium"].clone();
    for (field, value) in line["walpost"].as_object().into_iter().flatten() {
        match field.as_str() {
            "record" => record = value.clone(),
            field => record[field] = value.clone(),
        }
    }
    record
}

/// Returns the record as `scripts/trials/parity.d/results.py` stores it.
fn fields(record: &Record, shape: &Shape, tag: &str, written: &RangeInclusive<i64>) -> Value {
    let stored = |bytes: &Option<Vec<u8>>| match bytes.as_deref() {
        None => Value::Null,
        Some(bytes) if bytes.len() > LONGEST => {
            json!({"bytes": bytes.len(), "sha256": hex(&openssl::sha::sha256(bytes))})
        }
        Some(bytes) => match std::str::from_utf8(bytes) {
            Ok(text) => text.replace(tag, "@TAG@").into(),
            Err(_) => json!({"hex": hex(bytes)}),
        },
    };
    let headers = record.headers.iter();
    let headers: Vec<_> = headers.map(|(name, v)| json!([name, stored(v)])).collect();
    let timestamp = record.timestamp.expect("a timestamp");
    let timestamp = if !(0..3_600_000).contains(&(timestamp - written.start())) {
        json!(timestamp)
    } else if !shape.exact_time {
        json!("now")
    } else if written.contains(&timestamp) {
        json!("commit")
    } else {
        json!("processing")
    };
    json!({
        "topic": record.topic.replace(tag, "@TAG@"),
        "partition": record.key.as_ref().map_or(json!("any"), |_| record.partition.into()),
        "key": stored(&record.key),
        "value": stored(&record.value),
        "headers": headers,
        "timestamp": timestamp,
    })
}
