//! `walpost import-debezium`: prints the configuration on stdout, and the findings on stderr.

use std::io::Write as _;

use super::output::{self, Out};
use crate::{
    base::{error::Exit, finding::Level},
    cli,
    debezium::import,
};

pub fn import_debezium(options: &cli::ImportDebezium) -> anyhow::Result<Exit> {
    let import = import(&options.file, options.worker.as_deref())?;
    if options.json {
        Out::new(true).object(&import)?;
    } else {
        output::print(import.config.trim_end())?;
        // The exit code tells the result even if nobody reads this.
        let _ = write!(anstream::stderr(), "{}", import.report());
    }
    Ok(match import.count(Level::Fail) {
        0 => Exit::Done,
        _ => Exit::Findings,
    })
}
