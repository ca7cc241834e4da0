//! What a failover costs if it loses the slot: new events wait for a read of the whole table, unless that has a floor.

use bytesize::ByteSize;
use indicatif::HumanCount;

use super::{APPLICATION, within};
use crate::{
    base::finding::Findings,
    config::{Config, mappings},
    observe::wal::duration,
    postgres::{
        client::{conninfo::ConnInfo, quote::ident},
        outbox::{
            cleanup::Size,
            reader::Reader,
            table::Order,
            unpublished::floor::{self, Obstacle},
        },
        slot::facts::SlotFacts,
    },
};

const ID: &str = "table.failover_cost";

/// The search reads about this many rows a second if they are in memory.
const ROWS_A_SECOND: f64 = 500_000.0;

/// A smaller table is read within seconds.
const MANY_ROWS: u64 = 1_000_000;

pub async fn check(info: &ConnInfo, config: &Config, facts: &SlotFacts, findings: &mut Findings) {
    let expects_failover = config.postgres.auto_recover || info.hosts.len() > 1;
    if !expects_failover || config.postgres.failover_slot {
        return;
    }
    let opened =
        async { anyhow::Ok((Reader::connect(info, APPLICATION).await?, mappings(config)?)) };
    let (client, mappings) = match within(opened).await {
        Ok(opened) => opened,
        Err(error) => return findings.unread(ID, "server", "what a failover costs", &error),
    };
    // Other findings name a table that is missing, or that has no `order_by`.
    let tables = mappings.iter().zip(&facts.tables);
    for (mapping, _) in tables.filter(|(_, found)| found.table.is_some()) {
        let examined = async {
            let reader = Reader::describe_on(client.clone(), info, mapping).await?;
            let size = Size::estimate(&reader).await?;
            if size.rows < MANY_ROWS || reader.order() == Order::None {
                return anyhow::Ok(());
            }
            let obstacle = floor::sequence(&reader).await?.err();
            judge(&reader, &size, obstacle, (config, &info.user), findings);
            Ok(())
        };
        if let Err(error) = within(examined).await {
            let name = mapping.table.to_string();
            findings.unread(ID, &name, "what a failover costs", &error);
        }
    }
}

fn judge(
    reader: &Reader,
    size: &Size,
    obstacle: Option<Obstacle>,
    (config, role): (&Config, &str),
    findings: &mut Findings,
) {
    let (table, column) = (reader.table().quoted(), reader.order_by().quoted());
    let repair = match obstacle {
        None => None,
        Some(Obstacle::NoIndex) => Some(format!(
            "run `CREATE INDEX CONCURRENTLY ON {table} ({column})`"
        )),
        Some(Obstacle::NoSequence) => {
            Some("set `order_by` to an identity or serial column with an index".to_owned())
        }
        Some(Obstacle::Uneven(name)) => Some(format!(
            "let sequence {name} count by one without a cache, if the application allows that"
        )),
        Some(Obstacle::Unused(name)) => Some(format!(
            "let sequence {name} fill column {column}, if the application allows that"
        )),
        Some(Obstacle::Denied(name)) => {
            Some(format!("run `GRANT SELECT ON {name} TO {}`", ident(role)))
        }
    };
    let setting = (!config.postgres.auto_recover).then(|| "set `auto_recover = true`".to_owned());
    let steps = Vec::from_iter(repair.into_iter().chain(setting));
    if steps.is_empty() {
        let message =
            format!("table {table}: after a failover, new events wait only for its recent rows");
        return findings.pass(ID, &table, message);
    }
    let message = format!(
        "table {table}: after a failover that loses the slot, new events wait until all of its about {} rows ({}) are read. That takes \
         about {}, and longer from disk",
        HumanCount(size.rows),
        ByteSize(size.bytes),
        duration(size.rows as f64 / ROWS_A_SECOND)
    );
    let fix = format!(
        "{}. A failover slot (PostgreSQL 17 and later) avoids the read too: see `walpost docs failover`",
        steps.join(", and ")
    );
    findings.warn(ID, &table, message, &fix);
}
