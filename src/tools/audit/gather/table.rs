//! Reads the rows in the window of an audited table, in short transactions.

use std::sync::Arc;

use jiff::Timestamp;

use tokio_postgres::Client;

use super::{
    address::{AddressReader, skew_ms},
    dead_letters::TableDeadLetters,
    events::{EventBuilder, orders_by_version},
    pass_rows::PassRows,
    slot::SlotSnapshot,
    topics::Topics,
    window::{self, Window},
};
use crate::{
    base::error::Exit,
    config::Config,
    core::{
        record::{event_time::own_time, mapping::Mapping, row::OutboxRow},
        wal::{pgoutput::Tuple, position::PgTime},
    },
    postgres::{
        client::conninfo::ConnInfo,
        outbox::{
            around::{Chosen, Side},
            audited::{self, RowFacts},
            read::RangeEnd,
            reader::Reader,
            search::LateRows,
            selection::Selection,
            table::Order,
        },
        slot::{facts::Names, health, query::query_facts, tables::check_tables_exist},
    },
    stop,
    tools::audit::judge::{comparison::Comparison, event::RowState, verdict::InSlot},
};

pub const APPLICATION: &str = "walpost:audit";

pub struct AuditedTable {
    pub mapping: Arc<Mapping>,
    pub slot_name: String,
    pub selection: Selection,
    pub window: Window,
    pub rows_in_window: u64,
    /// These rows have NULL in the window's column.
    pub rows_in_no_window: u64,
    /// Clean-up may have removed rows of the window.
    pub may_be_cleaned_up: bool,
}

/// What one pass has seen of all rows, including those that it leaves to other passes.
#[derive(Clone, Copy, Default)]
pub struct RowsRead {
    pub rows: u64,
    pub without_id: u64,
    /// No record of these rows is expected to have an earlier timestamp.
    pub records_from_ms: Option<i64>,
    /// The same for the rows of a window of time that are not backdated.
    pub window_from_ms: Option<i64>,
}

impl AuditedTable {
    /// Checks that the table can be audited, and counts its rows. Later inserts are left out.
    pub async fn open(
        config: &Config,
        info: &ConnInfo,
        client: Arc<Client>,
        mapping: &Arc<Mapping>,
        window: Option<Window>,
    ) -> anyhow::Result<AuditedTable> {
        let names = Names::of(config)?;
        let reader = Reader::describe_on(client, info, mapping).await?;
        let facts = query_facts(reader.client(), &names, &info.user).await?;
        check_tables_exist(&facts, &names)?;
        health::initialised(&facts, &names)?;
        if let Some(fault) = &reader.shape().error {
            return Err(stop!(Exit::Usage, "cannot audit table {}: {fault}", mapping.table).into());
        }
        // An audit changes nothing, so it gives up rather than keep the application waiting.
        let reader = reader.giving_up(true);
        reader.may_read(&info.user).await?;
        let mut selection = Selection::all(reader);
        let window = window::restrict(&mut selection, window, config.outbox.len() > 1).await?;
        let column = window.column(&selection);
        // The window ends at the highest `order_by` of this moment, so that a busy table has an end.
        selection.only_present_or_null().await?;
        // This counts the rows, and narrows later reads to their values of `order_by`. It waits for no writer.
        let found = selection
            .search(column.as_deref().as_slice(), LateRows::LeftOut)
            .await?;
        let may_be_cleaned_up = may_be_cleaned_up(&selection).await?;
        Ok(AuditedTable {
            mapping: mapping.clone(),
            slot_name: names.slot,
            selection,
            window,
            rows_in_window: found.rows,
            rows_in_no_window: found.nulls,
            may_be_cleaned_up,
        })
    }

    pub fn can_check_order(&self) -> bool {
        self.mapping.includes_position() || orders_by_version(&self.mapping)
    }

    /// Finds out which rows without a record were deleted during the audit. Clean-up may have overtaken the read, and
    /// removed the tombstone that explains such a row. It has then removed that older row too.
    pub async fn mark_deleted_rows(
        &self,
        topics: &Topics,
        comparison: &mut Comparison,
    ) -> anyhow::Result<()> {
        let reader = self.selection.reader();
        // Without an index, all rows came from one snapshot.
        if reader.order() != Order::Indexed {
            return Ok(());
        }
        let mut unseen = comparison.presume_deleted(topics.facts());
        let columns = audited::columns(reader, false);
        let mut addresses = AddressReader::default();
        let mut walk = self.selection.walk();
        while unseen > 0 && !walk.is_done() {
            let on_row = |tuple: Vec<u8>| {
                let row = OutboxRow::new(reader.shape(), Tuple::from_bytes(&tuple))?;
                if let Some(identity) = topics.identify(&addresses.read(&row)) {
                    unseen -= usize::from(comparison.set_present(identity));
                }
                Ok(())
            };
            walk.copy(&columns, "", on_row).await?;
        }
        Ok(())
    }

    /// Reads the window once. It adds each row's topic to `topics`, and the rows that it wants to `pass`.
    pub async fn read_rows(
        &self,
        slot: &SlotSnapshot<'_>,
        dead_letters: &TableDeadLetters,
        compares_values: bool,
        topics: &mut Topics,
        pass: &mut PassRows,
        mut on_progress: impl FnMut(u64),
    ) -> anyhow::Result<RowsRead> {
        let reader = self.selection.reader();
        let mut addresses = AddressReader::default();
        let mut events = EventBuilder::new(&self.mapping, topics.partitioner(), compares_values);
        let passed = slot.health().of_passed_rows();
        let is_backfilling = slot.is_backfilling(&self.mapping.table);
        // A window of numbers begins at the earliest time of its rows, or at none if a row lacks one:
        // `None` is the lowest `Option`. A window of time is extended to its backdated rows.
        let is_by_number = matches!(self.window, Window::Numbers { .. });
        let mut start_ms = if is_by_number {
            Some(i64::MAX)
        } else {
            self.window.start_ms()
        };
        let now = PgTime::from(Timestamp::now());
        let columns = audited::columns_and_facts(reader, &self.slot_name, compares_values).await?;
        let mut walk = self.selection.walk();
        let mut read = RowsRead::default();
        while !walk.is_done() {
            let before_range = read;
            let on_row = |tuple: Vec<u8>| {
                read.rows += 1;
                let row = OutboxRow::new(reader.shape(), Tuple::from_bytes(&tuple))?;
                let time = own_time(&row, now);
                if is_by_number || time.is_some() {
                    start_ms = start_ms.min(time);
                }
                let address = addresses.read(&row);
                let identity = address.identity(topics.add(address.topic)?);
                read.without_id += u64::from(identity.is_none());
                if let Some(identity) = identity.filter(|it| pass.wants(*it)) {
                    let facts = RowFacts::of(reader, &tuple)?;
                    let state = if dead_letters.has(&row) {
                        RowState::DeadLetter
                    } else if is_backfilling {
                        RowState::Slot(InSlot::Waiting)
                    } else if slot.has_passed(facts.xid) {
                        RowState::Slot(passed)
                    } else {
                        RowState::SlotNotRead
                    };
                    pass.add(events.build(&row, &address, identity, facts, state));
                }
                Ok(())
            };
            // A range that gave way to another session's lock comes again.
            if walk.copy(&columns, "", on_row).await? == Some(RangeEnd::GaveWay) {
                read = before_range;
                pass.roll_back();
            }
            pass.commit();
            on_progress(read.rows);
        }
        let with_skew = |start: i64| start - skew_ms(reader.shape());
        read.records_from_ms = start_ms.map(with_skew);
        read.window_from_ms = self.window.start_ms().map(with_skew);
        Ok(read)
    }
}

/// Clean-up removes the oldest rows, so a row before the window shows that it has not come so far.
async fn may_be_cleaned_up(window: &Selection) -> anyhow::Result<bool> {
    let reader = window.reader();
    if !audited::was_cleaned(reader).await.unwrap_or(false) {
        return Ok(false);
    }
    let rows_of_window = Chosen::asked(window);
    let has_rows_before = rows_of_window.has_others(reader, Side::Before).await?;
    Ok(!has_rows_before)
}
