//! Maps sampled rows as `run` would, which shows their faults and the topics that they need.

use std::collections::BTreeMap;

use super::{
    keys::Keys,
    paths::Paths,
    routes::Routes,
    table::{large_objects::SampledNumbers, quoted_json::QuotedJson, traces::BadContexts},
};
use crate::core::{
    record::{
        empty_parts::EmptyPart,
        event_time::other_unit,
        mapper::Mapper,
        row::{Origin, OutboxRow},
        schemas::{cache::is_of_schema, warnings::Warning},
        shape::Shape,
    },
    wal::{
        pgoutput::Tuple,
        position::{Lsn, PgTime, Position},
    },
};
use crate::{registry::Source, sink::sample::Sample};

/// Maps sampled rows of one table, and collects what is wrong with them.
#[derive(Default)]
pub struct Trial {
    mapper: Mapper,
    outcome: Outcome,
}

#[derive(Default)]
pub struct Outcome {
    pub rows: u64,
    /// The rows that become no record, by the code of their fault.
    pub faults: BTreeMap<String, Fault>,
    /// A unit other than milliseconds that the times seem to have, and their column.
    pub unit: Option<(&'static str, String)>,
    pub paths: Paths,
    pub routes: Routes,
    pub keys: Keys,
    pub contexts: BadContexts,
    pub numbers: SampledNumbers,
    pub quoted_json: QuotedJson,
    /// About rows that are published with their schemas all the same.
    pub warnings: Vec<Warning>,
    pub empty_parts: Vec<EmptyPart>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Fault {
    pub rows: u64,
    pub text: String,
    pub event: String,
}

impl Trial {
    pub fn with_routes(routes: Routes) -> Trial {
        let mut trial = Trial::default();
        trial.outcome.routes = routes;
        trial
    }

    pub fn finish(mut self) -> Outcome {
        self.outcome.warnings = self.mapper.take_schema_warnings();
        self.outcome.empty_parts = self.mapper.take_empty_parts();
        self.outcome
    }

    /// Fetches the schemas of all these tuples at once, which saves a round trip for each subject.
    pub fn prefetch_schemas(&mut self, source: &Source, shape: &Shape, tuples: &[Vec<u8>]) {
        let row = |tuple| OutboxRow::new(shape, Tuple::from_bytes(tuple)).ok();
        let rows = tuples.iter().map(Vec::as_slice).filter_map(row);
        source.prefetch(&mut self.mapper, rows.collect());
    }

    /// Fetches the schemas that the row needs. [`Trial::row`] reports a failure.
    pub fn load_schemas(&mut self, source: &Source, shape: &Shape, tuple: Tuple<'_>) {
        if let Ok(row) = OutboxRow::new(shape, tuple) {
            let _ = source.load(&mut self.mapper, &row);
        }
    }

    /// Maps a row; without a time of its own it has that of `now`.
    pub fn row(&mut self, shape: &Shape, tuple: Tuple<'_>, now: PgTime, sample: &mut Sample) {
        let row = OutboxRow::new(shape, tuple);
        let event = row.as_ref().ok().and_then(OutboxRow::event_id);
        let event = event.map_or("without id".into(), |id| {
            String::from_utf8_lossy(id).into_owned()
        });
        let table = shape.mapping.table.to_string();
        if sample.is_ignored(&table, &event) {
            return;
        }
        self.outcome.rows += 1;
        self.outcome.numbers.add(tuple);
        self.outcome.quoted_json.add(tuple);
        if let Ok(row) = &row {
            self.outcome.paths.add(row);
            self.outcome.contexts.add(row);
        }
        let nowhere = Position {
            commit: Lsn::ZERO,
            ordinal: 0,
        };
        let unit = row.as_ref().ok().and_then(|row| other_unit(row, now));
        if let Some((unit, column)) = unit {
            self.outcome
                .unit
                .get_or_insert_with(|| (unit, column.to_owned()));
        }
        let mapped = row.as_ref().map_err(Clone::clone);
        let mapped = mapped.and_then(|row| self.mapper.record(row, Origin::Stream, nowhere, now));
        let mut count_fault = |code: &str, text| {
            let first = Fault {
                rows: 0,
                text,
                event: event.clone(),
            };
            self.outcome.faults.entry(code.into()).or_insert(first).rows += 1;
        };
        match mapped {
            Ok(record) => {
                if let Some(fault) = self.outcome.routes.add(&record) {
                    count_fault(&fault.code, fault.text);
                }
                self.outcome.keys.add(record.key);
                let id = row.as_ref().ok().and_then(OutboxRow::event_id);
                sample.add(&shape.mapping, &record, id.unwrap_or_default(), event);
            }
            Err(fault) => {
                count_fault(fault.code, fault.text);
                // The topic must exist by the time that the schema does.
                if let Some(row) = row.as_ref().ok().filter(|_| is_of_schema(fault.code))
                    && let Ok(topic) = self.mapper.topic(row)
                {
                    sample.waits(topic, sample.topics().get(topic).map_or(0, |it| it.waiting));
                }
            }
        }
    }
}

/// A fault of the configuration rather than of a row: the topic's name or the partition.
pub fn is_of_route(code: &str) -> bool {
    code.starts_with("topic_") || code.starts_with("partition_")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{
        record::{
            column_types::{INT4, TEXT, Types},
            tests::mapping,
        },
        wal::pgoutput::{Column, Relation},
    };
    use crate::sink::sample::Use;

    #[test]
    fn rows_tell_their_topics_and_what_they_ask_of_them() {
        let mapping = mapping(
            "table = \"outbox\"\nformat = \"envelope\"\ntopic = \"t.{kind}\"\nkey = \"k\"\nadditional = [{ column = \"p\", placement = \"partition\" }]\n\
             columns = { event_id = \"id\", aggregate_type = false, aggregate_id = false, aggregate_version = false, event_type = false, \
             schema_version = false, payload = false, headers = false, occurred_at = \"at\" }",
        );
        let column = |(name, type_oid): (&str, u32)| Column {
            name: name.into(),
            type_oid,
        };
        let columns = [
            ("id", TEXT),
            ("kind", TEXT),
            ("k", TEXT),
            ("p", INT4),
            ("at", INT4),
        ];
        let relation = Relation {
            id: 1,
            namespace: "public".into(),
            name: "outbox".into(),
            columns: columns.map(column).into(),
        };
        let shape = Shape::new(&relation, &mapping, &Types::default());
        let (mut sample, mut trial) = (Sample::default(), Trial::default());
        sample.expect(&mapping);
        assert!(sample.topics().is_empty(), "it depends on the row");
        for values in [
            ["1", "a", "k", "0", "2000"],
            ["2", "a", "", "7", "1000"],
            ["3", "a", "k", "5", "3000"],
            ["4", "b", "k", "", "4000"],
            ["5", "no topic", "k", "1", "1"],
            ["6", "a", "k", "-1", "1"],
            ["7", "no topic", "k", "1", "1"],
        ] {
            let mut tuple = vec![0, 5];
            for value in values {
                if value.is_empty() {
                    tuple.push(b'n');
                    continue;
                }
                tuple.push(b't');
                tuple.extend((value.len() as u32).to_be_bytes());
                tuple.extend(value.as_bytes());
            }
            trial.row(
                &shape,
                Tuple::from_bytes(&tuple),
                PgTime::new(0),
                &mut sample,
            );
        }
        let seen = Use {
            partition: Some((7, "2".into())),
            oldest: Some(1000),
            keyless: Some("2".into()),
            ..Use::default()
        };
        assert_eq!(sample.topics()["t.a"], seen);
        assert_eq!(sample.topics()["t.b"].partition, None);
        assert_eq!((sample.topics().len(), trial.outcome.rows), (2, 7));
        let faults: Vec<_> = trial
            .outcome
            .faults
            .iter()
            .map(|(code, fault)| (code.as_str(), fault.rows, fault.event.as_str()))
            .collect();
        assert_eq!(
            faults,
            [("partition_invalid", 1, "6"), ("topic_invalid", 2, "5")]
        );
        assert!(trial.outcome.faults.keys().all(|code| is_of_route(code)));
    }

    #[test]
    fn a_column_that_counts_in_another_unit_is_told_with_it() {
        let mapping = mapping(
            "table = \"outbox\"\ntopic = \"t\"\nkey = \"\"\ncolumns = { event_id = false, aggregate_type = false, aggregate_id = false, \
             aggregate_version = false, event_type = false, schema_version = false, payload = \"at\", headers = false, occurred_at = \"at\" }",
        );
        let relation = Relation {
            id: 1,
            namespace: "public".into(),
            name: "outbox".into(),
            columns: vec![Column {
                name: "at".into(),
                type_oid: INT4,
            }],
        };
        let shape = Shape::new(&relation, &mapping, &Types::default());
        let now = PgTime::from(jiff::Timestamp::from_second(1_800_000_000).unwrap());
        for (number, unit) in [
            ("1700000000", Some("seconds")),
            ("1700000000000", None),
            ("1700000000000000", Some("microseconds")),
            ("1700000000000000000", Some("nanoseconds")),
            ("0", None),
        ] {
            let mut tuple = vec![0, 1, b't'];
            tuple.extend((number.len() as u32).to_be_bytes());
            tuple.extend(number.as_bytes());
            let mut trial = Trial::default();
            let tuple = Tuple::from_bytes(&tuple);
            trial.row(&shape, tuple, now, &mut Sample::default());
            assert_eq!(trial.outcome.unit.map(|(unit, _)| unit), unit, "{number}");
        }
    }

    #[test]
    fn topics_are_known_from_the_values_that_a_column_has_most_often() {
        let guessed = |topic: &str, values: &[(&str, &[&str])]| {
            let values = values.iter().map(|(column, values)| {
                let values = values.iter().map(|value| (*value).to_owned());
                ((*column).to_owned(), values.collect())
            });
            let mut sample = Sample::default();
            sample.guess(
                &mapping(&format!("table = \"t\"\ntopic = \"{topic}\"")),
                &values.collect(),
            );
            assert!(sample.topics().values().all(|seen| seen.is_guessed));
            sample.topics().keys().cloned().collect::<Vec<_>>()
        };
        let kinds: (&str, &[&str]) = ("kind", &["order", "no topic", "invoice"]);
        assert_eq!(guessed("t.{kind}", &[kinds]), ["t.invoice", "t.order"]);
        assert_eq!(
            guessed("{at}.{kind}", &[kinds, ("at", &["eu"])]),
            ["eu.invoice", "eu.order"]
        );
        let none = [""; 0];
        assert_eq!(guessed("{at}.{kind}", &[kinds]), none);
        let both = [kinds, ("at", &["eu", "us"])];
        assert_eq!(guessed("{at}.{kind}", &both), none, "not every pair exists");
    }
}
