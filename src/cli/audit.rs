//! The flags of `walpost find` and `walpost audit`.

use std::{path::PathBuf, time::Duration};

use bytesize::ByteSize;
use clap::{ArgGroup, Args};
use jiff::Timestamp;

use super::timeout;
use crate::base::{table_name::TableName, time::parse_time};

#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("wanted").args(["event_id", "key"]).required(true))]
pub struct Find {
    /// The event id
    #[arg(value_name = "EVENT_ID", allow_negative_numbers = true)]
    pub event_id: Option<String>,

    /// List the newest events with this record key, such as an order's number
    #[arg(
        long,
        value_name = "KEY",
        allow_negative_numbers = true,
        conflicts_with = "all"
    )]
    pub key: Option<String>,

    /// If the event has no row in the outbox table, search all records of the topics instead of only the newest 500,000
    #[arg(long)]
    pub all: bool,

    /// How long to search
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = timeout)]
    pub timeout: Duration,

    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Args)]
pub struct Audit {
    /// The outbox table, as in the configuration [default: all]
    #[arg(long, value_name = "TABLE", value_parser = TableName::parse)]
    pub table: Option<TableName>,

    /// Compare the topics of this consumer with what it has applied, instead of the outbox tables with their topics. With several topics, NAME:TOPIC selects one
    #[arg(long, value_name = "NAME", conflicts_with_all = ["table", "from_seq", "to_seq", "values"])]
    pub consumer: Option<String>,

    /// Rows of this time or later: an age such as 2h, a day, or "2026-01-02 03:04" (UTC unless it has an offset) [default: 24h, or all rows if the table has no time column]
    #[arg(long, visible_alias = "since", value_name = "TIME", value_parser = parse_time, conflicts_with_all = ["from_seq", "to_seq"])]
    pub from: Option<Timestamp>,

    #[command(flatten)]
    pub bounds: Bounds,

    /// Also compare key, value and headers with the record that the current configuration produces from the row
    #[arg(long)]
    pub values: bool,

    /// How many faults to show for each table
    #[arg(long, value_name = "N", default_value = "10", value_parser = clap::value_parser!(u16).range(..=1000))]
    pub examples: u16,

    /// Write every fault to this file, as one line of JSON each
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,

    /// Memory for the event ids, which need about 100 bytes a row; if they do not fit, the rows are compared in several passes
    #[arg(long, value_name = "SIZE", default_value = "512MiB", value_parser = memory)]
    pub memory: u64,

    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

// The flags of a range that `audit` and `replay` share. Their `--from` differ in the default.
#[derive(Clone, Debug, Args)]
pub struct Bounds {
    /// Rows before this time
    #[arg(long, visible_alias = "until", value_name = "TIME", value_parser = parse_time, conflicts_with_all = ["from_seq", "to_seq"])]
    pub to: Option<Timestamp>,

    /// Rows that have this number or a higher one in the column that order_by names
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub from_seq: Option<i64>,

    /// Rows up to and including this number
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub to_seq: Option<i64>,
}

fn memory(text: &str) -> Result<u64, String> {
    match text.trim().parse::<ByteSize>() {
        Ok(size) if size >= ByteSize::kib(4) => Ok(size.as_u64()),
        _ => Err("write a size of at least 4KiB, such as 64MiB".into()),
    }
}
