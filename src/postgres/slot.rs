//! The slot, its publication, and what schema `walpost` records about them. Imports neither
//! `outbox` nor `admin`.

pub mod backfill;
pub mod bookkeeping;
pub mod catch_up;
pub mod condition;
pub mod facts;
pub mod group;
pub mod halt;
pub mod hand_over;
pub mod health;
pub mod horizon;
pub mod idempotency;
pub mod letter_status;
pub mod lock;
pub mod monitor;
pub mod outboxes;
pub mod position;
pub mod publication;
pub mod publisher_lock;
pub mod query;
pub mod schema_version;
pub mod shards;
pub mod tables;
pub mod timeline;
