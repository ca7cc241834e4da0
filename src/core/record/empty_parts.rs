//! Notes the topics whose names have an empty part, as `outbox.event.` has. Their events are published all the same,
//! because somebody may read such a topic.

use std::{collections::BTreeSet, fmt};

use crate::base::table_name::TableName;

/// Rows can name any number of topics. Further ones get no warning.
const MOST_TOPICS: usize = 1000;

/// A column that was empty in a row, and the topic that the row got.
#[derive(Debug, PartialEq, Eq)]
pub struct EmptyPart {
    table: TableName,
    column: String,
    topic: String,
}

impl EmptyPart {
    pub const FIX: &str = "unless that topic is meant, let the application fill the column, and refuse empty values with a CHECK constraint";
}

impl fmt::Display for EmptyPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "table {}: column {} is empty in a row, but part of the topic's name, so the event goes to topic {:?}",
            self.table, self.column, self.topic
        )
    }
}

#[derive(Default)]
pub struct EmptyParts {
    topics: BTreeSet<String>,
    pending: Vec<EmptyPart>,
}

impl EmptyParts {
    /// Allocates only for a new topic.
    #[cold]
    pub fn note(&mut self, table: &TableName, column: &str, topic: &str) {
        if self.topics.len() < MOST_TOPICS && !self.topics.contains(topic) {
            self.topics.insert(topic.to_owned());
            self.pending.push(EmptyPart {
                table: table.clone(),
                column: column.to_owned(),
                topic: topic.to_owned(),
            });
        }
    }

    pub fn take(&mut self) -> Vec<EmptyPart> {
        std::mem::take(&mut self.pending)
    }
}

#[test]
fn each_topic_is_noted_once_up_to_the_limit() {
    let table = TableName::parse("outbox").unwrap();
    let mut parts = EmptyParts::default();
    for noted in [MOST_TOPICS, 0] {
        for number in 0..2 * MOST_TOPICS {
            parts.note(&table, "kind", &format!("{number}."));
        }
        assert_eq!(parts.take().len(), noted);
    }
}
