//! The flags of `walpost shadow`.

use std::{path::PathBuf, time::Duration};

use clap::Args;

use super::{slot_name, timeout};
use crate::debezium::Ignored;

#[derive(Clone, Debug, Args)]
pub struct Shadow {
    /// The connector's slot, of which a temporary copy is read [default: postgres.slot]
    #[arg(long, value_name = "NAME", value_parser = slot_name)]
    pub slot: Option<String>,

    /// How long to read new events
    #[arg(long = "for", value_name = "DURATION", default_value = "10m", value_parser = timeout)]
    pub within: Duration,

    /// End after this many events
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,

    /// How long to wait for an event's record; then it counts as missing
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = timeout)]
    pub settle: Duration,

    /// Differences to accept, separated by commas: timestamp, header:NAME, value-bytes (values that are equal as JSON but differ in their bytes)
    #[arg(long, value_name = "WHAT", value_delimiter = ',', value_parser = ignored)]
    pub ignore: Vec<Ignored>,

    /// How many differences to show
    #[arg(long, value_name = "N", default_value = "10", value_parser = clap::value_parser!(u16).range(..=1000))]
    pub examples: u16,

    /// Write every difference to this file, as one line of JSON each
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,

    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

fn ignored(text: &str) -> Result<Ignored, String> {
    let (kind, name) = text.trim().split_once(':').unwrap_or((text.trim(), ""));
    match (kind.to_ascii_lowercase().as_str(), name.is_empty()) {
        ("timestamp", true) => Ok(Ignored::Timestamp),
        ("value-bytes", true) => Ok(Ignored::ValueBytes),
        ("header", false) => Ok(Ignored::Header(name.to_owned())),
        _ => Err("write timestamp, header:NAME or value-bytes".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_headers_name_keeps_its_case_and_its_colons() {
        assert_eq!(ignored(" Header:a:B"), Ok(Ignored::Header("a:B".into())));
        assert_eq!(ignored("value-bytes"), Ok(Ignored::ValueBytes));
        for text in ["header", "header:", "key", "timestamp:x", ""] {
            assert!(ignored(text).is_err(), "{text}");
        }
    }
}
