//! The events of an outbox table that a replay or a backfill publishes, or an audit compares.

use jiff::Timestamp;

use super::{
    keyed,
    ranges::{Ranges, ReadFrom},
    read::{Direction, ReadError, Scope, Walk},
    reader::Reader,
    search::{FoundRows, LateRows, MOST_LISTED, Search},
    table::Order,
    unpublished::wanted::{maybe_unsent, wanted_nulls, written_since},
};
use crate::postgres::{
    client::{
        error::explain,
        predicate::{Predicate, predicate},
        quote::{ident, literal},
    },
    slot::backfill::Wanted,
};

/// A reader with the conditions that its rows must meet. Each `only_` method adds one.
pub struct Selection {
    reader: Reader,
    /// All conditions except those on `order_by`.
    filter: Predicate,
    /// The part of `filter` that selects a record key.
    has_key: Predicate,
    /// The part of `filter` that an operator has written.
    own_condition: Predicate,
    /// An index on this expression would find the rows.
    indexable: Option<String>,
    /// The values of `order_by` that were asked for.
    numbers: Predicate,
    /// The values of `order_by` that the rows had when the selection was made.
    bounds: Predicate,
    /// Selects among the rows whose `order_by` is NULL.
    nulls: Predicate,
    /// See [`Scope::is_quick`].
    is_quick: bool,
}

impl Selection {
    /// Selects every row that is an event.
    pub fn all(reader: Reader) -> Selection {
        Selection {
            filter: reader.table().events(),
            reader,
            has_key: Predicate::All,
            own_condition: Predicate::All,
            indexable: None,
            numbers: Predicate::All,
            bounds: Predicate::All,
            nulls: Predicate::All,
            is_quick: false,
        }
    }

    pub fn reader(&self) -> &Reader {
        &self.reader
    }

    /// From now on no read gives up, because rows are being sent.
    pub fn begun(self) -> Selection {
        Selection {
            reader: self.reader.giving_up(false),
            ..self
        }
    }

    /// Keeps the rows with this record key. Returns `false` if the table's records have no key.
    #[must_use]
    pub fn only_key(&mut self, key: &str) -> bool {
        let Some(condition) = keyed::condition(&self.reader, key) else {
            return false;
        };
        self.filter.narrow(condition.clone());
        self.has_key = condition;
        self.indexable = keyed::indexable(&self.reader);
        true
    }

    /// Keeps the rows that meet an operator's SQL condition, which must end where its parentheses do.
    /// Fails with the server's reason if it is no condition on this table.
    pub async fn only_where(&mut self, condition: &str) -> Result<(), ReadError> {
        let condition = Predicate::sql(condition);
        let source = self.reader.table().source();
        let trial = format!("SELECT FROM {source} WHERE {condition} LIMIT 0");
        self.reader.query("", &trial).await?;
        self.filter.narrow(condition.clone());
        self.own_condition = condition;
        Ok(())
    }

    /// Keeps the rows that are not marked as sent.
    pub fn only_unsent(&mut self) {
        self.filter.narrow(maybe_unsent(&self.reader));
    }

    /// Leaves out the rows that meet this condition.
    pub fn leave_out(&mut self, rows: Predicate) {
        self.filter.narrow(rows.complement());
    }

    /// Counts the selected rows that meet this condition.
    pub async fn count_where(&self, rows: Predicate) -> Result<u64, ReadError> {
        if rows == Predicate::None {
            return Ok(0);
        }
        let mut scope = self.scope();
        scope.filter.narrow(rows);
        Walk::to_the_end(&self.reader, scope).count().await
    }

    /// Returns whether the table has rows of the key, but none of them is an event.
    pub async fn is_key_excluded(&self) -> anyhow::Result<bool> {
        let column = format!("{} IS TRUE AS is_event", self.reader.table().events());
        let select = "SELECT bool_or(is_event) AS has_event FROM range_rows";
        let scope = Scope {
            is_quick: self.is_quick,
            ..Scope::all(self.has_key.clone())
        };
        let mut walk = Walk::to_the_end(&self.reader, scope);
        let mut has_rows = false;
        while let Some(row) = walk.aggregate(&column, select).await? {
            match row.try_get("has_event")? {
                Some(true) => return Ok(false),
                Some(false) => has_rows = true,
                None => {}
            }
        }
        Ok(has_rows)
    }

    /// Keeps the rows with these numbers in `order_by`, both bounds included.
    pub fn only_numbers(&mut self, from: Option<i64>, to: Option<i64>) {
        let n = self.reader.order_by().quoted();
        let from = from.map(|from| predicate!("{n} >= {from}"));
        let to = to.map(|to| predicate!("{n} <= {to}"));
        for limit in from.into_iter().chain(to) {
            self.numbers.narrow(limit);
            self.nulls = Predicate::None;
        }
    }

    /// Keeps the rows up to the highest `order_by` of this moment. Later rows are left to the
    /// publisher. It must come before [`Selection::search`].
    pub async fn only_present(&mut self) -> anyhow::Result<()> {
        self.nulls = Predicate::None;
        self.end_at_highest().await
    }

    /// Like [`Selection::only_present`], but keeps the rows without a value. Without an index the table is
    /// read in one snapshot, which needs no end.
    pub async fn only_present_or_null(&mut self) -> anyhow::Result<()> {
        if self.reader.order() == Order::Indexed {
            self.end_at_highest().await?;
        }
        Ok(())
    }

    async fn end_at_highest(&mut self) -> anyhow::Result<()> {
        let highest = self.reader.last().await?;
        self.bounds.narrow(self.reader.up_to(highest.as_deref()));
        Ok(())
    }

    /// Keeps the rows up to this value of `order_by`, and the requested ones where it is NULL.
    pub fn only_until(&mut self, last: Option<&str>, wanted: Wanted) -> anyhow::Result<()> {
        self.bounds.narrow(self.reader.up_to(last));
        self.nulls = wanted_nulls(&self.reader, wanted)?;
        Ok(())
    }

    /// Leaves out the rows that `init` left out. They can sort among those of a gap that begins at
    /// transaction `gap`, because times can be equal or backdated. No row of the gap is affected.
    pub async fn only_since_init(&mut self, slot: &str, gap: u64) -> anyhow::Result<()> {
        // Coverage can begin again later. The oldest horizon keeps the published rows before that
        // in the selection: they must follow an earlier event of their key that is repeated.
        let text = format!(
            "SELECT least(since_xid::text::bigint, (SELECT pg_catalog.min(xid::text::bigint) FROM walpost.mark)) AS init
             FROM walpost.covered WHERE slot = {} AND outbox = {} AND since_xid <> '0'",
            literal(slot),
            literal(&self.reader.table().name.to_string()),
        );
        let rows = self.reader.client().query_typed(&text, &[]).await;
        if let Some(row) = rows.map_err(explain)?.first() {
            let init = row.try_get::<_, i64>("init")?.cast_unsigned();
            self.filter.narrow(written_since(init.min(gap)));
        }
        Ok(())
    }

    /// Keeps the rows whose mapped `column` is at or after `from` and before `to`. The error says
    /// why the column holds no time.
    pub fn only_times(
        &mut self,
        column: &str,
        from: Option<Timestamp>,
        to: Option<Timestamp>,
    ) -> Result<(), String> {
        self.only_times_or(column, from, to, Predicate::None)
    }

    /// Like [`Selection::only_times`], and also keeps the rows before `from` that meet `also`.
    pub fn only_times_or(
        &mut self,
        column: &str,
        from: Option<Timestamp>,
        to: Option<Timestamp>,
        also: Predicate,
    ) -> Result<(), String> {
        let table = self.reader.table();
        table.time(column)?;
        let name = ident(column);
        if let Some(from) = from {
            let is_since = predicate!("{name} >= {}", table.time_for(column, from));
            self.filter.narrow(is_since.or(also));
        }
        if let Some(to) = to {
            self.filter
                .narrow(predicate!("{name} < {}", table.time_for(column, to)));
        }
        self.indexable.get_or_insert(name);
        Ok(())
    }

    /// Counts the selected rows, and remembers where they are. It also counts the events of the table,
    /// the key or the operator's condition with a NULL in one of `columns`, which no bounds on those columns select.
    pub async fn search(
        &mut self,
        columns: &[&str],
        late_rows: LateRows,
    ) -> anyhow::Result<FoundRows> {
        let table = self.reader.table();
        let nullable = columns
            .iter()
            .filter(|it| **it != table.order_by.name || table.order_by.is_nullable);
        let nulls = nullable.map(|it| predicate!("{} IS NULL", ident(it)));
        let has_null = nulls
            .fold(Predicate::None, Predicate::or)
            .and(self.has_key.clone());
        let has_own_condition = !self.own_condition.is_all();
        let search = Search {
            reader: &self.reader,
            values: self.scope().values,
            late_rows,
            condition: self.asked(),
            has_null: table.events_among(has_null.and(self.own_condition.clone())),
            has_own_condition,
            indexable: self.indexable.as_deref(),
        };
        let mut found = search.run().await?;
        // The rows of a key or a condition lie all over the table, so its index finds them better than any bounds.
        let is_scattered = !self.has_key.is_all() || has_own_condition;
        self.is_quick =
            found.is_quick && (is_scattered || found.bounds.is_none() && found.rows <= MOST_LISTED);
        self.bounds
            .narrow(found.bounds.take().unwrap_or(Predicate::All));
        Ok(found)
    }

    /// Starts to read the selected rows from `start` on, sorted by `order_by`.
    pub fn ranges(self, start: ReadFrom) -> Ranges {
        let scope = self.scope();
        Ranges::spawn(self.reader, scope, self.nulls, start)
    }

    /// Returns a walk over the selected rows, for a caller that needs them in no order.
    pub fn walk(&self) -> Walk<'_> {
        Walk::new(&self.reader, self.scope(), Direction::Up)
    }

    pub(super) fn scope(&self) -> Scope {
        Scope {
            values: self.numbers.clone().and(self.bounds.clone()),
            has_nulls: self.nulls != Predicate::None,
            filter: self.filter.clone(),
            is_quick: self.is_quick,
        }
    }

    /// Selects the rows that were asked for, also those that are written later.
    pub(super) fn asked(&self) -> Predicate {
        self.filter.clone().and(self.numbers.clone())
    }
}
