//! A connection that reads one outbox table, each row as the tuple that the stream would carry.
//!
//! The other modules of this folder build their queries on a [`Reader`]. Its rows are read by the
//! rules of [`read`](super::read).

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::Context as _;
use tokio::{sync::Mutex, time::timeout};
use tokio_postgres::{Client, Row, error::SqlState};

use super::{
    order_by::fixes,
    read::{Direction, Patience, RangeEnd, ReadError, Scope, TableAccess, Walk},
    table::{Order, OrderColumn, OutboxTable},
};
use crate::{
    base::{
        error::{Exit, Stop},
        fix::{Fix, FixId, RunAs},
    },
    core::record::{mapping::Mapping, path::Path, shape::Shape},
    postgres::{
        client::{
            conninfo::ConnInfo,
            error::{explain, row_security_fix},
            predicate::{Predicate, predicate},
            quote::{ident, literal, table},
            settings, sql,
        },
        slot::tables::no_table,
    },
    stop,
};

/// A sample of rows ends after this many bytes.
pub const SAMPLE_BYTES: usize = 64 << 20;

/// A shared session that needs longer for an empty statement is still busy with an abandoned one.
const IDLE_WITHIN: Duration = Duration::from_secs(3);

/// One session for the readers of a command that take turns, so that its logins do not grow with its tables.
pub struct SharedSession {
    info: ConnInfo,
    application: &'static str,
    client: Mutex<Option<Arc<Client>>>,
}

impl SharedSession {
    /// Does not connect.
    pub fn new(info: &ConnInfo, application: &'static str) -> SharedSession {
        SharedSession {
            info: info.clone(),
            application,
            client: Mutex::default(),
        }
    }

    /// Returns the session, for [`Reader::describe_on`]. One that has ended or is busy is replaced.
    pub async fn get(&self) -> anyhow::Result<Arc<Client>> {
        let mut kept = self.client.lock().await;
        if let Some(client) = kept.take()
            && let Ok(Ok(())) = timeout(IDLE_WITHIN, client.batch_execute("SELECT")).await
        {
            return Ok(kept.insert(client).clone());
        }
        let client = Reader::connect(&self.info, self.application).await?;
        Ok(kept.insert(client).clone())
    }
}

pub struct Reader {
    /// Readers that take turns may share it, so that many tables need only one connection.
    client: Arc<Client>,
    info: ConnInfo,
    table: OutboxTable,
    may_give_up: bool,
    has_given_way: AtomicBool,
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
        let limits = settings::reader_limits(limit);
        self.client.batch_execute(&limits).await.map_err(explain)
    }

    /// Connects and reads only the catalogue, so it needs no right on the table.
    pub async fn describe(
        info: &ConnInfo,
        mapping: &Arc<Mapping>,
        application: &str,
    ) -> anyhow::Result<Reader> {
        Reader::describe_on(Reader::connect(info, application).await?, info, mapping).await
    }

    /// Like [`Reader::describe`], on a connection whose time limits the caller has set.
    pub async fn describe_on(
        client: impl Into<Arc<Client>>,
        info: &ConnInfo,
        mapping: &Arc<Mapping>,
    ) -> anyhow::Result<Reader> {
        let client = client.into();
        client
            .query_typed(settings::READER, &[])
            .await
            .map_err(explain)?;
        let table = OutboxTable::describe(&client, mapping).await?;
        Ok(Reader {
            client,
            info: info.clone(),
            table,
            may_give_up: false,
            has_given_way: AtomicBool::new(false),
        })
    }

    /// Lets a read fail that keeps giving way, which suits a command that has sent and changed nothing.
    /// Otherwise the read doubles its patience.
    pub fn giving_up(self, may_give_up: bool) -> Reader {
        Reader {
            may_give_up,
            ..self
        }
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
        let tried = match self.access().try_begin("", &self.patience()).await {
            Ok(Some(transaction)) => transaction.query(&select).await,
            Ok(None) => return Err(no_table(&self.table.name).into()),
            Err(error) => Err(error),
        };
        let error = match tried {
            // After giving way, the first read checks the rights.
            Ok(_) | Err(ReadError::GaveWay(_)) => return Ok(()),
            Err(ReadError::Sql(error)) => error,
            Err(ReadError::Other(error)) => return Err(error),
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

    pub(super) fn access(&self) -> TableAccess<'_> {
        TableAccess {
            client: &self.client,
            info: &self.info,
            table: &self.table.name,
            described_oid: self.table.oid,
        }
    }

    pub(super) fn patience(&self) -> Patience {
        if self.may_give_up {
            Patience::giving_up()
        } else {
            Patience::doubling()
        }
    }

    pub(super) fn note_giving_way(&self) {
        self.has_given_way.store(true, Relaxed);
    }

    /// Whether any read gave way. A later error may follow from that, as a timeout behind the DDL does.
    pub fn has_given_way(&self) -> bool {
        self.has_given_way.load(Relaxed)
    }

    /// Counts a read that gave way, and fails after its last try. An index on `searched` would serve the read.
    pub(super) fn try_again(
        &self,
        patience: &mut Patience,
        searched: Option<&str>,
    ) -> anyhow::Result<()> {
        self.note_giving_way();
        if patience.try_again(&self.table.name) {
            return Ok(());
        }
        let stop = stop!(
            Exit::Error,
            "a long read of table {} gave way three times to a session that waited for its lock, as a migration does. \
             Try again later",
            self.table.quoted()
        );
        let fix = match (searched, self.order()) {
            (Some(searched), _) => fixes::create_index(&self.table, searched),
            (None, Order::There) => fixes::add_index(&self.table),
            (None, Order::None) => "set `outbox.order_by` to a column with an index".into(),
            (None, Order::Indexed) if !self.order_by().is_unique => {
                "set `outbox.order_by` to a column without equal values, such as an identity".into()
            }
            (None, Order::Indexed) => return Err(stop.into()),
        };
        Err(stop.with_fix(", or ", fix).into())
    }

    /// Runs a query of the table that is short, or cannot be divided. `settings`: `SET LOCAL` statements, or nothing.
    pub(super) async fn query(&self, settings: &str, text: &str) -> Result<Vec<Row>, ReadError> {
        let mut patience = self.patience();
        loop {
            match self
                .access()
                .begin(settings, &patience)
                .await?
                .query(text)
                .await
            {
                Err(ReadError::GaveWay(_)) => self.try_again(&mut patience, None)?,
                rows => return rows,
            }
        }
    }

    pub async fn is_empty(&self) -> anyhow::Result<bool> {
        let text = format!(
            "SELECT NOT EXISTS (SELECT FROM {}) AS is_empty",
            self.table().source()
        );
        Ok(self.read_one(&text).await?.try_get("is_empty")?)
    }

    /// Like [`Reader::query`], for a query that returns one row.
    pub(super) async fn read_one(&self, text: &str) -> anyhow::Result<Row> {
        self.query("", text)
            .await?
            .pop()
            .context("internal error: a query returned no row")
    }

    /// Returns the few rows that `select` finds by their values of the expression `searched`.
    pub(super) async fn look_up(
        &self,
        select: &str,
        searched: &str,
    ) -> Result<Vec<Vec<u8>>, ReadError> {
        let mut patience = self.patience();
        loop {
            match self
                .access()
                .begin("", &patience)
                .await?
                .tuples(select)
                .await
            {
                Err(ReadError::GaveWay(_)) => self.try_again(&mut patience, Some(searched))?,
                tuples => return tuples,
            }
        }
    }

    /// Returns the highest value of `order_by`. A backfill ends there and leaves later rows to the
    /// slot: a row that commits later may follow another that no range contained.
    pub async fn last(&self) -> anyhow::Result<Option<String>> {
        let n = self.table.order_by.quoted();
        // Not every type that has an order has max().
        let text = format!(
            "SELECT (SELECT {n} FROM {} WHERE {n} IS NOT NULL ORDER BY 1 DESC LIMIT 1)::text AS last",
            self.table.source()
        );
        Ok(self.read_one(&text).await?.try_get("last")?)
    }

    /// Selects the rows up to a result of [`Reader::last`].
    pub(super) fn up_to(&self, last: Option<&str>) -> Predicate {
        last.map_or(Predicate::None, |last| self.order_by().compared("<=", last))
    }

    /// Returns at most `limit` events, and no further one after `most_bytes`: the newest ones first, if
    /// an index finds them. The server cancels a statement after `within`.
    pub async fn some_rows(
        &self,
        limit: u32,
        most_bytes: usize,
        within: Duration,
    ) -> anyhow::Result<Vec<Vec<u8>>> {
        // The server sends all rows up to its limit, whether they are kept or not. So a few show first how many fit.
        const FEW: u32 = 10;
        let few = self.first_rows(limit.min(FEW), most_bytes, within).await?;
        if limit <= FEW || few.len() < FEW as usize {
            return Ok(few);
        }
        let smallest = few.into_iter().map(|row| row.len()).min();
        let fitting = most_bytes.div_ceil(smallest.unwrap_or_default().max(1));
        if fitting < limit as usize {
            let rows = self.first_rows(fitting as u32, most_bytes, within).await?;
            // Smaller rows behind the first ones can leave most of the room unused.
            if rows.len() < fitting || rows.iter().map(Vec::len).sum::<usize>() > most_bytes / 2 {
                return Ok(rows);
            }
        }
        self.first_rows(limit, most_bytes, within).await
    }

    async fn first_rows(
        &self,
        limit: u32,
        most_bytes: usize,
        within: Duration,
    ) -> anyhow::Result<Vec<Vec<u8>>> {
        let order = match self.order() {
            Order::Indexed => format!("ORDER BY {} DESC", self.table.order_by.quoted()),
            Order::None | Order::There => String::new(),
        };
        let scope = Scope::quick(self.table.events());
        let mut walk = Walk::new(self, scope, Direction::Down).with_timeout(within);
        let mut rows: Vec<Vec<u8>> = Vec::new();
        let mut bytes = 0;
        while rows.len() < limit as usize && bytes < most_bytes && !walk.is_done() {
            let complete = rows.len();
            let clauses = format!("{order} LIMIT {}", limit as usize - complete);
            let keep = |tuple: Vec<u8>| {
                if bytes < most_bytes {
                    bytes += tuple.len();
                    rows.push(tuple);
                }
                Ok(())
            };
            if walk.copy(&self.table.select_list(), &clauses, keep).await?
                == Some(RangeEnd::GaveWay)
            {
                bytes -= rows.drain(complete..).map(|row| row.len()).sum::<usize>();
            }
        }
        Ok(rows)
    }

    /// Passes on the events that have one of these values of `order_by`, some perhaps twice.
    pub async fn read_at(
        &self,
        values: &[&str],
        on_row: impl FnMut(Vec<u8>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let n = self.table.order_by.quoted();
        let values = Vec::from_iter(values.iter().map(|value| literal(value))).join(", ");
        let scope = Scope::events(self, predicate!("{n} IN ({values})"));
        Walk::new(self, scope, Direction::Up)
            .copy_all(&self.table.select_list(), "", on_row)
            .await
    }

    fn select_events(&self) -> String {
        let (columns, source) = (self.table.select_list(), self.table.source());
        format!(
            "SELECT {columns} FROM {source} WHERE {}",
            self.table.events()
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
