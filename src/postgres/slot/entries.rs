//! Stores the entries of settled rows in `walpost.to_mark`, from which they are marked as sent.

use std::sync::Arc;

use futures_util::future::join_all;
use tokio_postgres::{Client, Error, error::DbError};
use tracing::warn;

use crate::{
    core::{
        ledger::{EntryBatch, row_count},
        record::mapping::Role,
    },
    postgres::client::{error::without_data, script::script},
};

/// Fails only if a later attempt can succeed. Entries that the server refuses are dropped, because marking must not stop publishing.
pub async fn store(client: &Client, batches: &[Arc<EntryBatch>]) -> Result<(), Error> {
    let inserts = batches.iter().map(|batch| insert(client, batch));
    let (mut dropped, mut cause) = (0, None);
    for (batch, inserted) in batches.iter().zip(join_all(inserts).await) {
        let Err(error) = inserted else { continue };
        let Some(refusal) = error.as_db_error().filter(|it| !is_transient(it)) else {
            return Err(error);
        };
        dropped += batch.entries() as usize;
        cause.get_or_insert_with(|| without_data(refusal));
    }
    if let Some(cause) = cause {
        let rows = row_count(dropped);
        warn!(
            "cannot write walpost.to_mark, so {rows} will stay unsent although published: {cause}"
        );
    }
    Ok(())
}

async fn insert(client: &Client, batch: &EntryBatch) -> Result<(), Error> {
    let mapping = batch.mapping();
    let [order_values, event_ids] = batch.arrays();
    let script = script!(
        "marking/store_entries",
        outbox = mapping.table.to_string(),
        order_column = mapping.order_by,
        id_column = mapping.column(Role::EventId).unwrap_or_default(),
        entries = batch.entries(),
        order_values = order_values,
        event_ids = event_ids,
    );
    script.run(client).await.map(drop)
}

/// These classes mean that the session ends, or that the server is no primary.
fn is_transient(error: &DbError) -> bool {
    ["08", "25", "40", "57"].contains(&&error.code().code()[..2])
}
