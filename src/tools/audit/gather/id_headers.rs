//! Reads from a record's headers which event it is, and whether walpost has sent it.
//!
//! A former producer, such as a polling relay, may have sent the event id under another name. Key `additional`
//! then maps the id to that header too.

use super::address::unquoted;
use crate::{
    core::record::mapping::{Mapping, Role, WAL_POSITION, WALPOST_REPLAY},
    kafka::reader::Record,
};

/// The headers in which the records of one table have their event id.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct IdHeaders {
    own: &'static str,
    additional: Vec<String>,
    includes_position: bool,
}

pub struct Provenance<'r> {
    pub id: Option<&'r [u8]>,
    pub position: Option<&'r [u8]>,
    pub is_replay: bool,
    /// The record lacks a header that all of walpost's have.
    pub is_of_other_producer: bool,
}

impl IdHeaders {
    pub fn of(mapping: &Mapping) -> IdHeaders {
        let mut headers = mapping.headers().iter();
        let own = headers.find(|(role, _)| *role == Role::EventId);
        IdHeaders {
            own: own.map_or(Role::EventId.name(), |(_, name)| name),
            additional: mapping.additional_id_headers().map(str::to_owned).collect(),
            includes_position: mapping.includes_position(),
        }
    }

    /// An additional header counts only without walpost's own. Otherwise it may name another event, such as a cause.
    pub fn read<'r>(&self, record: &'r Record<'_>) -> Provenance<'r> {
        let mut own_id = None;
        let mut position = None;
        let mut is_replay = false;
        for (name, value) in record.headers() {
            if name == self.own.as_bytes() {
                own_id = own_id.or(value);
            } else if name == WAL_POSITION.as_bytes() {
                position = value;
            } else if name == WALPOST_REPLAY.as_bytes() {
                is_replay = true;
            }
        }
        let additional_id = || self.additional.iter().find_map(|name| record.header(name));
        let lacks_position = self.includes_position && position.is_none() && !is_replay;
        Provenance {
            id: own_id.or_else(additional_id).map(unquoted),
            position,
            is_replay,
            is_of_other_producer: own_id.is_none() || lacks_position,
        }
    }
}
