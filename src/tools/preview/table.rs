//! `walpost preview --from-table`: the newest rows of the tables as records. Needs no slot.

use std::time::Duration;

use anyhow::Context as _;
use tokio_postgres::Client;
use tracing::warn;

use super::{APPLICATION, line::Lines};
use crate::{
    commands::output::print,
    config::{Config, mappings},
    core::{
        record::row::{Origin, Reread},
        wal::{
            pgoutput::Tuple,
            position::{Lsn, PgTime, Position},
        },
    },
    postgres::{
        client::{conninfo::ConnInfo, quote::table},
        outbox::{reader::Reader, table::Order},
        slot::{facts::Names, query::query_facts, tables::check_tables},
    },
};

/// Of each table, if nothing is asked for.
const ROWS: u64 = 10;

/// Reading them is given up after this.
const READ_WITHIN: Duration = Duration::from_secs(10);

pub async fn from_table(
    config: &Config,
    info: &ConnInfo,
    names: &Names,
    client: &Client,
    limit: Option<u64>,
) -> anyhow::Result<()> {
    let facts = query_facts(client, names, &info.user).await?;
    check_tables(&facts, names)?;
    let limit = u32::try_from(limit.unwrap_or(ROWS)).unwrap_or(u32::MAX);
    let mut lines = Lines::new(config);
    // As `init --include-existing` would publish them.
    let origin = Origin::Table(Reread::Backfill);
    let nowhere = Position {
        commit: Lsn::ZERO,
        ordinal: 0,
    };
    for mapping in &mappings(config)? {
        let reader = Reader::describe(info, mapping, APPLICATION)
            .await?
            .giving_up(true);
        reader.may_read(&info.user).await?;
        let name = table(&mapping.table);
        let column = &reader.order_by().name;
        if reader.order() == Order::None && !column.is_empty() {
            warn!(
                "{name} has no column {column} (order_by), so these are any rows, not the newest"
            );
        } else if reader.order() != Order::Indexed {
            warn!(
                "no B-tree index of {name} begins with its order_by column, so these are any rows, not the newest"
            );
        }
        let rows = reader.some_rows(limit, usize::MAX, READ_WITHIN).await;
        let rows = rows.with_context(|| format!("cannot read the newest rows of {name}"))?;
        // The newest one came first.
        for tuple in rows.iter().rev() {
            let (mut line, tuple) = (Vec::new(), Tuple::from_bytes(tuple));
            let now = PgTime::from(jiff::Timestamp::now());
            lines.load_schemas(reader.shape(), tuple)?;
            lines.row(reader.shape(), tuple, (origin, nowhere), now, &mut line);
            print(std::str::from_utf8(&line)?)?;
        }
    }
    Ok(())
}
