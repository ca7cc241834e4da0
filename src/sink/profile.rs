//! What commands need to know about a sink without connecting to it.

use super::{SinkIo, with_sink};
use crate::{base::finding::Findings, config::Config, core::sink::Fault};

pub struct Profile {
    /// The ids of the findings that the broker's administrator repairs. `check` groups them.
    pub administrator_findings: &'static [&'static str],
    /// Warns of settings that are allowed, but unwise or unsafe.
    pub check_settings: fn(&Config, &mut Findings),
    /// Returns the size in bytes of the largest record that the client accepts.
    pub size_limit: fn(&Config) -> usize,
    /// Returns the fault of a record that is larger than that.
    pub too_large: fn(size: usize, limit: usize) -> Fault,
}

impl Profile {
    /// Returns the profile of the configured sink.
    pub fn of(config: &Config) -> &'static Profile {
        with_sink!(config, Io => Io::PROFILE)
    }
}
