//! What the rows at hand become, and so which topics there must be.

use std::collections::{BTreeMap, HashSet};

use super::{keys::Expected, paths::Paths};
use crate::core::{
    record::{
        event_time::other_unit,
        mapper::Mapper,
        mapping::Mapping,
        relation::Shape,
        row::{Origin, OutboxRow},
        topic_template::is_valid_topic,
    },
    wal::{
        pgoutput::Tuple,
        position::{Lsn, PgTime, Position},
    },
};

/// This many topics are asked for; names made of columns may be without number.
const MOST_TOPICS: usize = 100;

/// Topics that records go to, with what the rows at hand ask of them.
#[derive(Debug, Default)]
pub struct AtHand {
    pub topics: BTreeMap<String, Use>,
    /// By topic: the keys that it would get.
    pub expected: BTreeMap<String, Expected>,
    /// More topics than these were named.
    pub more: bool,
    /// Tables without a row, whose topics depend on the row.
    pub unknown: Vec<Unknown>,
    /// Table and id of events that an operator gave up. Their rows ask for nothing any more.
    pub ignored: HashSet<(String, String)>,
}

/// An example of a topic that a table will need.
#[derive(Debug, PartialEq, Eq)]
pub struct Unknown {
    pub table: String,
    pub topic: String,
    /// The rows that go there, as SQL.
    pub rows: String,
}

/// What the records of a topic are like.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Use {
    /// The largest partition that a column names, and in which event.
    pub partition: Option<(i32, String)>,
    /// The earliest time of a record, in milliseconds since 1970.
    pub oldest: Option<i64>,
    /// An event without key.
    pub keyless: Option<String>,
    /// By the table's statistics or a proposed mapping alone, so perhaps no later row goes there.
    pub is_guessed: bool,
    /// This many rows wait for it in the publisher that is running.
    pub waiting: usize,
}

/// What the rows of one table become.
#[derive(Default)]
pub struct Tried {
    pub rows: u64,
    /// Those that become no record: how many for each reason, and the first event.
    pub faults: BTreeMap<&'static str, Fault>,
    /// The column with their times seems to count in this unit, and not in milliseconds.
    pub unit: Option<(&'static str, String)>,
    pub paths: Paths,
    mapper: Mapper,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Fault {
    pub rows: u64,
    pub text: String,
    pub event: String,
}

impl AtHand {
    /// The topic of a table whose rows all go to one.
    pub fn expect(&mut self, mapping: &Mapping) {
        if let Some(topic) = mapping.route.only() {
            self.topic(&topic);
            self.expected(&topic, mapping);
        }
    }

    /// Nothing is known of this table's topics.
    pub fn is_unknown(&mut self, table: &str, mapping: &Mapping) {
        const EXAMPLE: &str = "order";
        let columns = mapping.route.template.columns();
        let rows: Vec<_> = columns
            .map(|name| format!("{name} = '{EXAMPLE}'"))
            .collect();
        if let Some(topic) = mapping
            .route
            .of(|_| Some(EXAMPLE))
            .filter(|_| !rows.is_empty())
        {
            self.unknown.push(Unknown {
                table: table.to_owned(),
                topic,
                rows: rows.join(" and "),
            });
        }
    }

    /// Rows wait for it now.
    pub fn waits(&mut self, topic: &str, rows: usize) {
        if let Some(seen) = self.topic(topic) {
            seen.waiting = rows;
            seen.is_guessed = false;
        }
    }

    /// The topics of a table by the values that its columns have most often. Of several columns not
    /// every combination exists, so only one of them may vary.
    pub fn guess(&mut self, mapping: &Mapping, values: &BTreeMap<String, Vec<String>>) {
        let varies = |column: &&str| values.get(*column).is_some_and(|values| values.len() > 1);
        let mut varying = mapping.route.template.columns().filter(varies);
        let (column, None) = (varying.next(), varying.next()) else {
            return;
        };
        let choices = column.map_or(1, |column| values[column].len());
        for choice in 0..choices {
            let value = |name: &str| {
                let at = if Some(name) == column { choice } else { 0 };
                values.get(name)?.get(at).map(String::as_str)
            };
            let topic = mapping
                .route
                .of(value)
                .filter(|topic| is_valid_topic(topic));
            if let Some(topic) = topic
                && !self.topics.contains_key(&topic)
                && let Some(seen) = self.topic(&topic)
            {
                seen.is_guessed = true;
                self.expected(&topic, mapping);
            }
        }
    }

    fn expected(&mut self, topic: &str, mapping: &Mapping) -> &mut Expected {
        let entry = self.expected.entry(topic.to_owned());
        entry.or_insert_with(|| Expected::new(mapping))
    }

    fn topic(&mut self, name: &str) -> Option<&mut Use> {
        if !self.topics.contains_key(name) {
            if self.topics.len() >= MOST_TOPICS {
                self.more = true;
                return None;
            }
            self.topics.insert(name.to_owned(), Use::default());
        }
        self.topics.get_mut(name)
    }
}

impl Tried {
    /// Maps a row; without a time of its own it has that of `now`.
    pub fn row(&mut self, shape: &Shape, tuple: Tuple<'_>, now: PgTime, at_hand: &mut AtHand) {
        let row = OutboxRow::new(shape, tuple);
        let event = row.as_ref().ok().and_then(OutboxRow::event_id);
        let event = event.map_or("without id".into(), |id| {
            String::from_utf8_lossy(id).into_owned()
        });
        let table = shape.mapping.table.to_string();
        if at_hand.ignored.contains(&(table, event.clone())) {
            return;
        }
        self.rows += 1;
        if let Ok(row) = &row {
            self.paths.add(row);
        }
        let nowhere = Position {
            commit: Lsn::ZERO,
            ordinal: 0,
        };
        let unit = row.as_ref().ok().and_then(|row| other_unit(row, now));
        if let Some((unit, column)) = unit {
            self.unit.get_or_insert_with(|| (unit, column.to_owned()));
        }
        let mapped = row.as_ref().map_err(Clone::clone);
        let mapped = mapped.and_then(|row| self.mapper.record(row, Origin::Stream, nowhere, now));
        match mapped {
            Ok(record) => {
                let Some(seen) = at_hand.topic(record.topic) else {
                    return;
                };
                seen.is_guessed = false;
                let time = record.timestamp;
                seen.oldest = Some(seen.oldest.map_or(time, |oldest| oldest.min(time)));
                if record.key.is_none() {
                    seen.keyless.get_or_insert_with(|| event.clone());
                }
                let known = seen.partition.as_ref().map(|(partition, _)| *partition);
                if let Some(partition) = record.partition
                    && Some(partition) > known
                {
                    seen.partition = Some((partition, event));
                }
                let expected = at_hand.expected(record.topic, &shape.mapping);
                expected.add(
                    row.as_ref()
                        .ok()
                        .and_then(OutboxRow::event_id)
                        .unwrap_or_default(),
                    &record,
                );
            }
            Err(fault) => {
                let known = self.faults.entry(fault.code).or_insert(Fault {
                    rows: 0,
                    text: fault.text,
                    event,
                });
                known.rows += 1;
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
            column_types::{INT4, TEXT},
            relation::Types,
            tests::mapping,
        },
        wal::pgoutput::{Column, Relation},
    };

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
        let (mut at_hand, mut tried) = (AtHand::default(), Tried::default());
        at_hand.expect(&mapping);
        assert!(at_hand.topics.is_empty(), "it depends on the row");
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
            tried.row(
                &shape,
                Tuple::from_bytes(&tuple),
                PgTime::new(0),
                &mut at_hand,
            );
        }
        let seen = Use {
            partition: Some((7, "2".into())),
            oldest: Some(1000),
            keyless: Some("2".into()),
            ..Use::default()
        };
        assert_eq!(at_hand.topics["t.a"], seen);
        assert_eq!(at_hand.topics["t.b"].partition, None);
        assert_eq!((at_hand.topics.len(), tried.rows), (2, 7));
        let faults: Vec<_> = tried
            .faults
            .iter()
            .map(|(code, fault)| (*code, fault.rows, fault.event.as_str()))
            .collect();
        assert_eq!(
            faults,
            [("partition_invalid", 1, "6"), ("topic_invalid", 2, "5")]
        );
        assert!(tried.faults.keys().all(|code| is_of_route(code)));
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
            let mut tried = Tried::default();
            let tuple = Tuple::from_bytes(&tuple);
            tried.row(&shape, tuple, now, &mut AtHand::default());
            assert_eq!(tried.unit.map(|(unit, _)| unit), unit, "{number}");
        }
    }

    #[test]
    fn topics_are_known_from_the_values_that_a_column_has_most_often() {
        let guessed = |topic: &str, values: &[(&str, &[&str])]| {
            let values = values.iter().map(|(column, values)| {
                let values = values.iter().map(|value| (*value).to_owned());
                ((*column).to_owned(), values.collect())
            });
            let mut at_hand = AtHand::default();
            at_hand.guess(
                &mapping(&format!("table = \"t\"\ntopic = \"{topic}\"")),
                &values.collect(),
            );
            assert!(at_hand.topics.values().all(|seen| seen.is_guessed));
            at_hand.topics.into_keys().collect::<Vec<_>>()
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
