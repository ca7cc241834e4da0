//! Sequence gaps: numbers of `order_by` that no row has. They indicate deleted rows.

use tokio_postgres::types::Type;

use crate::postgres::{
    horizon::Horizon,
    quote::{ident, table},
    ranges::Start,
    setup::explain,
    slices::Slice,
    table::Reader,
};

/// This many of the ranges are named.
const NAMED: usize = 20;

/// Numbers without a row among those that were taken since a horizon. A deleted row leaves one, and so
/// does a transaction that was rolled back: nothing tells the two apart.
#[derive(Clone, Debug)]
pub struct SequenceGaps {
    pub column: String,
    /// The lowest and the highest number that were looked at.
    pub from: i64,
    pub to: i64,
    /// How many in between have no row.
    pub missing: u64,
    /// Which ones, first and last of each range; the first ranges alone.
    pub ranges: Vec<(i64, i64)>,
    /// The horizon has no number and no row from before it is left: what lies below `from` is not known.
    pub is_open_below: bool,
    /// The sequence could not be read, so what lies above `to` is not known.
    pub is_open_above: bool,
}

impl Reader {
    /// The highest number that was handed out, of a sequence that may be read and counts by one.
    async fn last_number(&self) -> anyhow::Result<Option<i64>> {
        let text = "SELECT s.last_value FROM pg_catalog.pg_sequences s
              JOIN pg_catalog.pg_namespace n ON n.nspname = s.schemaname
              JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = s.sequencename
            WHERE c.oid = pg_catalog.to_regclass(pg_catalog.pg_get_serial_sequence($1, $2)) AND s.increment_by = 1";
        let name = table(&self.name);
        let values = [(&name as _, Type::TEXT), (&self.order_by as _, Type::TEXT)];
        let rows = self.client.query_typed(text, &values).await;
        let rows = rows.map_err(explain)?;
        Ok(rows
            .first()
            .map(|row| row.try_get(0))
            .transpose()?
            .flatten())
    }

    /// What the sequence had given out when the horizon was written.
    async fn number_at(&self, horizon: &Horizon) -> anyhow::Result<Option<i64>> {
        let text = "SELECT ($3::text::jsonb ->> pg_catalog.to_regclass(pg_catalog.pg_get_serial_sequence($1, $2))::oid::text)::int8";
        let name = table(&self.name);
        let values = [
            (&name as _, Type::TEXT),
            (&self.order_by as _, Type::TEXT),
            (&horizon.numbers as _, Type::TEXT),
        ];
        let rows = self.client.query_typed(text, &values).await;
        Ok(rows.map_err(explain)?[0].try_get(0)?)
    }

    /// The error says why nothing can be counted.
    pub async fn gaps_since(
        &self,
        since: Option<&Horizon>,
    ) -> anyhow::Result<Result<SequenceGaps, String>> {
        let column = &self.order_by;
        if let Some(other) = self.other_type().await? {
            return Ok(Err(format!("column {column} is of type {other}")));
        }
        // Before the rows: one that takes its number later is no gap.
        let last = self.last_number().await?;
        let (n, outbox) = (ident(column), table(&self.name));
        let recent = since.map_or("true".into(), Horizon::is_recent);
        let (mut before, mut lowest, mut highest) = (None::<i64>, None::<i64>, None::<i64>);
        let mut slices = self.slices(self.from(&Start::First));
        while let Some(Slice { rows, .. }) = slices.next().await? {
            let text = format!(
                "SELECT max(n) FILTER (WHERE NOT recent), min(n) FILTER (WHERE recent), max(n)
                 FROM (SELECT {n}::int8 AS n, {recent} AS recent FROM {outbox} WHERE {rows}) AS r"
            );
            let row = self.client.query_typed_one(&text, &[]).await;
            let row = row.map_err(explain)?;
            before = before.max(row.try_get(0)?);
            lowest = lowest.or(row.try_get(1)?);
            highest = highest.max(row.try_get(2)?);
        }
        let at_horizon = match since {
            Some(horizon) => self.number_at(horizon).await?,
            None => None,
        };
        // Numbers may have begun again since.
        let at_horizon = at_horizon.filter(|number| last.is_none_or(|last| last >= *number));
        // What clean-up removed was published.
        let text = "SELECT removed_to FROM walpost.cleanup WHERE outbox = $1";
        let name = self.name.to_string();
        let rows = self.client.query_typed(text, &[(&name, Type::TEXT)]).await;
        let rows = rows.map_err(explain)?;
        let removed_to: Option<i64> = rows
            .first()
            .map(|row| row.try_get(0))
            .transpose()?
            .flatten();
        let removed_to = removed_to.filter(|number| last.is_none_or(|last| last >= *number));
        let first = at_horizon.map(|number| number + 1).or(before);
        let low = [first, lowest].into_iter().flatten().min();
        let (Some(low), Some(high)) = (
            low.max(removed_to.map(|number| number + 1)),
            // One more is counted with.
            highest
                .max(last)
                .max(at_horizon)
                .map(|high| high.min(i64::MAX - 1)),
        ) else {
            return Ok(Err("the table is empty".into()));
        };
        Ok(Ok(SequenceGaps {
            is_open_below: first.is_none() && removed_to.is_none(),
            is_open_above: last.is_none(),
            ..self.gaps(low, high).await?
        }))
    }

    /// Numbers without a row between these bounds, or where one is missing, between the lowest and the
    /// highest of the rows that were asked for. The error says why nothing can be counted.
    pub async fn gaps_between(
        &self,
        from: Option<i64>,
        to: Option<i64>,
    ) -> anyhow::Result<Result<SequenceGaps, String>> {
        let column = &self.order_by;
        if let Some(other) = self.other_type().await? {
            return Ok(Err(format!("column {column} is of type {other}")));
        }
        let last = self.last_number().await?;
        let (n, outbox) = (ident(column), table(&self.name));
        let text = format!(
            "SELECT min({n})::int8, max({n})::int8, (SELECT max({n})::int8 FROM {outbox}) FROM {outbox} WHERE {}",
            self.within()
        );
        self.begin().await?;
        let row = self.client.query_typed_one(&text, &[]).await;
        let row = row.map_err(explain)?;
        self.end().await?;
        let (lowest, highest): (Option<i64>, Option<i64>) = (row.try_get(0)?, row.try_get(1)?);
        // A number that was not used yet is not a gap.
        let newest = row.try_get::<_, Option<i64>>(2)?.max(last);
        let high = to.map_or(highest, |to| newest.map(|newest| to.min(newest)));
        let high = high.map(|high| high.min(i64::MAX - 1));
        let (Some(low), Some(high)) = (from.or(lowest), high) else {
            return Ok(Err("there are no such rows".into()));
        };
        Ok(Ok(self.gaps(low, high).await?))
    }

    /// Both bounds are included.
    async fn gaps(&self, from: i64, to: i64) -> anyhow::Result<SequenceGaps> {
        let (n, outbox) = (ident(&self.order_by), table(&self.name));
        let text = format!(
            "SELECT before + 1, n - 1, (sum(n - before - 1) OVER ())::int8
             FROM (SELECT n, lag(n, 1, $1 - 1) OVER (ORDER BY n) AS before
               FROM (SELECT {n}::int8 AS n FROM {outbox} WHERE {n} BETWEEN $1 AND $2 UNION ALL SELECT $2 + 1) AS r) AS g
             WHERE n - before > 1 ORDER BY n LIMIT {NAMED}"
        );
        let (mut low, mut missing, mut ranges) = (from, 0, Vec::new());
        let mut slices = self.slices(format!("{n} BETWEEN {from} AND {to}"));
        // A slice ends with a row, so no gap lies in two of them.
        while let Some(slice) = slices.next().await? {
            let high = slice.last.map_or(Ok(to), |last| last.parse())?;
            if low > high {
                continue;
            }
            let values = [(&low as _, Type::INT8), (&high as _, Type::INT8)];
            let rows = self.client.query_typed(&text, &values).await;
            let rows = rows.map_err(explain)?;
            missing += rows.first().map_or(Ok(0), |row| row.try_get::<_, i64>(2))?;
            for row in rows.iter().take(NAMED - ranges.len()) {
                ranges.push((row.try_get(0)?, row.try_get(1)?));
            }
            low = high + 1;
        }
        Ok(SequenceGaps {
            column: self.order_by.clone(),
            from,
            to,
            missing: missing.try_into()?,
            ranges,
            is_open_below: false,
            is_open_above: false,
        })
    }

    /// The type of `order_by`, if it is none of the integers.
    pub async fn other_type(&self) -> anyhow::Result<Option<String>> {
        let text = "SELECT pg_catalog.format_type(atttypid, NULL) FROM pg_catalog.pg_attribute
            WHERE attrelid = $1::pg_catalog.regclass AND attname = $2
              AND atttypid NOT IN ('int2'::pg_catalog.regtype, 'int4'::pg_catalog.regtype, 'int8'::pg_catalog.regtype)";
        let name = table(&self.name);
        let values = [(&name as _, Type::TEXT), (&self.order_by as _, Type::TEXT)];
        let rows = self.client.query_typed(text, &values).await;
        let rows = rows.map_err(explain)?;
        Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
    }
}
