//! With `auto_recover`: whether a recovery without an operator would find all rows.

use anyhow::Context as _;

use super::{APPLICATION, within};
use crate::{
    base::finding::Findings,
    config::{Config, mappings},
    postgres::{
        client::{conninfo::ConnInfo, quote::table},
        outbox::{
            event_ids::{self, Uniqueness},
            order_by,
            reader::Reader,
            unpublished::missing_numbers,
        },
        slot::facts::SlotFacts,
    },
};

const ID: &str = "slot.auto_recover";

/// What can go wrong if nobody looks at a recovery.
enum Risk {
    DeletedRows,
    ReusedIds,
}

/// `with_deletes`: the places in the configuration of the tables from which the application deletes rows.
pub async fn check(
    info: &ConnInfo,
    config: &Config,
    facts: &SlotFacts,
    with_deletes: &[usize],
    findings: &mut Findings,
) {
    if !config.postgres.auto_recover {
        return;
    }
    let opened =
        async { anyhow::Ok((Reader::connect(info, APPLICATION).await?, mappings(config)?)) };
    let (client, mappings) = match within(opened).await {
        Ok(opened) => opened,
        Err(error) => return findings.unread(ID, "server", "what `auto_recover` needs", &error),
    };
    for (index, mapping) in mappings.iter().enumerate() {
        // Another finding names a table that is missing.
        if facts.tables[index].table.is_none() {
            continue;
        }
        let name = table(&mapping.table);
        let examined = async {
            let reader = Reader::describe_on(client.clone(), info, mapping).await?;
            reader.check(&info.user).await?;
            order_by::check(&reader, true).await?;
            // A job that deletes old rows leaves the newest one.
            if with_deletes.contains(&index) && missing_numbers::lacks_newest_row(&reader).await? {
                return anyhow::Ok(Some(Risk::DeletedRows));
            }
            let ids = event_ids::uniqueness(&reader, false).await?;
            let may_lose_commits = facts.server.synchronous_standby_names.is_empty();
            let may_reuse_ids = may_lose_commits && matches!(ids, Some(Uniqueness::InSequence(_)));
            Ok(may_reuse_ids.then_some(Risk::ReusedIds))
        };
        match within(examined).await.context("`auto_recover` would fail") {
            Ok(None) => findings.pass(
                ID,
                &name,
                format!("table {name}: `auto_recover` can publish its rows again"),
            ),
            Ok(Some(Risk::ReusedIds)) => {
                let message = format!(
                    "table {name}: a sequence fills its event ids. After a failover that loses transactions, new events get ids that \
                     were published, and consumers drop them as duplicates"
                );
                let fix =
                    "use uuids as event ids, or a synchronous standby: see `walpost docs failover`";
                findings.warn("table.event_id", &name, message, fix);
            }
            Ok(Some(Risk::DeletedRows)) => {
                let message = format!(
                    "table {name}: the application deletes its newest rows, so `auto_recover` would go on without their events"
                );
                let fix = "keep the rows, and let clean-up remove the published ones (`walpost docs produce`), or remove `auto_recover`";
                findings.fail(ID, &name, message, fix);
            }
            Err(error) => findings.error(ID, &name, &error),
        }
    }
}
