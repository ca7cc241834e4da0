//! The promises, kept on a real PostgreSQL and a real Kafka by the real binary.
//!
//! The servers are those of `scripts/services up`; `harness` tells how they are found. A test whose
//! name ends in `_on_every_version` looks at what differs between PostgreSQL's major versions, and
//! runs on all of them.

mod harness;

mod alerts;
mod brokers;
mod certificates;
mod check;
mod cleanup;
mod cli;
mod connection;
mod consume;
mod credentials;
mod dead_letters;
mod dead_letters_verbs;
mod faults;
mod formats;
mod from_slot;
mod generated;
mod giant;
mod halted;
mod horizons;
mod hostage;
mod init;
mod kills;
mod kubernetes;
mod limits;
mod manual;
mod mapping;
mod messages;
mod moved;
mod nodes;
mod owner;
mod parity;
mod poison;
mod preview;
mod random_rows;
mod recover;
mod relay;
mod replay;
mod restart;
mod rights;
mod schema;
mod shadow;
mod slot;
mod slot_life;
mod some_rows;
mod standby;
mod status;
mod stream;
mod stuck;
mod surroundings;
mod take_over;
mod topics;
mod torture;
mod types;
mod upgrade;
mod values;
mod wal;
