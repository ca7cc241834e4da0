//! Finds out whether the slot has all rows that the backfill would publish. It reads a hash of each row's values first, and then
//! strikes out each row that the slot delivers.

use std::collections::HashMap;

use super::OpenTable;
use crate::{
    base::{error::Stop, table_name::TableName},
    postgres::{
        client::predicate::Predicate,
        outbox::{
            presence::{RowLookup, RowSet},
            unpublished::wanted::{unless_marked, written_since},
        },
        slot::backfill::BackfillStart,
    },
    tools::{
        recover::{
            decide::{Case, Choice},
            gather::first_rows::RequestedTable,
        },
        slot_copy::Row,
    },
};

/// The hashes of this many rows take about 35 MiB.
const MOST_ROWS: u64 = 1_000_000;

/// The requested rows of each table that the slot has not delivered yet.
pub struct UnseenRows(HashMap<TableName, TableRows>);

struct TableRows {
    rows: RowSet,
    /// Computes the hash of an event.
    lookup: RowLookup,
    /// The columns that a record is made of.
    columns: Vec<String>,
}

impl UnseenRows {
    /// Reads the rows that meet each table's condition. The three lists have the same order.
    pub async fn read(
        opened: Vec<OpenTable>,
        requested: &[RequestedTable<'_>],
        conditions: &[Predicate],
    ) -> anyhow::Result<Self> {
        let mut tables = HashMap::new();
        let mut room = MOST_ROWS;
        for (index, OpenTable { reader, lookup }) in opened.into_iter().enumerate() {
            let (condition, first) = (&conditions[index], requested[index].first_value());
            let rows = lookup.read_all(&reader, condition, first, room).await?;
            room -= rows.rows();
            let columns = Vec::from_iter(reader.shape().columns.iter().map(ToString::to_string));
            tables.insert(
                reader.table().name.clone(),
                TableRows {
                    rows,
                    lookup,
                    columns,
                },
            );
        }
        Ok(UnseenRows(tables))
    }

    /// Removes an event's row, unless a column list of the publication has left out a part of it.
    pub fn strike_out(&mut self, event: &Row<'_>) {
        let index_of = |column: &str| event.column_index(column);
        if let Some(table) = self.0.get_mut(&event.shape.mapping.table)
            && table
                .columns
                .iter()
                .all(|column| index_of(column).is_some())
            && let Some(hash) = table.lookup.digest(event.tuple, index_of)
        {
            table.rows.remove(hash);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.values().all(|table| table.rows.rows() == 0)
    }
}

/// Returns for each table the condition for the requested rows that may be unpublished.
///
/// It can also select the last published rows, as after a publisher was killed. The slot then seems to lack rows, which only costs
/// a backfill.
pub fn conditions(case: Case<'_>, tables: &[RequestedTable<'_>]) -> Result<Vec<Predicate>, Stop> {
    let of_table = |table: &RequestedTable<'_>| {
        let since = condition(case, table)?;
        Ok(unless_marked(table.reader, table.request.wanted(), since))
    };
    tables.iter().map(of_table).collect()
}

fn condition(case: Case<'_>, table: &RequestedTable<'_>) -> Result<Predicate, Stop> {
    let start = table.request.since;
    if start == BackfillStart::ALL {
        return Ok(Predicate::All);
    }
    let mut alternatives = Vec::new();
    if let Some(mut xid) = start.transaction {
        // The rows of older transactions need not be sought, unless the operator has asked for them with a flag.
        if case.choice == Choice::Gap
            && let Some(later_xid) = case.facts.state.oldest_xid_that_publication_may_miss()
        {
            xid = xid.max(later_xid);
        }
        alternatives.push(written_since(xid));
    }
    if let Some(time) = start.time {
        alternatives.push(table.reader.table().since_time(time)?);
        // The backfill also reads the rows without a value of `order_by`, and all that sort after its first row.
        let order_by = table.reader.order_by();
        alternatives.push(order_by.nulls());
        if let Some(first) = table.first_value() {
            alternatives.push(order_by.compared(">=", first));
        }
    }
    Ok(alternatives
        .into_iter()
        .fold(Predicate::None, Predicate::or))
}
