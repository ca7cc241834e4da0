//! The table of delayed events: how it is created, and what waits in it. [`layout`] matches its
//! columns with the outbox's, and [`mover`] moves the rows that are due.

pub mod layout;
pub mod mover;

use jiff::Timestamp;
use tokio_postgres::{Client, Error, error::SqlState};

use self::layout::Layout;
use crate::{
    base::{
        error::{Exit, Stop},
        fix::{Fix, FixId, RunAs},
    },
    config::Delayed,
    core::record::path::Path,
    postgres::client::{
        error::{explain, unless_denied},
        quote::{ident, literal, table},
    },
    stop,
};

/// As SQL: the database's clock has reached the row's time.
const IS_DUE: &str = "due_at <= pg_catalog.now()";

/// As SQL: the outbox refused the row a minute ago, or the row was rescheduled since.
const IS_TO_RETRY: &str = "failed_at < greatest(due_at, pg_catalog.now() - interval '1 minute')";

/// Refused rows are counted among this many of the oldest due rows, so that a backlog stays cheap.
const COUNTED_ROWS: u32 = 100_000;

/// `check` looks at this many rows.
const SAMPLE_ROWS: u32 = 1000;

/// Returns the statement that creates the table unless it exists. It copies the outbox's definition
/// on the server, so it fits any outbox. As one block it cannot drop a column of an existing table.
pub fn create_sql(delayed: &Delayed) -> String {
    let (name, outbox) = (table(&delayed.table), table(&delayed.outbox));
    let renewed = delayed.renewed_columns().map(String::as_str);
    let drops: Vec<_> = renewed
        .chain(Delayed::OWN_COLUMNS)
        .map(|column| format!("DROP IF EXISTS {} CASCADE", ident(column)))
        .collect();
    let unique = match Path::parse(&delayed.event_id) {
        None => format!(",\n    ADD UNIQUE ({})", ident(&delayed.event_id)),
        Some(_) => String::new(),
    };
    let body = format!(
        "BEGIN
  IF pg_catalog.to_regclass({quoted}) IS NOT NULL THEN RETURN; END IF;
  SET LOCAL client_min_messages = warning;
  CREATE TABLE {name} (LIKE {outbox} INCLUDING DEFAULTS INCLUDING IDENTITY INCLUDING GENERATED);
  ALTER TABLE {name}
    {drops};
  ALTER TABLE {name}
    ADD no bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    ADD due_at timestamp with time zone NOT NULL,
    ADD failed_at timestamp with time zone,
    ADD error text{unique};
  CREATE INDEX ON {name} (due_at, no);
END",
        quoted = literal(&name),
        drops = drops.join(",\n    "),
    );
    let mut tag = String::from("delayed");
    while body.contains(&format!("${tag}$")) {
        tag.push('_');
    }
    format!("DO ${tag}$ {body} ${tag}$;")
}

/// Returns the statements that let `role` move the events.
pub fn grants_sql(delayed: &Delayed, role: &str) -> [String; 3] {
    let role = ident(role);
    [
        format!("USAGE ON SCHEMA {}", ident(&delayed.table.schema)),
        format!("SELECT, UPDATE, DELETE ON {}", table(&delayed.table)),
        format!("INSERT ON {}", table(&delayed.outbox)),
    ]
    .map(|right| format!("GRANT {right} TO {role};"))
}

/// Creates the table if it is missing, and returns whether it was. One that would not fit the
/// outbox is not left behind.
pub async fn create(client: &Client, delayed: &Delayed, role: &str) -> anyhow::Result<bool> {
    if layout::exists(client, delayed).await.map_err(explain)? {
        return Ok(false);
    }
    let (name, schema) = (table(&delayed.table), ident(&delayed.table.schema));
    let created = async {
        let statements = format!("BEGIN; {}", create_sql(delayed));
        let made = client.batch_execute(&statements).await;
        made.map_err(|error| match error.code() {
            Some(&SqlState::INVALID_SCHEMA_NAME) => stop!(
                Exit::Usage,
                "schema {schema} of `outbox.delayed` does not exist"
            )
            .with_fix(
                ": ",
                Fix::steps(FixId::CreateTableSchema)
                    .text("create it with ")
                    .sql(RunAs::DatabaseOwner, format!("CREATE SCHEMA {schema}")),
            )
            .into(),
            _ => unless_denied(error, &format!("create table {name}"), || {
                let role = ident(role);
                Fix::steps(FixId::GrantCreateTable)
                    .text(
                        "let the outbox's owner run what `walpost init --print-sql --as owner` \
                         prints, or ",
                    )
                    .sql(
                        RunAs::TableOwner,
                        format!(
                            "GRANT USAGE ON SCHEMA {schema} TO {role}; GRANT CREATE ON SCHEMA \
                             {schema} TO {role}"
                        ),
                    )
            }),
        })?;
        let layout = Layout::query(client, delayed).await.map_err(explain)??;
        if layout.lacks_row_security {
            let (what, fix) = without_row_security(delayed);
            tracing::warn!("{what}: {fix}");
        }
        anyhow::Ok(true)
    };
    let created = created.await;
    let end = if created.is_ok() {
        "COMMIT"
    } else {
        "ROLLBACK"
    };
    client.batch_execute(end).await.map_err(explain)?;
    created
}

/// Returns finding and fix for a table that lacks its outbox's row-level security. The policies
/// are not copied: those of an outbox rarely allow a DELETE, which would then cancel nothing.
pub fn without_row_security(delayed: &Delayed) -> (String, String) {
    let (name, outbox) = (table(&delayed.table), table(&delayed.outbox));
    let what = format!(
        "delayed table {name} lacks the row-level security of {outbox}, so each role with rights on it can read and schedule the events of all"
    );
    let fix =
        format!("create policies for it, and run `ALTER TABLE {name} ENABLE ROW LEVEL SECURITY`");
    (what, fix)
}

/// Explains why a statement on the two tables failed, with the repair if there is a known one.
pub fn explain_failure(error: Error, delayed: &Delayed, role: &str) -> anyhow::Error {
    let doing = format!("move the delayed events of {}", table(&delayed.table));
    match error.code() {
        Some(&SqlState::UNDEFINED_TABLE) => {
            let cause = explain(error);
            anyhow::anyhow!("cannot {doing}: {cause:#}; `walpost check` prints the repair")
        }
        Some(&SqlState::LOCK_NOT_AVAILABLE) => {
            anyhow::anyhow!("cannot {doing}: another session holds a lock on it, or in the outbox")
        }
        _ => unless_denied(error, &doing, || {
            Fix::steps(FixId::GrantDelayed)
                .sql(RunAs::TableOwner, grants_sql(delayed, role).join(" "))
        }),
    }
}

/// What is due in a table, by the database's clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backlog {
    /// For how long the oldest row that was not refused has been due.
    pub overdue_seconds: Option<f64>,
    pub failed_rows: u64,
    pub has_retries: bool,
    pub next_due_at: Option<Timestamp>,
}

/// Reads only the due rows and the next one, through the index on `due_at`.
pub async fn backlog(client: &Client, delayed: &Delayed) -> Result<Backlog, Error> {
    let name = table(&delayed.table);
    let text = format!(
        "SELECT (SELECT extract(epoch FROM pg_catalog.now() - greatest(due_at, 'epoch'))::float8
             FROM {name} WHERE {IS_DUE} AND failed_at IS NULL ORDER BY due_at LIMIT 1) AS overdue,
           (SELECT extract(epoch FROM due_at)::float8 FROM {name} WHERE due_at > pg_catalog.now() ORDER BY due_at LIMIT 1) AS next,
           count(failed_at) AS failed, count(*) FILTER (WHERE {IS_TO_RETRY}) > 0 AS has_retries
         FROM (SELECT due_at, failed_at FROM {name} WHERE {IS_DUE} ORDER BY due_at LIMIT {COUNTED_ROWS}) AS due"
    );
    let row = client.query_typed_one(&text, &[]).await?;
    Ok(Backlog {
        overdue_seconds: row.try_get("overdue")?,
        failed_rows: row.try_get::<_, i64>("failed")?.cast_unsigned(),
        has_retries: row.try_get("has_retries")?,
        next_due_at: row.try_get::<_, Option<f64>>("next")?.and_then(time),
    })
}

/// Converts seconds since 1970. Returns `None` for infinity.
fn time(seconds: f64) -> Option<Timestamp> {
    Timestamp::from_millisecond((seconds * 1000.0).round() as i64).ok()
}

/// An event in the delayed table.
pub struct Scheduled {
    pub event_id: String,
    /// `None`: the time is infinite.
    pub due_at: Option<Timestamp>,
    pub is_due: bool,
    /// Why the outbox refused the row.
    pub error: Option<String>,
}

/// Finds an event by one of the spellings of its id.
pub async fn find(
    client: &Client,
    delayed: &Delayed,
    spellings: &[String],
) -> anyhow::Result<Option<Scheduled>> {
    let name = table(&delayed.table);
    let failed = |error| explain(error).context(format!("cannot search table {name}"));
    let id = layout::event_id_sql(client, delayed).await;
    let id = id.map_err(failed)??;
    for spelling in spellings {
        // A constant without a type takes the column's, so the index serves.
        let text = format!(
            "SELECT {id}::text AS id, extract(epoch FROM due_at)::float8 AS due_at, {IS_DUE} AS is_due,
               CASE WHEN failed_at IS NOT NULL THEN error::text END AS error
             FROM {name} WHERE {id} = {} LIMIT 1",
            literal(spelling)
        );
        let rows = match client.query_typed(&text, &[]).await {
            // No value of the column's type is written like this.
            Err(error) if error.code().is_some_and(|c| c.code().starts_with("22")) => continue,
            rows => rows.map_err(failed)?,
        };
        if let Some(row) = rows.first() {
            return Ok(Some(Scheduled {
                event_id: row.try_get("id")?,
                due_at: time(row.try_get("due_at")?),
                is_due: row.try_get("is_due")?,
                error: row.try_get("error")?,
            }));
        }
    }
    Ok(None)
}

/// Returns whether a sampled row does not meet the outbox's `where`.
pub async fn has_excluded_rows(
    client: &Client,
    delayed: &Delayed,
    condition: &str,
) -> Result<bool, Error> {
    let text = format!(
        "SELECT FROM (SELECT * FROM {} LIMIT {SAMPLE_ROWS}) AS {} WHERE ({condition}) IS NOT TRUE LIMIT 1",
        table(&delayed.table),
        ident(&delayed.outbox.name)
    );
    Ok(!client.query_typed(&text, &[]).await?.is_empty())
}

fn missing(delayed: &Delayed) -> Stop {
    stop!(
        Exit::Usage,
        "table {} of the setting `delayed` does not exist",
        table(&delayed.table)
    )
    .with_fix(
        ": ",
        Fix::steps(FixId::CreateTable)
            .text("run ")
            .walpost("init --create-table"),
    )
}
