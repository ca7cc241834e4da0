//! `walpost replay`: which rows, and how fast.

use std::num::NonZeroU32;

use clap::{ArgGroup, Args, ValueEnum};
use jiff::Timestamp;

use super::audit::Bounds;
use crate::{
    base::{table_name::TableName, time::parse_time},
    config,
    postgres::slot::doubts::Answer,
};

/// What becomes of the rows that may never have been events.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum DoubtfulRows {
    Send,
    Skip,
}

impl From<DoubtfulRows> for Answer {
    fn from(flag: DoubtfulRows) -> Answer {
        match flag {
            DoubtfulRows::Send => Answer::Send,
            DoubtfulRows::Skip => Answer::Skip,
        }
    }
}

#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("range").args(["key", "topic", "condition", "from", "to", "from_seq", "to_seq"]).required(true).multiple(true))]
pub struct Replay {
    /// The outbox table, as in the configuration [default: the only one]
    #[arg(long, value_name = "TABLE", value_parser = TableName::parse)]
    pub table: Option<TableName>,

    /// Only the rows with this record key; without a range of times or numbers, all rows of the key are published
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
    pub key: Option<String>,

    /// Only the rows that go to this topic; use it with --key if topics share keys, as order 42 and payment 42 do
    #[arg(long, value_name = "NAME")]
    pub topic: Option<String>,

    /// Only the rows that meet this SQL condition on the table's columns, such as "aggregate_id IN ('4711', '4712')"; other tables need their schema
    #[arg(long = "where", value_name = "SQL", value_parser = condition)]
    pub condition: Option<String>,

    /// Rows of this time or later, by the column mapped as occurred_at: "2026-01-02 03:04" (UTC unless it has an offset), a day, or an age such as 2h
    #[arg(long, visible_alias = "since", value_name = "TIME", value_parser = parse_time, conflicts_with_all = ["from_seq", "to_seq"])]
    pub from: Option<Timestamp>,

    #[command(flatten)]
    pub bounds: Bounds,

    /// Maximum rows per second [default: no limit]
    #[arg(long, value_name = "N/s", value_parser = rate)]
    pub rate: Option<NonZeroU32>,

    /// Send or skip the rows from before the slot that are not unsent, and so may have been cancelled [default: ask]
    #[arg(long, value_name = "ANSWER", ignore_case = true)]
    pub doubtful_rows: Option<DoubtfulRows>,

    /// Publish the rows even if an old record becomes the last of its key in a compacted topic
    #[arg(long)]
    pub force: bool,

    /// Count the rows that would be published, and publish nothing
    #[arg(long)]
    pub dry_run: bool,

    /// Print one JSON object at the end
    #[arg(long)]
    pub json: bool,

    /// Always refused, with the command that was meant.
    #[arg(value_name = "ID", hide = true, value_parser = dead_letter)]
    dead_letter: Option<String>,
}

fn dead_letter(_: &str) -> Result<String, &'static str> {
    Err(
        "`walpost replay` selects rows by --from, --from-seq, --key or --where. To retry a dead letter, run `walpost dead-letters replay ID`",
    )
}

fn condition(text: &str) -> Result<String, String> {
    let fix = "write one SQL condition, such as \"aggregate_id = '4711'\"";
    match config::condition::normalised(text) {
        Ok(line) if line.is_empty() => Err(format!("it is empty: {fix}")),
        Ok(line) => Ok(line),
        Err(why) => Err(format!("it {why}: {fix}")),
    }
}

fn rate(text: &str) -> Result<NonZeroU32, String> {
    let number = text.strip_suffix("/s").unwrap_or(text);
    number
        .parse()
        .map_err(|_| format!("`{text}` is not a rate: write rows per second, such as 200/s"))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    fn parse(line: &str) -> Option<Box<Replay>> {
        let words = ["walpost", "replay"].into_iter();
        let words = words.chain(line.split_whitespace());
        match Cli::try_parse_from(words).ok()?.command {
            Command::Replay(replay) => Some(replay),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn rows_are_named_by_time_or_by_number() {
        let replay =
            parse("--table outbox --from-seq 5 --to-seq 9 --rate 200/s --dry-run").unwrap();
        assert_eq!(
            (
                replay.table.as_ref().unwrap().to_string().as_str(),
                replay.bounds.from_seq,
                replay.bounds.to_seq
            ),
            ("public.outbox", Some(5), Some(9))
        );
        assert_eq!(replay.rate.map(NonZeroU32::get), Some(200));
        for good in [
            "--table s.t --from 2h",
            "--since 2h --until 1h",
            "--key -7",
            "--topic t",
            "--where a=1 --key k --from-seq 5",
            "--key k --from 2h",
            "--table s.t --to 2026-01-02 --json",
            "--table s.t --from-seq -5",
            "--table s.t --to-seq 5 --rate 1",
        ] {
            assert!(parse(good).is_some(), "{good}");
        }
        for bad in [
            "",
            "--table s.t",
            "4 --from-seq 5",
            "--where a)OR(b",
            "--where=--comment",
            "--table s.t --from 2h --to-seq 5",
            "--table s.t --from-seq 5 --to 2h",
            "--table s.t --from-seq x",
            "--table s.t --from soon",
            "--table s.t.u --from-seq 1",
            "--table s.t --from-seq 1 --rate 0/s",
            "--table s.t --from-seq 1 --rate 5/m",
        ] {
            assert!(parse(bad).is_none(), "{bad}");
        }
    }
}
