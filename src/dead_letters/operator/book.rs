//! Whose letters: two tables, whose verbs have the same rules.

use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Book {
    /// Events that the publisher of this slot could not publish.
    Slot(String),
    /// Events that this consumer could not apply.
    Consumer(String),
}

impl Default for Book {
    fn default() -> Self {
        Book::Slot(String::new())
    }
}

impl fmt::Display for Book {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Book::Slot(name) => write!(f, "slot {name}"),
            Book::Consumer(name) => write!(f, "consumer {name}"),
        }
    }
}

impl Book {
    pub fn name(&self) -> &str {
        match self {
            Book::Slot(name) | Book::Consumer(name) => name,
        }
    }

    /// The consumer's name, for what is kept together in one table.
    pub fn consumer(&self) -> Option<&str> {
        match self {
            Book::Slot(_) => None,
            Book::Consumer(name) => Some(name),
        }
    }

    /// The letters as `l` in a FROM clause, with the columns of `walpost.dead_letter`. No view: sessions of commands read none.
    pub(super) fn letters(&self) -> &'static str {
        match self {
            Book::Slot(_) => "walpost.dead_letter AS l",
            Book::Consumer(_) => {
                r#"(SELECT d.id, d.consumer AS slot, ''::text AS outbox, d.event_id, NULL::pg_catalog.pg_lsn AS position_lsn, NULL::integer AS position_ordinal,
                  d.record_at AS committed_at, coalesce(p.topic, '') AS topic, d.partition, d."offset", d.key, d.headers,
                  (extract(epoch FROM d.record_at) * 1000)::bigint AS record_ms, d.value AS payload, NULL::jsonb AS raw, d.status, d.error_class, d.error_code,
                  d.error_text, d.error_summary,
                  d.attempts, d.first_failed_at, d.last_failed_at, d.next_retry_at, d.held_behind, d.acted_by, d.acted_at, NULL::integer AS life
                FROM walpost.consumer_dead_letter d LEFT JOIN walpost.consumer_position p ON p.consumer = d.consumer AND p.partition = d.partition) AS l"#
            }
        }
    }

    /// The functions of its verbs begin so.
    pub(super) fn functions(&self) -> &'static str {
        match self {
            Book::Slot(_) => "walpost.",
            Book::Consumer(_) => "walpost.consumer_",
        }
    }

    /// What becomes of a letter that is resolved.
    pub fn done(&self) -> &'static str {
        match self {
            Book::Slot(_) => "published",
            Book::Consumer(_) => "applied",
        }
    }
}
