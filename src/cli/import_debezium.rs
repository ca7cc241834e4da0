//! `walpost import-debezium`: which files.

use std::path::PathBuf;

use clap::Args;

#[derive(Clone, Debug, Args)]
pub struct ImportDebezium {
    /// The connector's configuration: JSON, or the properties of Kafka Connect or Debezium Server; - is standard input
    #[arg(value_name = "FILE")]
    pub file: PathBuf,

    /// The configuration of Kafka Connect's worker, for its brokers, login and converters
    #[arg(long, value_name = "FILE")]
    pub worker: Option<PathBuf>,

    /// Print one JSON object with the configuration and the findings
    #[arg(long)]
    pub json: bool,
}
