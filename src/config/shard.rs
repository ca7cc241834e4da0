//! Key `postgres.shard`: this publisher has the rows whose key hashes to one of several parts.
//!
//! A shard is an ordinary slot with a row filter. The name of its slot says which shard it is, also
//! to SQL: `walpost.shard` reads the same suffix as [`Shard::of_slot`]. A slot without a shard may
//! have such a name too, so the name counts only together with the filter.

use std::fmt;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::{
    Deserializer,
    de::{Error, Visitor},
};

use super::{Config, Problem};
use crate::core::record::path::Path;

/// PostgreSQL's limit for the names of slots and publications.
const NAME_BYTES: usize = 63;

/// How a shard's condition begins. `int4eq` stands for `=`, of which the planner would expect one
/// row in 200: a backfill would then sort the whole table for each range, and not use its index.
///
/// `hash_array` is the one immutable function that takes a value of any type, and a row filter
/// cannot cast a uuid or a number to text. It calls the hash function that hash indexes use, which
/// therefore outlasts `pg_upgrade`, and it has a result for NULL.
const HASH: &str = "pg_catalog.int4eq((pg_catalog.hash_array(ARRAY[";

/// One of two or more parts of the outbox tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shard {
    number: u8,
    count: u8,
}

impl Shard {
    /// Each shard reads all WAL, so many more could not be faster.
    pub const MOST: u8 = 64;

    /// `number` counts from 1.
    pub fn new(number: u8, count: u8) -> Option<Shard> {
        let is_valid = (2..=Self::MOST).contains(&count) && (1..=count).contains(&number);
        is_valid.then_some(Shard { number, count })
    }

    /// Reads `"2/4"`. `""` and `"1/1"` stand for all rows.
    pub fn parse(text: &str) -> Result<Option<Shard>, String> {
        let number = |text: &str| text.trim().parse::<u8>().ok();
        let parts = text.split_once('/');
        match parts.and_then(|(left, right)| number(left).zip(number(right))) {
            None if text.trim().is_empty() => Ok(None),
            Some((1, 1)) => Ok(None),
            parts => match parts.and_then(|(number, count)| Shard::new(number, count)) {
                Some(shard) => Ok(Some(shard)),
                None => Err(format!(
                    "{text:?} is no shard: write \"2/4\" for the second of four. They count from 1, and there are at most {}",
                    Shard::MOST
                )),
            },
        }
    }

    /// Returns the shard that a slot of this name publishes, if it has a shard's filter.
    pub fn of_slot(slot: &str) -> Option<Shard> {
        let (number, count) = slot.rsplit_once("_shard_")?.1.split_once("_of_")?;
        let shard = Shard::new(number.parse().ok()?, count.parse().ok()?)?;
        slot.ends_with(&shard.suffix()).then_some(shard)
    }

    pub fn number(self) -> u8 {
        self.number
    }

    pub fn count(self) -> u8 {
        self.count
    }

    /// Returns all shards of the same count, this one included.
    pub fn all(self) -> impl Iterator<Item = Shard> {
        (1..=self.count).map(move |number| Shard { number, ..self })
    }

    /// Returns what the names of its slot and its publication end with.
    pub fn suffix(self) -> String {
        format!("_shard_{}_of_{}", self.number, self.count)
    }

    /// Returns the SQL condition for this shard's rows. `key` is a column, or a path into a jsonb
    /// column. Reading a json column can fail, which would stop the stream, so the server refuses it.
    pub fn condition(self, key: &str) -> String {
        let value = match Path::parse(key) {
            None => escape_identifier(key),
            Some(Path { column, steps }) => {
                let steps: Vec<_> = steps.into_iter().map(escape_literal).collect();
                let (column, steps) = (escape_identifier(column), steps.join(", "));
                format!("pg_catalog.jsonb_extract_path_text({column}, {steps})")
            }
        };
        format!("{HASH}{value}]){}", self.remainder())
    }

    fn remainder(self) -> String {
        format!(" & 2147483647) % {}, {})", self.count, self.number - 1)
    }

    /// Whether a condition begins with the result of [`Shard::condition`].
    pub fn is_in(condition: &str) -> bool {
        condition.starts_with(HASH)
    }

    /// The same for a row filter as the server prints it.
    pub fn is_in_printed(filter: &str) -> bool {
        filter.contains("hash_array(")
    }

    /// Returns what all shards must have in common of a row filter as the server prints it.
    pub fn common_part(self, filter: &str) -> String {
        filter.replacen(&self.printed_remainder(), "", 1)
    }

    /// Returns what `where` has added to such a filter, as the server prints it without a shard.
    /// `walpost.beginnings_of` does the same.
    pub fn other_part(self, filter: &str) -> Option<&str> {
        match filter.split_once(&self.printed_remainder())?.1 {
            "" => Some(""),
            rest => rest.strip_prefix(" AND ")?.strip_suffix(')'),
        }
    }

    fn printed_remainder(self) -> String {
        format!(" & 2147483647) % {}), {})", self.count, self.number - 1)
    }
}

impl fmt::Display for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.count)
    }
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Shard>, D::Error> {
    struct Fraction;
    impl Visitor<'_> for Fraction {
        type Value = Option<Shard>;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a shard such as \"2/4\"")
        }
        fn visit_str<E: Error>(self, text: &str) -> Result<Option<Shard>, E> {
            Shard::parse(text).map_err(E::custom)
        }
    }
    from.deserialize_any(Fraction)
}

/// Gives slot and publication the shard's names, and each table its part. Refuses what cannot be
/// divided.
pub(super) fn apply(config: &mut Config) -> Result<(), Problem> {
    let postgres = &mut config.postgres;
    let Some(shard) = postgres.shard else {
        return Ok(());
    };
    let refuse = |why: String| Err(Problem::new("postgres.shard", why));
    if config.outbox.is_empty() {
        return refuse(
            "applies only to `[[outbox]]` tables: remove it. Consumers share a topic by themselves"
                .into(),
        );
    }
    // A name must fit for all shards or for none.
    let last = Shard {
        number: shard.count,
        ..shard
    };
    let room = NAME_BYTES - last.suffix().len();
    for (key, name) in [
        ("postgres.slot", &mut postgres.slot),
        ("postgres.publication", &mut postgres.publication),
    ] {
        if name.len() > room {
            let why = format!(
                "has at most {room} bytes with shards, which add {} to it",
                last.suffix()
            );
            return Err(Problem::new(key, why));
        }
        name.push_str(&shard.suffix());
    }
    for outbox in &mut config.outbox {
        let table = &outbox.table;
        if outbox.key.is_empty() {
            return refuse(format!(
                "shards divide rows by their key, and table {table} has none: set `key` in its `[[outbox]]`"
            ));
        }
        if outbox.takes_messages() {
            return refuse(format!(
                "PostgreSQL filters no messages, so every shard would publish each of them: remove `messages` and `message_prefixes` \
                 of table {table}, or do without shards"
            ));
        }
        outbox.shard = Some(shard);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_counts_from_one_and_one_of_one_is_none() {
        let parse = Shard::parse;
        assert_eq!(parse(" 2 / 4 "), Ok(Shard::new(2, 4)));
        assert_eq!((parse(""), parse("1/1")), (Ok(None), Ok(None)));
        for bad in ["0/4", "5/4", "2", "1/65", "1/0", "2/4/8", "a/b", "1/256"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn only_the_exact_suffix_names_a_shard() {
        assert_eq!(Shard::of_slot("a_shard_b_shard_2_of_4"), Shard::new(2, 4));
        for other in [
            "walpost",
            "a_shard_02_of_4",
            "a_shard_3_of_2",
            "a_shard_1_of_1",
        ] {
            assert_eq!(Shard::of_slot(other), None, "{other}");
        }
    }

    /// Publications store this text, so a change of it would stop every shard.
    #[test]
    fn the_condition_stays_as_it_was_released() {
        assert_eq!(
            Shard::new(2, 4).unwrap().condition("Body->it's->0"),
            "pg_catalog.int4eq((pg_catalog.hash_array(ARRAY[pg_catalog.jsonb_extract_path_text(\"Body\", 'it''s', '0')]) & 2147483647) % 4, 1)"
        );
    }
}
