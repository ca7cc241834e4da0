//! `walpost preview --from-table`: the newest rows of the tables as records. It needs no slot.

use std::time::Duration;

use anyhow::Context as _;
use tracing::warn;

use super::{APPLICATION, Preview, line::LineFormatter};
use crate::{
    config::mappings,
    core::{
        record::row::{Origin, Reread},
        wal::{
            pgoutput::Tuple,
            position::{Lsn, PgTime, Position},
        },
    },
    postgres::{
        client::{quote::table, sql},
        outbox::{reader::Reader, table::Order},
        slot::{query::query_facts, tables::check_tables},
    },
    tools::slot::Say,
};

/// The number of rows of each table, unless `--limit` is given.
const DEFAULT_ROWS: u64 = 10;

/// The time limit for reading one table.
const READ_WITHIN: Duration = Duration::from_secs(10);

pub async fn read_newest_rows(preview: &Preview<'_>, print: Say) -> anyhow::Result<()> {
    let Preview {
        config,
        names,
        info,
        limit,
    } = preview;
    let client = sql::connect(info, APPLICATION).await?;
    let facts = query_facts(&client, names, &info.user).await?;
    check_tables(&facts, names)?;
    let limit = u32::try_from(limit.unwrap_or(DEFAULT_ROWS)).unwrap_or(u32::MAX);
    let mut formatter = LineFormatter::new(config);
    // The records are those that `init --include-existing` would publish.
    let origin = Origin::Table(Reread::Backfill);
    let no_position = Position {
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
        // The query returns the newest row first.
        for tuple in rows.iter().rev() {
            let tuple = Tuple::from_bytes(tuple);
            let now = PgTime::from(jiff::Timestamp::now());
            formatter.load_schemas(reader.shape(), tuple)?;
            let mut line = Vec::new();
            formatter.append(reader.shape(), tuple, origin, no_position, now, &mut line);
            print(std::str::from_utf8(&line)?)?;
        }
    }
    Ok(())
}
