//! The slot, its publication, and what schema `walpost` records about them. Imports neither
//! `outbox` nor `admin`.

pub mod auto_recovery;
pub mod backfill;
pub(crate) mod bookkeeping;
pub(crate) mod catch_up;
pub(crate) mod changes;
pub(crate) mod condition;
pub mod diagnosis;
pub mod doubts;
mod entries;
pub mod facts;
pub mod fingerprint;
pub(crate) mod generated;
pub(crate) mod group;
pub(crate) mod halt;
pub(crate) mod hand_over;
pub mod health;
pub mod horizon;
pub mod monitor;
pub mod origin;
pub(crate) mod outboxes;
pub mod position;
pub mod publication;
pub(crate) mod publisher_lock;
pub(crate) mod query;
pub(crate) mod renames;
pub mod search;
pub(crate) mod sequence;
pub mod shards;
pub(crate) mod spill;
pub(crate) mod stale;
pub mod state;
pub mod store;
pub(crate) mod tables;
pub(crate) mod timeline;
