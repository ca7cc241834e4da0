//! The events of an outbox table that a replay or a backfill publishes, or an audit compares.

use jiff::Timestamp;

use super::{
    keyed,
    ranges::{Ranges, ReadFrom},
    read::{Direction, ReadError, Scope, Walk},
    reader::Reader,
    search::{FoundRows, LateRows, MOST_LISTED, Search},
    table::Order,
    unpublished::wanted::wanted_nulls,
};
use crate::postgres::{
    client::{
        error::explain,
        quote::{ident, literal},
    },
    slot::{backfill::Wanted, horizon},
};

/// A reader with the conditions that its rows must meet. Each `only_` method adds one.
pub struct Selection {
    reader: Reader,
    /// As SQL, without those on `order_by`.
    conditions: Vec<String>,
    /// The one among them that selects a record key, or `true`.
    has_key: String,
    /// The one among them that an operator has written, or `true`.
    own_condition: String,
    /// An index on this expression would find the rows.
    indexable: Option<String>,
    /// The SQL conditions on `order_by` that were asked for.
    numbers: Vec<String>,
    /// Those that say where the rows were when the selection was made.
    bounds: Vec<String>,
    /// The SQL condition for the selected rows whose `order_by` is NULL, if there can be any.
    nulls: Option<String>,
    /// See [`Scope::is_quick`].
    is_quick: bool,
}

impl Selection {
    /// Selects every row that is an event.
    pub fn all(reader: Reader) -> Selection {
        let conditions = reader.shape().mapping.condition.iter();
        let conditions = conditions
            .map(|condition| format!("({condition})"))
            .collect();
        Selection {
            reader,
            conditions,
            has_key: "true".into(),
            own_condition: "true".into(),
            indexable: None,
            numbers: Vec::new(),
            bounds: Vec::new(),
            nulls: Some("true".into()),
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
        self.conditions.push(condition.clone());
        self.has_key = condition;
        self.indexable = keyed::indexable(&self.reader);
        true
    }

    /// Keeps the rows that meet an operator's SQL condition, which must end where its parentheses do.
    /// Fails with the server's reason if it is no condition on this table.
    pub async fn only_where(&mut self, condition: &str) -> Result<(), ReadError> {
        let condition = format!("({condition})");
        let source = self.reader.table().source();
        let trial = format!("SELECT FROM {source} WHERE {condition} LIMIT 0");
        self.reader.query("", &trial).await?;
        self.conditions.push(condition.clone());
        self.own_condition = condition;
        Ok(())
    }

    /// Keeps the rows that are not marked as sent.
    pub fn only_unsent(&mut self) {
        let mapping = &self.reader.shape().mapping;
        self.conditions.extend(mapping.maybe_unsent());
    }

    /// Returns whether the table has rows of the key, but none of them is an event.
    pub async fn is_key_excluded(&self) -> anyhow::Result<bool> {
        let column = format!(
            "({}) IS TRUE AS is_event",
            self.reader.table().events("true")
        );
        let select = "SELECT bool_or(is_event) AS has_event FROM range_rows";
        let mut walk = Walk::to_the_end(
            &self.reader,
            Scope::all(self.has_key.clone(), self.is_quick),
        );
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
        let n = self.order_by();
        let from = from.map(|from| format!("{n} >= {from}"));
        let to = to.map(|to| format!("{n} <= {to}"));
        self.numbers.extend(from.into_iter().chain(to));
        self.nulls.take_if(|_| !self.numbers.is_empty());
    }

    /// Keeps the rows up to the highest `order_by` of this moment. Later rows are left to the
    /// publisher. It must come before [`Selection::search`].
    pub async fn only_present(&mut self) -> anyhow::Result<()> {
        self.nulls = None;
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
        self.bounds.push(self.reader.up_to(highest.as_deref()));
        Ok(())
    }

    /// Keeps the rows up to this value of `order_by`, and the requested ones where it is NULL.
    pub fn only_until(&mut self, last: Option<&str>, wanted: Wanted) -> anyhow::Result<()> {
        self.bounds.push(self.reader.up_to(last));
        self.nulls = Some(wanted_nulls(&self.reader, wanted)?);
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
            self.conditions.push(horizon::written_since(init.min(gap)));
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
        self.only_times_or(column, from, to, "false")
    }

    /// Like [`Selection::only_times`], and also keeps the rows before `from` that meet the SQL condition `also`.
    pub fn only_times_or(
        &mut self,
        column: &str,
        from: Option<Timestamp>,
        to: Option<Timestamp>,
        also: &str,
    ) -> Result<(), String> {
        let table = self.reader.table();
        table.time(column)?;
        let name = ident(column);
        let from =
            from.map(|from| format!("({name} >= {} OR {also})", table.time_for(column, from)));
        let to = to.map(|to| format!("{name} < {}", table.time_for(column, to)));
        self.indexable.get_or_insert(name);
        self.conditions.extend(from.into_iter().chain(to));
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
        let nulls = Vec::from_iter(nullable.map(|it| format!("{} IS NULL OR ", ident(it))));
        let has_own_condition = self.own_condition != "true";
        let search = Search {
            reader: &self.reader,
            values: self.scope().values,
            late_rows,
            condition: self.asked(),
            has_null: table.events(&format!(
                "({}false) AND {} AND {}",
                nulls.concat(),
                self.has_key,
                self.own_condition
            )),
            has_own_condition,
            indexable: self.indexable.as_deref(),
        };
        let mut found = search.run().await?;
        // The rows of a key or a condition lie all over the table, so its index finds them better than any bounds.
        let is_scattered = self.has_key != "true" || has_own_condition;
        self.is_quick =
            found.is_quick && (is_scattered || found.bounds.is_none() && found.rows <= MOST_LISTED);
        self.bounds.extend(found.bounds.take());
        Ok(found)
    }

    /// Starts to read the selected rows from `start` on, sorted by `order_by`.
    pub fn ranges(self, start: ReadFrom) -> Ranges {
        let scope = self.scope();
        let nulls = self.nulls.unwrap_or_else(|| "false".into());
        Ranges::spawn(self.reader, scope, nulls, start)
    }

    /// Returns a walk over the selected rows, for a caller that needs them in no order.
    pub fn walk(&self) -> Walk<'_> {
        Walk::new(&self.reader, self.scope(), Direction::Up)
    }

    pub(super) fn scope(&self) -> Scope {
        Scope {
            values: all_of(&[&self.numbers, &self.bounds]),
            has_nulls: self.nulls.is_some(),
            filter: all_of(&[&self.conditions]),
            is_quick: self.is_quick,
        }
    }

    /// Returns the SQL condition for the rows that were asked for, also those that are written later.
    pub(super) fn asked(&self) -> String {
        all_of(&[&self.conditions, &self.numbers])
    }

    fn order_by(&self) -> String {
        self.reader.order_by().quoted()
    }
}

/// Joins SQL conditions.
fn all_of(lists: &[&[String]]) -> String {
    match lists.concat().as_slice() {
        [] => "true".into(),
        conditions => conditions.join(" AND "),
    }
}
