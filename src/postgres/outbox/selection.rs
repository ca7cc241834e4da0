//! The events of an outbox table that a replay or a backfill publishes.

use jiff::Timestamp;

use super::{
    extent::wanted_nulls,
    keyed,
    ranges::{Ranges, Start},
    reader::Reader,
    table::time_literal,
};
use crate::postgres::{
    client::{
        error::explain,
        quote::{ident, literal},
    },
    slot::{backfill::BackfillStart, horizon},
};

/// A reader with the conditions that its rows must meet. Each `only_` method adds one.
pub struct Selection {
    reader: Reader,
    /// As SQL.
    conditions: Vec<String>,
    /// The one among them that selects a record key, or `true`.
    has_key: String,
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
        }
    }

    pub fn reader(&self) -> &Reader {
        &self.reader
    }

    /// Keeps the rows with this record key. Returns `false` if the table's records have no key.
    #[must_use]
    pub fn only_key(&mut self, key: &str) -> bool {
        let Some(condition) = keyed::condition(&self.reader, key) else {
            return false;
        };
        self.conditions.push(condition.clone());
        self.has_key = condition;
        true
    }

    /// Returns whether the table has rows of the key, but none of them is an event, in the open transaction.
    pub async fn is_key_excluded(&self) -> anyhow::Result<bool> {
        let events = self.reader.table().events(&self.has_key);
        Ok(self.reader.count_where(&events).await? == 0
            && self.reader.count_where(&self.has_key).await? > 0)
    }

    /// Keeps the rows with these numbers in `order_by`, both bounds included.
    pub fn only_numbers(&mut self, from: Option<i64>, to: Option<i64>) {
        let n = self.order_by();
        let from = from.map(|from| format!("{n} >= {from}"));
        let to = to.map(|to| format!("{n} <= {to}"));
        self.conditions.extend(from.into_iter().chain(to));
    }

    /// Keeps the rows up to the highest `order_by` that the open transaction sees. Later rows are
    /// left to the publisher.
    pub async fn only_present(&mut self) -> anyhow::Result<()> {
        let condition = match self.reader.highest_value().await? {
            Some(highest) => format!("{} <= {}", self.order_by(), literal(&highest)),
            None => "false".into(),
        };
        self.conditions.push(condition);
        Ok(())
    }

    /// Keeps the rows up to this value of `order_by`, and the requested ones where it is NULL.
    pub fn only_until(&mut self, last: Option<&str>, since: BackfillStart) -> anyhow::Result<()> {
        let n = self.order_by();
        let present = last.map(|last| format!("{n} <= {} OR ", literal(last)));
        let present = present.unwrap_or_default();
        let nulls = wanted_nulls(&self.reader, since)?;
        self.conditions.push(format!("({present}{nulls})"));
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
            self.conditions.push(horizon::is_recent(init.min(gap)));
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
        let time = self.reader.table().time(column)?;
        let from = from.map(|from| format!("{time} >= {}", time_literal(from)));
        let to = to.map(|to| format!("{time} < {}", time_literal(to)));
        self.conditions.extend(from.into_iter().chain(to));
        Ok(())
    }

    /// Counts the selected rows, in the open transaction.
    pub async fn count(&self) -> anyhow::Result<u64> {
        self.reader.count_where(&self.condition()).await
    }

    /// Counts the events of the table or the key with a NULL in one of the columns, in the open
    /// transaction. No bounds on those columns select such a row.
    pub async fn count_nulls(&self, columns: &[&str]) -> anyhow::Result<u64> {
        let nulls = columns.iter().map(|c| format!("{} IS NULL", ident(c)));
        let nulls = nulls.collect::<Vec<_>>().join(" OR ");
        let events = self
            .reader
            .table()
            .events(&format!("({nulls}) AND {}", self.has_key));
        self.reader.count_where(&events).await
    }

    /// Starts to read the selected rows from `start` on, sorted by `order_by`.
    pub fn ranges(self, start: Start) -> Ranges {
        let condition = self.condition();
        Ranges::spawn(self.reader, condition, start)
    }

    /// Returns all conditions as one, in SQL.
    pub(super) fn condition(&self) -> String {
        match self.conditions.as_slice() {
            [] => "true".into(),
            all => all.join(" AND "),
        }
    }

    fn order_by(&self) -> String {
        self.reader.order_by().quoted()
    }
}
