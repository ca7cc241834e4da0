//! With `auto_recover`: whether a recovery without an operator would find all rows.

use anyhow::Context as _;

use super::{APPLICATION, within};
use crate::{
    base::finding::Findings,
    config::{Config, mappings},
    postgres::{
        client::{conninfo::ConnInfo, quote::table},
        outbox::{order_by, reader::Reader, unpublished::missing_numbers},
        slot::facts::SlotFacts,
    },
};

const ID: &str = "slot.auto_recover";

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
        let deletes_new_rows = async {
            let reader = Reader::describe_on(client.clone(), info, mapping).await?;
            reader.check(&info.user).await?;
            order_by::check(&reader, true).await?;
            // A job that deletes old rows leaves the newest one.
            anyhow::Ok(
                with_deletes.contains(&index) && missing_numbers::lacks_newest_row(&reader).await?,
            )
        };
        match within(deletes_new_rows)
            .await
            .context("`auto_recover` could not recover")
        {
            Ok(false) => findings.pass(
                ID,
                &name,
                format!("table {name}: `auto_recover` can publish its rows again"),
            ),
            Ok(true) => {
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
