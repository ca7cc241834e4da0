//! A connection that reads one outbox table, each row as the tuple that the stream would carry.
//!
//! The other modules of this folder build their queries on a [`Reader`]. Rows are read only between
//! [`Reader::begin`] and [`Reader::end`], for the reasons in [`read_only`].

use std::{sync::Arc, time::Duration};

use tokio_postgres::{Client, Row, error::SqlState};

use super::{
    copy::Rows,
    read_only,
    table::{Order, OrderColumn, OutboxTable},
};
use crate::{
    base::{
        error::{Exit, Stop},
        fix::{Fix, FixId, RunAs},
    },
    core::record::{mapping::Mapping, path::Path, relation::Shape},
    postgres::{
        client::{
            conninfo::ConnInfo,
            error::{explain, row_security_fix},
            quote::{ident, literal, table},
            sql,
        },
        slot::tables::no_table,
    },
    stop,
};

pub struct Reader {
    /// Readers that take turns may share it, so that many tables need only one connection.
    client: Arc<Client>,
    table: OutboxTable,
}

impl Reader {
    /// Connects, and refuses a table that lacks its `order_by` column or that the role may not read.
    pub async fn open(
        info: &ConnInfo,
        mapping: &Arc<Mapping>,
        application: &str,
    ) -> anyhow::Result<Reader> {
        Reader::open_within(info, mapping, application, Duration::ZERO).await
    }

    /// Like [`Reader::open`], but the server ends a statement, an idle transaction or a write after
    /// `limit`, unless that is zero. An abandoned reader then loses its snapshot and its lock on the
    /// table even if the server never sees the connection close.
    pub async fn open_within(
        info: &ConnInfo,
        mapping: &Arc<Mapping>,
        application: &str,
        limit: Duration,
    ) -> anyhow::Result<Reader> {
        let reader = Reader::describe(info, mapping, application).await?;
        if !limit.is_zero() {
            reader.limit_time(limit).await?;
        }
        reader.check(&info.user).await?;
        Ok(reader)
    }

    /// Refuses a table that lacks its `order_by` column or that `role` may not read.
    pub async fn check(&self, role: &str) -> anyhow::Result<()> {
        if self.order() == Order::None {
            return Err(no_order(&self.shape().mapping).into());
        }
        self.may_read(role).await
    }

    /// Opens a connection without time limits, for [`Reader::describe_on`].
    pub async fn connect(info: &ConnInfo, application: &str) -> anyhow::Result<Arc<Client>> {
        let client = sql::connect(info, application).await?;
        sql::without_time_limits(&client).await.map_err(explain)?;
        Ok(Arc::new(client))
    }

    /// Lets the server end a statement, an idle transaction or a write after `limit`.
    pub async fn limit_time(&self, limit: Duration) -> anyhow::Result<()> {
        let limit = i32::try_from(limit.as_millis()).unwrap_or(i32::MAX);
        let limits = format!(
            "SET statement_timeout = {limit}; SET idle_in_transaction_session_timeout = {limit}; SET tcp_user_timeout = {limit}"
        );
        self.client.batch_execute(&limits).await.map_err(explain)
    }

    /// Connects and reads only the catalogue, so it needs no right on the table.
    pub async fn describe(
        info: &ConnInfo,
        mapping: &Arc<Mapping>,
        application: &str,
    ) -> anyhow::Result<Reader> {
        Reader::describe_on(Reader::connect(info, application).await?, mapping).await
    }

    /// Like [`Reader::describe`], on a connection whose time limits the caller has set.
    pub async fn describe_on(
        client: impl Into<Arc<Client>>,
        mapping: &Arc<Mapping>,
    ) -> anyhow::Result<Reader> {
        let client = client.into();
        // A transaction may wait for a slow caller. The bytes of an SQL_ASCII database are taken as
        // they are, as in the stream.
        let settings =
            "SELECT pg_catalog.set_config('idle_in_transaction_session_timeout', '0', false),
            CASE WHEN pg_catalog.current_setting('server_encoding') = 'SQL_ASCII'
              THEN pg_catalog.set_config('client_encoding', 'SQL_ASCII', false) END";
        client.query_typed(settings, &[]).await.map_err(explain)?;
        let table = OutboxTable::describe(&client, mapping).await?;
        Ok(Reader { client, table })
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn table(&self) -> &OutboxTable {
        &self.table
    }

    pub fn shape(&self) -> &Arc<Shape> {
        &self.table.shape
    }

    pub fn order_by(&self) -> &OrderColumn {
        &self.table.order_by
    }

    pub fn order(&self) -> Order {
        self.table.order_by.order
    }

    /// Checks that `role` may read the rows. The server checks rights even for `LIMIT 0`.
    pub async fn may_read(&self, role: &str) -> anyhow::Result<()> {
        let select = format!("{} LIMIT 0", self.select_events());
        let tried = match read_only::begin(&self.client, &self.table.name).await {
            Ok(true) => self.client.batch_execute(&select).await,
            Ok(false) => return Err(no_table(&self.table.name).into()),
            Err(error) => Err(error),
        };
        self.end().await?;
        let Err(error) = tried else {
            return Ok(());
        };
        let (outbox, schema) = (table(&self.table.name), ident(&self.table.name.schema));
        let role = ident(role);
        if let Some(fix) = row_security_fix(&error, &role) {
            let cause = explain(error);
            return Err(
                stop!(Exit::Error, "cannot read the rows of {outbox}: {cause:#}")
                    .with_fix("; ", fix)
                    .into(),
            );
        }
        Err(match error.code() {
            Some(&SqlState::INSUFFICIENT_PRIVILEGE) => stop!(
                Exit::Error,
                "cannot read the rows of {outbox}: {:#}",
                explain(error)
            )
            .with_fix(
                "; ",
                Fix::steps(FixId::GrantRead).text("let its owner run ").sql(
                    RunAs::TableOwner,
                    format!(
                        "GRANT USAGE ON SCHEMA {schema} TO {role}; GRANT SELECT ON {outbox} TO \
                         {role}"
                    ),
                ),
            )
            .into(),
            _ => explain(error).context(format!("cannot read the rows of {outbox}")),
        })
    }

    /// Begins a read-only transaction with one snapshot.
    pub async fn begin(&self) -> anyhow::Result<()> {
        let is_table = read_only::begin(&self.client, &self.table.name).await;
        match is_table.map_err(explain) {
            Ok(true) => Ok(()),
            Ok(false) => Err(no_table(&self.table.name).into()),
            Err(error) => Err(error.context(format!("cannot read table {}", self.table.quoted()))),
        }
    }

    /// Ends the transaction, which releases its snapshot and its locks.
    pub async fn end(&self) -> anyhow::Result<()> {
        let ended = self.client.batch_execute("ROLLBACK").await;
        ended.map_err(explain)
    }

    /// Runs a query of the table that returns one row, in a transaction of its own.
    pub(super) async fn read_one(&self, query: &str) -> anyhow::Result<Row> {
        self.begin().await?;
        let row = self.client.query_typed_one(query, &[]).await;
        self.end().await?;
        row.map_err(explain)
    }

    /// Returns the highest value of `order_by`, read in a transaction of its own. A backfill ends
    /// there and leaves later rows to the slot: a row that commits later may follow another that no
    /// range contained.
    pub async fn last(&self) -> anyhow::Result<Option<String>> {
        self.begin().await?;
        let last = self.highest_value().await?;
        self.end().await?;
        Ok(last)
    }

    /// Returns the highest value of `order_by` in the open transaction.
    pub(super) async fn highest_value(&self) -> anyhow::Result<Option<String>> {
        let n = self.table.order_by.quoted();
        // Not every type that has an order has max(). A bare name would order by the text.
        let text = format!(
            "SELECT {n}::text FROM {} AS r WHERE {n} IS NOT NULL ORDER BY r.{n} DESC LIMIT 1",
            self.table.source()
        );
        let rows = self.client.query_typed(&text, &[]).await.map_err(explain)?;
        Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
    }

    /// Counts the rows that meet an SQL condition, in the open transaction.
    pub(super) async fn count_where(&self, condition: &str) -> anyhow::Result<u64> {
        let source = self.table.source();
        let text = format!("SELECT pg_catalog.count(*) FROM {source} WHERE {condition}");
        let rows = self.client.query_typed(&text, &[]).await.map_err(explain)?;
        Ok(rows[0].try_get::<_, i64>(0)?.try_into()?)
    }

    /// Begins a transaction and reads at most `limit` events: the newest ones first, if an index
    /// finds them. The server cancels the query after `within`.
    pub async fn some_rows(&self, limit: u32, within: Duration) -> anyhow::Result<Rows> {
        self.begin().await?;
        let timeout = format!("SET statement_timeout = {}", within.as_millis());
        self.client.batch_execute(&timeout).await.map_err(explain)?;
        let order = match self.order() {
            Order::Indexed => format!(" ORDER BY {} DESC", self.table.order_by.quoted()),
            Order::None | Order::There => String::new(),
        };
        self.copy(&format!("{}{order} LIMIT {limit}", self.select_events()))
            .await
    }

    /// Begins a transaction and reads the events that have one of these values of `order_by`.
    pub async fn rows_at(&self, values: &[&str]) -> anyhow::Result<Rows> {
        self.begin().await?;
        let n = self.table.order_by.quoted();
        let values = Vec::from_iter(values.iter().map(|value| literal(value))).join(", ");
        self.copy(&format!("{} AND {n} IN ({values})", self.select_events()))
            .await
    }

    pub(super) async fn copy(&self, select: &str) -> anyhow::Result<Rows> {
        Rows::of(&self.client, select).await.map_err(explain)
    }

    fn select_events(&self) -> String {
        let (columns, source) = (self.table.select_list(), self.table.source());
        format!(
            "SELECT {columns} FROM {source} WHERE {}",
            self.table.events("true")
        )
    }
}

fn no_order(mapping: &Mapping) -> Stop {
    if mapping.order_by.is_empty() {
        return stop!(
            Exit::Usage,
            "the rows of table {} are read in the order of a column, but none is configured: set `outbox.order_by`",
            table(&mapping.table)
        );
    }
    if Path::parse(&mapping.order_by).is_some() {
        return stop!(
            Exit::Usage,
            "a value inside JSON ({}) cannot order the rows of table {}: set `outbox.order_by` to a column",
            mapping.order_by,
            table(&mapping.table)
        );
    }
    stop!(
        Exit::Usage,
        "table {} has no column {}, which orders its rows: set `outbox.order_by`",
        table(&mapping.table),
        mapping.order_by
    )
}
