//! The events of an outbox table that a replay or a backfill publishes.

use jiff::Timestamp;

use super::{
    extent::wanted_nulls,
    keyed,
    ranges::{Ranges, Start},
    reader::Reader,
    search::{Bounds, FoundRows, Search},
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
    /// An index on this expression would find the rows.
    indexable: Option<String>,
    /// The condition of [`Selection::only_present`]. It is kept apart, for [`Selection::asked`].
    is_present: Option<String>,
    bounds: Option<Bounds>,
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
            indexable: None,
            is_present: None,
            bounds: None,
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
        self.indexable = keyed::indexable(&self.reader);
        true
    }

    /// Returns whether the table has rows of the key, but none of them is an event.
    pub async fn is_key_excluded(&self) -> anyhow::Result<bool> {
        let table = self.reader.table();
        let text = format!(
            "SELECT pg_catalog.bool_and(({}) IS NOT TRUE) IS TRUE FROM {} WHERE {}",
            table.events("true"),
            table.source(),
            self.has_key
        );
        Ok(self.reader.read_one(&text).await?.try_get(0)?)
    }

    /// Keeps the rows with these numbers in `order_by`, both bounds included.
    pub fn only_numbers(&mut self, from: Option<i64>, to: Option<i64>) {
        let n = self.order_by();
        let from = from.map(|from| format!("{n} >= {from}"));
        let to = to.map(|to| format!("{n} <= {to}"));
        self.conditions.extend(from.into_iter().chain(to));
    }

    /// Keeps the rows up to the highest `order_by` of this moment. Later rows are left to the
    /// publisher. It must come before [`Selection::search`].
    pub async fn only_present(&mut self) -> anyhow::Result<()> {
        let condition = match self.reader.last().await? {
            Some(highest) => format!("{} <= {}", self.order_by(), literal(&highest)),
            None => "false".into(),
        };
        self.is_present = Some(condition);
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
        let table = self.reader.table();
        table.time(column)?;
        let name = ident(column);
        let from = from.map(|from| format!("{name} >= {}", table.time_for(column, from)));
        let to = to.map(|to| format!("{name} < {}", table.time_for(column, to)));
        self.indexable.get_or_insert(name);
        self.conditions.extend(from.into_iter().chain(to));
        Ok(())
    }

    /// Counts the selected rows, and remembers where they are. It also counts the events of the table or
    /// the key with a NULL in one of `columns`, which no bounds on those columns select.
    pub async fn search(&mut self, columns: &[&str]) -> anyhow::Result<FoundRows> {
        let table = self.reader.table();
        let nullable = columns
            .iter()
            .filter(|it| **it != table.order_by.name || table.order_by.is_nullable);
        let nulls = Vec::from_iter(nullable.map(|it| format!("{} IS NULL OR ", ident(it))));
        let search = Search {
            reader: &self.reader,
            condition: self.asked(),
            has_null: table.events(&format!("({}false) AND {}", nulls.concat(), self.has_key)),
            indexable: self.indexable.as_deref(),
        };
        let mut found = search.run().await?;
        self.bounds = found.bounds.take();
        Ok(found)
    }

    /// Starts to read the selected rows from `start` on, sorted by `order_by`.
    pub fn ranges(self, start: Start) -> Ranges {
        let condition = self.condition();
        Ranges::spawn(self.reader, condition, start)
    }

    /// Returns all conditions as one, in SQL.
    pub(super) fn condition(&self) -> String {
        let Some(is_present) = &self.is_present else {
            return self.asked();
        };
        let found = self.bounds.as_ref().map_or("true", |it| &it.found);
        self.conditions_with(&format!("{is_present} AND {found}"))
    }

    /// Returns the same, but includes the rows that [`Selection::only_present`] leaves out.
    pub(super) fn asked(&self) -> String {
        match &self.bounds {
            Some(Bounds { found, later }) => self.conditions_with(&format!("({found} OR {later})")),
            None => self.conditions_with("true"),
        }
    }

    /// Returns a condition that the first selected row meets, and that the index of `order_by` serves in order.
    pub(super) fn first_among(&self) -> String {
        self.conditions_with(self.bounds.as_ref().map_or("true", |it| &it.found))
    }

    fn conditions_with(&self, last: &str) -> String {
        let all = self.conditions.iter().map(String::as_str).chain([last]);
        Vec::from_iter(all).join(" AND ")
    }

    fn order_by(&self) -> String {
        self.reader.order_by().quoted()
    }
}
