//! What is kept of a run that went wrong. It has to be enough to tell a fault of the publisher from one
//! of the verdict: a second run of the same seed goes another way.

use std::{
    collections::HashMap,
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

use super::{evidence::Evidence, history::History, observer::Observed, report};
use crate::harness::{Scene, Walpost, terms::Terms};

/// Tables of the publisher's, without what is long.
const TABLES: [(&str, &str); 6] = [
    (
        "dead_letter",
        "id, event_id, life, position_lsn, position_ordinal, order_by, topic, partition, convert_from(key, 'UTF8') AS key, status, held_behind,
         error_class, error_code, attempts, first_failed_at, last_failed_at, next_retry_at, acted_by, acted_at, raw IS NOT NULL AS is_raw",
    ),
    ("audit_log", "*"),
    ("slot", "*"),
    ("mark", "*"),
    ("backfill", "*"),
    ("timeline", "*"),
];

pub struct Kept<'a> {
    pub scene: &'a Scene,
    pub walposts: &'a [Walpost],
    /// Name → the log of a server.
    pub servers: Vec<(String, PathBuf)>,
    pub history: &'a History,
    pub evidence: &'a Evidence,
    pub observed: &'a Observed,
    pub terms: &'a Terms,
}

impl Kept<'_> {
    pub fn write(&self, folder: &Path) {
        let write = |name: &str, text: String| {
            fs::write(folder.join(name), text).unwrap_or_else(|error| panic!("{name}: {error}"));
        };
        for (n, walpost) in self.walposts.iter().enumerate() {
            let folder = folder.join(format!("{}", n + 1));
            fs::create_dir_all(&folder).expect("create a folder for logs");
            for file in report::logs(walpost) {
                let name = file.file_name().expect("a name");
                fs::copy(&file, folder.join(name)).expect("keep a log");
            }
        }
        for (name, log) in &self.servers {
            let _ = fs::copy(log, folder.join(format!("{name}.log")));
        }
        for (table, columns) in TABLES {
            let rows = format!(
                "SELECT row_to_json(t)::text FROM (SELECT {columns} FROM walpost.{table} ORDER BY 1) t"
            );
            let rows = self.scene.sql.try_rows(&rows);
            let text = rows.map(|rows| rows.into_iter().flatten().flatten().collect::<Vec<_>>());
            write(
                table,
                text.map_or_else(|error| error.to_string(), |lines| lines.join("\n")),
            );
        }
        let history = self.history;
        write("history", history.around(history.began, i64::MAX));
        write("records", self.records());
        write("table", self.table());
        write("slot_places", self.places());
    }

    /// By topic, partition and offset: when it came, its key, the number in its key, what it is of, who
    /// sent it.
    fn records(&self) -> String {
        let evidence = self.evidence;
        let seqs = evidence.committed.iter().map(|e| (e.id.as_str(), e.seq));
        let seqs: HashMap<&str, u64> = seqs.collect();
        let mut text = String::new();
        let asked_for = evidence.asked_for.iter().map(|found| (found, true));
        let arrived = evidence.arrived.iter().map(|found| (found, false));
        for ((record, at), is_asked_for) in arrived.chain(asked_for) {
            let seq = record.id.as_deref().and_then(|id| seqs.get(id));
            let key = record.key.as_deref().map(String::from_utf8_lossy);
            let place = (record.topic.clone(), record.partition, record.offset);
            let of = match record.position {
                _ if is_asked_for => " asked for",
                _ if evidence.released.contains(&place) => " letter",
                None => " table",
                Some(_) => "",
            };
            let sender = self.terms.sender(record);
            let sender = sender.map_or("unknown".into(), |log| log.display().to_string());
            let _ = writeln!(
                text,
                "{} {} {} {record}{of}, sent by {sender}",
                self.history.second(*at),
                key.as_deref().unwrap_or("-"),
                seq.map_or("?".into(), u64::to_string),
            );
        }
        text
    }

    /// What was committed, with the places that the server gives it, and when it was settled.
    fn table(&self) -> String {
        let evidence = self.evidence;
        let mut events: Vec<_> = evidence.committed.iter().collect();
        events.sort_by_key(|event| evidence.rows[&event.id]);
        let mut text = String::new();
        for event in events {
            let (number, transaction) = evidence.rows[&event.id];
            let key = event.key.as_deref().map(String::from_utf8_lossy);
            let place = self.observed.decoder.positions.get(&event.id);
            let when =
                |moment: Option<&i64>| moment.map_or("-".into(), |at| self.history.second(*at));
            let _ = writeln!(
                text,
                "{number} transaction {transaction} {} {} event {} at {}, in Kafka {}, letter {}{}",
                key.as_deref().unwrap_or("-"),
                event.seq,
                event.id,
                place.map_or("-".into(), ToString::to_string),
                when(evidence.first.get(&event.id)),
                when(evidence.letters.get(&event.id)),
                if evidence.ignored.contains(&event.id) {
                    ", ignored"
                } else {
                    ""
                },
            );
        }
        text
    }

    /// Where the slot stood, each time that it had moved.
    fn places(&self) -> String {
        let mut samples = self.observed.samples.clone();
        samples.dedup_by_key(|sample| sample.confirmed);
        let place = |s: &super::observer::Sample| {
            format!("{} {}\n", self.history.second(s.at), s.confirmed)
        };
        samples.iter().map(place).collect()
    }
}
