//! The readers for one event, or for the newest ones of a key. [`sources`] calls them, and keeps their results in [`facts`].

mod broker;
pub mod consumers;
pub mod facts;
pub mod key;
mod neighbours;
mod own_topics;
pub mod reused_id;
pub mod row;
mod search;
pub mod shards;
pub mod slot;
pub mod sources;
pub mod spelling;

use std::{sync::Arc, time::Duration};

use tokio_postgres::Client;

use crate::{
    core::record::mapping::Mapping,
    postgres::{
        client::{conninfo::ConnInfo, settings, sql},
        outbox::reader::Reader,
    },
};

const APPLICATION: &str = "walpost:find";

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub within: Duration,
    /// Without this, only the newest records are searched for an event that has no row.
    pub searches_all_records: bool,
}

impl Limits {
    pub const DEFAULT: Limits = Limits {
        within: Duration::from_secs(20),
        searches_all_records: false,
    };
}

/// Opens a connection whose statements end after `limit`, even if the search was dropped.
pub async fn connect(info: &ConnInfo, limit: Duration) -> anyhow::Result<Client> {
    let settings = settings::find_options(limit);
    Ok(sql::connect_and_hear(info, APPLICATION, &settings, |_| {}).await?)
}

async fn open_table(
    info: &ConnInfo,
    mapping: &Arc<Mapping>,
    limit: Duration,
) -> anyhow::Result<Reader> {
    open_table_on(connect(info, limit).await?.into(), info, mapping).await
}

/// Opens a reader that gives up rather than keep the application waiting.
async fn open_table_on(
    client: Arc<Client>,
    info: &ConnInfo,
    mapping: &Arc<Mapping>,
) -> anyhow::Result<Reader> {
    let reader = Reader::describe_on(client, info, mapping).await?;
    let reader = reader.giving_up(true);
    reader.may_read(&info.user).await?;
    Ok(reader)
}
