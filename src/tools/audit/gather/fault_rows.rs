//! Reads the table again for the ids and keys of the faults, because a pass keeps only their digests.

use super::{
    address::{AddressReader, printable},
    replay_scope::ReplayScope,
    table::AuditedTable,
    topics::Topics,
};
use crate::{
    core::{record::row::OutboxRow, wal::pgoutput::Tuple},
    postgres::outbox::audited,
    tools::audit::judge::findings::Finding,
};

/// Faults are passed on between transactions. If one finds more than this, the table is read once more.
const MOST_BUFFERED: usize = 200_000;

pub struct FaultRow {
    pub id_in_record: Option<String>,
    pub id_in_table: String,
    pub key: Option<String>,
    pub scope: ReplayScope,
}

/// Calls `on_fault` once for each of the `findings`, which are sorted by event. Its row is `None` if it was removed.
pub async fn read_fault_rows(
    table: &AuditedTable,
    topics: &Topics,
    findings: &[Finding],
    mut on_progress: impl FnMut(u64),
    mut on_fault: impl FnMut(&Finding, Option<FaultRow>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let reader = table.selection.reader();
    let columns = audited::columns_and_facts(reader, &table.slot_name, false).await?;
    let mut addresses = AddressReader::default();
    let mut has_row = vec![false; findings.len()];
    let mut rows_read = 0;
    let mut walk = table.selection.walk();
    while !walk.is_done() && has_row.contains(&false) {
        let mut buffered = Vec::new();
        let on_row = |tuple: Vec<u8>| {
            rows_read += 1;
            let row = OutboxRow::new(reader.shape(), Tuple::from_bytes(&tuple))?;
            let address = addresses.read(&row);
            let Some(event) = topics.identify(&address) else {
                return Ok(());
            };
            let first = findings.partition_point(|finding| finding.event < event);
            for index in (first..findings.len()).take_while(|it| findings[*it].event == event) {
                if !has_row[index] && buffered.len() < MOST_BUFFERED {
                    has_row[index] = true;
                    let id = row.event_id().unwrap_or_default();
                    let row = FaultRow {
                        id_in_record: address.id.map(printable),
                        id_in_table: String::from_utf8_lossy(id).into_owned(),
                        key: address.key.map(printable),
                        scope: ReplayScope::of(&row, &address),
                    };
                    buffered.push((&findings[index], row));
                }
            }
            Ok(())
        };
        walk.copy(&columns, "", on_row).await?;
        if buffered.len() == MOST_BUFFERED {
            walk = table.selection.walk();
        }
        for (finding, row) in buffered {
            on_fault(finding, Some(row))?;
        }
        on_progress(table.rows_in_window.min(rows_read));
    }
    let mut removed = findings.iter().zip(has_row).filter(|(_, has_row)| !has_row);
    removed.try_for_each(|(finding, _)| on_fault(finding, None))
}
