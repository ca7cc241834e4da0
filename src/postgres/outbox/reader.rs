//! The outbox table's own rows, each as the tuple that the stream would have brought.

use std::{sync::Arc, time::Duration};

use tokio_postgres::{Client, Row, error::SqlState, types::Type};

use crate::{
    core::{
        record::{
            column_types::FIRST_OF_USERS,
            mapping::{Mapping, Role},
            path::Path,
            relation::{Shape, Types},
        },
        wal::pgoutput::{Column, Relation},
    },
    error::{Exit, Stop},
    postgres::{
        client::{
            conninfo::ConnInfo,
            error::{explain, row_security_fix},
            quote::{self, ident, table},
            sql,
        },
        outbox::{columns, copy::Rows, read_only},
        slot::{condition, tables::no_table},
    },
    stop,
    table_name::TableName,
};

/// Before the name of a column's collation, where equal texts may differ.
pub const COLLATE: &str = " COLLATE ";

/// The users' types, each with the type that it is a domain over, domains over domains included; all
/// others with themselves.
pub fn types() -> String {
    format!(
        "WITH RECURSIVE base (oid, under) AS (
           SELECT t.oid, t.oid FROM pg_catalog.pg_type t WHERE t.oid >= {FIRST_OF_USERS}
           UNION ALL SELECT b.oid, t.typbasetype FROM base b JOIN pg_catalog.pg_type t ON t.oid = b.under WHERE t.typtype = 'd')
         SELECT b.oid, b.under FROM base b JOIN pg_catalog.pg_type t ON t.oid = b.under WHERE t.typtype <> 'd'"
    )
}

pub async fn known_types(client: &Client) -> anyhow::Result<Types> {
    let mut users: Vec<(u32, u32)> = Vec::new();
    for row in client.query_typed(&types(), &[]).await.map_err(explain)? {
        users.push((row.try_get(0)?, row.try_get(1)?));
    }
    Ok(Types::new(users.into_iter()))
}

/// A connection that reads the table, and nothing else.
pub struct Reader {
    pub(in crate::postgres) client: Client,
    pub(in crate::postgres) name: TableName,
    /// Without tables that inherit from it: those are configured themselves, or refused.
    only: bool,
    pub(in crate::postgres) columns: Vec<Column>,
    /// As people read them.
    pub types: Vec<String>,
    /// The same, with each domain replaced by the type that it is over.
    pub base_types: Vec<String>,
    known: Types,
    pub(in crate::postgres) order_by: String,
    pub order: Order,
    /// The OID of that column's type, or of the type that its domain is over.
    pub(in crate::postgres) order_type: u32,
    /// No two rows have the same value in it, as far as the catalogue tells.
    pub(in crate::postgres) is_unique: bool,
    /// Rows may have none in it.
    pub(in crate::postgres) has_nulls: bool,
    /// What tells rows with the same value apart, as SQL.
    pub(in crate::postgres) ties: Vec<String>,
    pub(in crate::postgres) time_column: Option<String>,
    /// Conditions that rows have to meet, as SQL.
    pub(in crate::postgres) within: Vec<String>,
    pub shape: Arc<Shape>,
}

/// As SQL: column `a` is an identity, or its default comes from a sequence.
pub const RISES: &str = "(a.attidentity <> '' OR EXISTS (SELECT FROM pg_catalog.pg_attrdef d
    WHERE d.adrelid = a.attrelid AND d.adnum = a.attnum AND pg_catalog.pg_get_expr(d.adbin, d.adrelid) LIKE 'nextval(%'))";

/// As SQL: an index lets no two rows of table `c` share a value of column `a`.
pub const UNIQUE: &str = "EXISTS (SELECT FROM pg_catalog.pg_index i
    WHERE i.indrelid = c.oid AND i.indisunique AND i.indisvalid AND i.indnkeyatts = 1 AND i.indkey[0] = a.attnum AND i.indpred IS NULL)";

/// As SQL: an index of table `c` gives its rows in the order of column `a`. One for hashes or patterns doesn't.
const ORDERED: &str = "EXISTS (SELECT FROM pg_catalog.pg_index i
      JOIN pg_catalog.pg_opclass o ON o.oid = i.indclass[0] JOIN pg_catalog.pg_am m ON m.oid = o.opcmethod
    WHERE i.indrelid = c.oid AND i.indkey[0] = a.attnum AND i.indisvalid AND i.indpred IS NULL
      AND m.amname = 'btree' AND o.opcdefault AND i.indcollation[0] = a.attcollation)";

/// The column that orders the rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// The table has none of that name, or none is configured.
    None,
    There,
    /// A B-tree index begins with it: a few of the newest rows are found quickly.
    Indexed,
}

impl Reader {
    /// Refuses what cannot be read: a missing right, or a column that is missing.
    pub async fn open(
        info: &ConnInfo,
        mapping: &Arc<Mapping>,
        application: &str,
    ) -> anyhow::Result<Reader> {
        Reader::open_within(info, mapping, application, Duration::ZERO).await
    }

    /// The server ends a statement, an idle transaction or a write after `limit`, unless that is zero. So a reader that was given up
    /// does not keep its snapshot and its lock on the table, even if the server never hears of that.
    pub async fn open_within(
        info: &ConnInfo,
        mapping: &Arc<Mapping>,
        application: &str,
        limit: Duration,
    ) -> anyhow::Result<Reader> {
        let reader = Reader::describe(info, mapping, application).await?;
        if !limit.is_zero() {
            let limit = i32::try_from(limit.as_millis()).unwrap_or(i32::MAX);
            let limits = format!(
                "SET statement_timeout = {limit}; SET idle_in_transaction_session_timeout = {limit}; SET tcp_user_timeout = {limit}"
            );
            reader
                .client
                .batch_execute(&limits)
                .await
                .map_err(explain)?;
        }
        if reader.order == Order::None {
            return Err(no_order(mapping).into());
        }
        reader.may_read(&info.user).await?;
        Ok(reader)
    }

    /// Reads only what the catalogue says.
    pub async fn describe(
        info: &ConnInfo,
        mapping: &Arc<Mapping>,
        application: &str,
    ) -> anyhow::Result<Reader> {
        let client = sql::connect(info, application).await?;
        sql::without_time_limits(&client).await.map_err(explain)?;
        Reader::describe_on(client, mapping).await
    }

    /// The same within the time limits of this session. Even the catalogue waits for a table that is locked.
    pub async fn describe_on(client: Client, mapping: &Arc<Mapping>) -> anyhow::Result<Reader> {
        // A transaction may wait for a slow caller. Of an SQL_ASCII database the bytes are taken as they are, as in the stream.
        let settings =
            "SELECT pg_catalog.set_config('idle_in_transaction_session_timeout', '0', false),
            CASE WHEN pg_catalog.current_setting('server_encoding') = 'SQL_ASCII'
              THEN pg_catalog.set_config('client_encoding', 'SQL_ASCII', false) END";
        client.query_typed(settings, &[]).await.map_err(explain)?;
        let order_by = [mapping.order_by.as_str()];
        let paths = mapping.all_columns().filter_map(Path::parse);
        let wanted = mapping.all_columns().chain(paths.map(|path| path.column));
        let wanted: Vec<&str> = wanted.chain(order_by).collect();
        let text = format!("SELECT a.attname::text, a.atttypid::bigint, a.attname = ANY ($3),
              pg_catalog.format_type(a.atttypid, a.atttypmod) || coalesce((SELECT '{COLLATE}' || collname FROM pg_catalog.pg_collation o
                WHERE o.oid = a.attcollation AND NOT collisdeterministic), ''),
              {ORDERED},
              c.relkind = 'r',
              {UNIQUE},
              {RISES}, NOT a.attnotnull,
              EXISTS (SELECT FROM pg_catalog.pg_index i WHERE i.indrelid = c.oid AND i.indisprimary AND a.attnum = ANY (i.indkey::int2[])),
              pg_catalog.format_type(coalesce(b.under, a.atttypid), NULL)
            FROM pg_catalog.pg_attribute a
              JOIN pg_catalog.pg_class c ON c.oid = a.attrelid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
              LEFT JOIN ({}) b ON b.oid = a.atttypid
            WHERE n.nspname = $1 AND c.relname = $2 AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum", types());
        let TableName { schema, name } = &mapping.table;
        let rows = client
            .query_typed(
                &text,
                &[
                    (schema, Type::TEXT),
                    (name, Type::TEXT),
                    (&wanted, Type::TEXT_ARRAY),
                ],
            )
            .await
            .map_err(|error| match error.code() {
                Some(&SqlState::LOCK_NOT_AVAILABLE) => stop!(
                    Exit::Grace,
                    "cannot look at table {}: another session holds it for longer than --timeout",
                    table(&mapping.table)
                )
                .into(),
                _ => explain(error),
            })?;
        let (mut columns, mut types, mut order) = (Vec::new(), Vec::new(), Order::None);
        let (mut only, mut ties, mut base_types) = (false, Vec::new(), Vec::new());
        let (mut order_type, mut is_unique, mut is_key, mut has_nulls) = (0, false, false, true);
        for row in rows {
            only = row.try_get(5)?;
            let name: String = row.try_get(0)?;
            if name != mapping.order_by && row.try_get(9)? {
                ties.push(ident(&name));
            }
            if name == mapping.order_by {
                order_type = u32::try_from(row.try_get::<_, i64>(1)?)?;
                (is_key, has_nulls) = (row.try_get(6)?, row.try_get(8)?);
                is_unique = is_key || row.try_get(7)?;
                order = match row.try_get(4)? {
                    true => Order::Indexed,
                    false => Order::There,
                };
            }
            if row.try_get(2)? {
                let type_oid = u32::try_from(row.try_get::<_, i64>(1)?)?;
                columns.push(Column { name, type_oid });
                types.push(row.try_get(3)?);
                base_types.push(row.try_get(10)?);
            }
        }
        if is_key && !has_nulls {
            ties.clear();
        } else if ties.is_empty() {
            ties.extend(["tableoid", "ctid"].map(str::to_owned));
        }
        let occurred_at = mapping.column(Role::OccurredAt);
        let time_column = occurred_at.or(mapping.timestamp.as_deref());
        let known = known_types(&client).await?;
        let relation = Relation {
            id: 0,
            namespace: schema.clone(),
            name: name.clone(),
            columns,
        };
        let declared = columns::declared(&client, mapping).await?;
        let shape = Arc::new(Shape::declared(&relation, &declared, mapping, &known));
        Ok(Reader {
            client,
            name: mapping.table.clone(),
            only,
            columns: relation.columns,
            types,
            base_types,
            order_by: mapping.order_by.clone(),
            order,
            order_type: known.base(order_type),
            known,
            is_unique,
            has_nulls,
            ties,
            time_column: time_column.map(str::to_owned),
            within: mapping.condition.iter().map(|c| format!("({c})")).collect(),
            shape,
        })
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The OID of a mapped column's type, or of the type that its domain is over.
    pub(in crate::postgres) fn base_type(&self, column: &str) -> Option<u32> {
        let found = self.columns.iter().find(|found| found.name == column)?;
        Some(self.known.base(found.type_oid))
    }

    /// A mapped column or path, as SQL. `row` stands before the column, as `"o."` does.
    pub(in crate::postgres) fn value(&self, row: &str, name: &str) -> String {
        quote::value(row, name, |column| self.base_type(column))
    }

    /// Rights are looked at even for no rows.
    pub async fn may_read(&self, role: &str) -> anyhow::Result<()> {
        let select = format!("{} LIMIT 0", self.select());
        let tried = match read_only::begin(&self.client, &self.name).await {
            Ok(true) => self.client.batch_execute(&select).await,
            Ok(false) => return Err(no_table(&self.name).into()),
            Err(error) => Err(error),
        };
        self.end().await?;
        let Err(error) = tried else {
            return Ok(());
        };
        let (outbox, schema) = (table(&self.name), ident(&self.name.schema));
        let role = ident(role);
        if let Some(fix) = row_security_fix(&error, &role) {
            let cause = explain(error);
            return Err(stop!(
                Exit::Error,
                "cannot read the rows of {outbox}: {cause:#}; {fix}"
            )
            .into());
        }
        Err(match error.code() {
            Some(&SqlState::INSUFFICIENT_PRIVILEGE) => stop!(
                Exit::Error,
                "cannot read the rows of {outbox}: {:#}; let its owner run `GRANT USAGE ON SCHEMA {schema} TO {role}; \
                 GRANT SELECT ON {outbox} TO {role}`",
                explain(error)
            )
            .into(),
            _ => explain(error).context(format!("cannot read the rows of {outbox}")),
        })
    }

    /// Every row that follows is of this moment.
    pub async fn begin(&self) -> anyhow::Result<()> {
        let is_table = read_only::begin(&self.client, &self.name).await;
        match is_table.map_err(explain) {
            Ok(true) => Ok(()),
            Ok(false) => Err(no_table(&self.name).into()),
            Err(error) => Err(error.context(format!("cannot read table {}", table(&self.name)))),
        }
    }

    /// Lets go of the snapshot and the locks.
    pub async fn end(&self) -> anyhow::Result<()> {
        let ended = self.client.batch_execute("ROLLBACK").await;
        ended.map_err(explain)
    }

    /// Runs a query of the table that returns one row, in a transaction of its own.
    pub(in crate::postgres) async fn read_one(&self, query: &str) -> anyhow::Result<Row> {
        self.begin().await?;
        let row = self.client.query_typed_one(query, &[]).await;
        self.end().await?;
        row.map_err(explain)
    }

    fn select(&self) -> String {
        format!(
            "SELECT {} FROM {} WHERE {}",
            self.columns(),
            self.source(),
            self.within()
        )
    }

    /// What rows are read from, as SQL.
    pub(in crate::postgres) fn source(&self) -> String {
        let only = if self.only { "ONLY " } else { "" };
        format!("{only}{}", table(&self.name))
    }

    /// True of the events among the rows of which `sql` is true, as SQL. The table may have no alias.
    pub(in crate::postgres) fn events(&self, sql: &str) -> String {
        condition::and(sql, self.shape.mapping.condition.as_deref())
    }

    pub(in crate::postgres) fn columns(&self) -> String {
        let columns: Vec<_> = self.columns.iter().map(|c| ident(&c.name)).collect();
        columns.join(", ")
    }

    /// How many rows were asked for.
    pub async fn count(&self) -> anyhow::Result<u64> {
        self.count_where(&self.within()).await
    }

    pub(in crate::postgres) async fn count_where(&self, condition: &str) -> anyhow::Result<u64> {
        let source = self.source();
        let text = format!("SELECT pg_catalog.count(*) FROM {source} WHERE {condition}");
        let rows = self.client.query_typed(&text, &[]).await.map_err(explain)?;
        Ok(rows[0].try_get::<_, i64>(0)?.try_into()?)
    }

    /// Some rows of this moment, at most `limit`: the newest ones where an index finds them. Gives up
    /// after `within`. Begins a transaction.
    pub async fn some_rows(&self, limit: u32, within: Duration) -> anyhow::Result<Rows> {
        self.begin().await?;
        let timeout = format!("SET statement_timeout = {}", within.as_millis());
        self.client.batch_execute(&timeout).await.map_err(explain)?;
        let order = match self.order {
            Order::Indexed => format!(" ORDER BY {} DESC", ident(&self.order_by)),
            Order::None | Order::There => String::new(),
        };
        self.copy(&format!("{}{order} LIMIT {limit}", self.select()))
            .await
    }

    pub(in crate::postgres) async fn copy(&self, select: &str) -> anyhow::Result<Rows> {
        Rows::of(&self.client, select).await.map_err(explain)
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
