//! What a refused login or statement means, told apart by SQLSTATE alone: messages are translated
//! and change. <https://www.postgresql.org/docs/current/errcodes-appendix.html>

use anyhow::anyhow;
use tokio_postgres::error::{DbError, SqlState};

use super::{conninfo::ConnInfo, quote::ident, server_error::ServerError};
use crate::{
    base::{
        error::{Exit, Failure, Stop},
        fix::{Fix, FixId, RunAs},
    },
    stop,
};

/// Follows a statement that needs a superuser: the alternative on managed servers.
pub const ON_MANAGED: &str = "; managed servers (RDS, Aurora, Cloud SQL, Azure) have their own command: `walpost docs platforms`";

/// The fix for a missing privilege whose statement has none of its own.
pub const ASK_CHECK: &str = "`walpost check` prints the missing grants";

/// An error of the server in walpost's words, which keeps the SQLSTATE for [`sqlstates`].
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct SqlStateError {
    pub text: String,
    /// A failed login has one for each host that has refused it.
    pub codes: Vec<SqlState>,
}

impl SqlStateError {
    pub fn new(code: &SqlState, text: String) -> Self {
        let codes = vec![code.clone()];
        SqlStateError { text, codes }
    }
}

/// Returns the SQLSTATEs behind an error of any connection. [`ServerError::code_of`] finds only that of a replication
/// connection, so that another connection's error cannot pass for a failure of the stream.
pub fn sqlstates(error: &anyhow::Error) -> &[SqlState] {
    let codes = error.chain().find_map(|cause| {
        let worded = cause
            .downcast_ref::<SqlStateError>()
            .or_else(|| Some(&cause.downcast_ref::<PermissionDenied>()?.0))
            .or_else(|| Some(&cause.downcast_ref::<CannotConnectNow>()?.0));
        if let Some(error) = worded {
            return Some(&error.codes[..]);
        }
        let code = cause.downcast_ref().map(DbError::code);
        code.or_else(|| Some(&cause.downcast_ref::<ServerError>()?.code))
            .map(std::slice::from_ref)
    });
    codes.unwrap_or_default()
}

/// The server refused a statement for lack of a privilege.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct PermissionDenied(SqlStateError);

/// A login that failed.
#[derive(Debug)]
pub struct Refused {
    pub failure: Failure,
    /// Worth a try with TLS instead of without, or the other way round, if `sslmode` has both.
    pub other_way: bool,
}

/// The server is there and takes no connection now. While a stream is open it means that the server
/// is stopping.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CannotConnectNow(pub SqlStateError);

/// What was being done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum During {
    Login,
    /// Login with `replication=database`.
    ReplicationLogin,
    Statement,
}

/// Whom an error concerns; its text is put before the server's.
pub struct Who<'a> {
    /// `host:port` or a socket's path; `None` where the connection isn't named any more.
    pub host: Option<String>,
    pub info: &'a ConnInfo,
}

impl std::fmt::Display for Who<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(host) = &self.host {
            write!(f, "{host}: ")?;
        }
        write!(
            f,
            "database {}, user {}",
            self.info.database, self.info.user
        )
    }
}

/// Sorts an error of the server. `message` is the server's text.
///
/// A refused login or an unknown database is a typing error until this process has logged in for
/// the first time, and passes later: the password may be about to change. Everything unknown
/// passes too. Objects that don't exist are the caller's: it knows which command makes them.
pub fn classify(code: &SqlState, message: &str, during: During, who: &Who) -> Failure {
    let info = who.info;
    let text = |advice: &str| {
        let semicolon = if advice.is_empty() { "" } else { "; " };
        let text = format!("{who}: {message} ({}){semicolon}{advice}", code.code());
        anyhow::Error::new(SqlStateError::new(code, text))
    };
    let typing_error = |advice: &str| match info.is_first() {
        true => Failure::Fatal(stop!(Exit::Error, "{}", text(advice))),
        false => Failure::Transient(text(advice)),
    };
    let login = during != During::Statement;
    let (user, database) = (ident(&info.user), ident(&info.database));
    match code {
        c if login
            && (*c == SqlState::INVALID_PASSWORD
                || *c == SqlState::INVALID_AUTHORIZATION_SPECIFICATION) =>
        {
            typing_error(&match info.password_source_name() {
                Some(source) => {
                    format!(
                        "check the user in postgres.url, the password from {source}, and pg_hba.conf"
                    )
                }
                None => "check user and password in postgres.url, and pg_hba.conf".into(),
            })
        }
        c if login && *c == SqlState::INVALID_CATALOG_NAME => {
            typing_error("check the database in postgres.url")
        }
        c if login && *c == SqlState::PROTOCOL_VIOLATION => typing_error(
            "connect to PostgreSQL itself, not to a connection pooler: walpost needs sessions of its own",
        ),
        c if *c == SqlState::INSUFFICIENT_PRIVILEGE => {
            let stop = Stop::new(Exit::Error, text(""));
            Failure::Fatal(match during {
                During::Login => stop.with_fix(
                    "; as its owner: ",
                    Fix::steps(FixId::GrantConnect).sql(
                        RunAs::DatabaseOwner,
                        format!("GRANT CONNECT ON DATABASE {database} TO {user}"),
                    ),
                ),
                During::ReplicationLogin => stop.with_fix(
                    "; as a superuser: ",
                    Fix::steps(FixId::GrantReplication)
                        .sql(RunAs::Superuser, format!("ALTER ROLE {user} REPLICATION"))
                        .text(ON_MANAGED),
                ),
                During::Statement => stop.with_fix(
                    "; ",
                    &format!("role {user} lacks the right, and {ASK_CHECK}"),
                ),
            })
        }
        c if *c == SqlState::TOO_MANY_CONNECTIONS => {
            let setting = match during {
                During::ReplicationLogin => "max_wal_senders",
                _ => "max_connections",
            };
            let advice = format!(
                "end other connections, raise {setting} (ALTER SYSTEM SET {setting} = …, then restart the server) \
                or the role's limit (ALTER ROLE {user} CONNECTION LIMIT -1)"
            );
            Failure::Transient(text(&advice))
        }
        c if *c == SqlState::CANNOT_CONNECT_NOW => {
            let text = text("the server is starting, stopping or recovering");
            Failure::Transient(CannotConnectNow(SqlStateError::new(code, text.to_string())).into())
        }
        c if *c == SqlState::READ_ONLY_SQL_TRANSACTION => Failure::Transient(text(
            "the server is a standby, or default_transaction_read_only is on; target_session_attrs=primary selects the primary",
        )),
        _ => Failure::Transient(text("")),
    }
}

/// A failed statement; `doing` is a verb phrase such as "read the slot".
pub fn of_statement(error: tokio_postgres::Error, doing: &str, info: &ConnInfo) -> Failure {
    let who = Who { host: None, info };
    match error.as_db_error() {
        Some(db) => classify(
            db.code(),
            &format!("cannot {doing}: {}", message(db)),
            During::Statement,
            &who,
        ),
        None => Failure::Transient(anyhow!(error).context(format!("{who}: cannot {doing}"))),
    }
}

/// The same for a statement that writes an event's data.
pub fn of_write(error: tokio_postgres::Error, doing: &str, info: &ConnInfo) -> Failure {
    let Some(db) = error.as_db_error() else {
        return of_statement(error, doing, info);
    };
    let (text, code) = (without_data(db), format!(" ({})", db.code().code()));
    let text = format!("cannot {doing}: {}", text.trim_end_matches(&code));
    classify(
        db.code(),
        &text,
        During::Statement,
        &Who { host: None, info },
    )
}

pub(super) fn message(error: &tokio_postgres::error::DbError) -> String {
    let detail = error.detail().map(|detail| format!(" ({detail})"));
    format!("{}{}", error.message(), detail.unwrap_or_default())
}

/// A server's error with its SQLSTATE and detail, which tokio-postgres' own text leaves out.
pub fn explain(error: tokio_postgres::Error) -> anyhow::Error {
    let Some(db) = error.as_db_error() else {
        return error.into();
    };
    let detail = db
        .detail()
        .map_or_else(String::new, |detail| format!(": {detail}"));
    let place = place_of_unknown_name(db).unwrap_or_default();
    let text = format!("{} ({}){detail}{place}", db.message(), db.code().code());
    let error = SqlStateError::new(db.code(), text);
    if *db.code() == SqlState::INSUFFICIENT_PRIVILEGE {
        return PermissionDenied(error).into();
    }
    error.into()
}

/// Says in which function the server missed a name. A trigger's function runs with our `search_path`,
/// so it can miss what other sessions find.
fn place_of_unknown_name(error: &DbError) -> Option<String> {
    let unknown = [
        SqlState::UNDEFINED_TABLE,
        SqlState::UNDEFINED_FUNCTION,
        SqlState::UNDEFINED_OBJECT,
    ];
    let context = error.where_().filter(|_| unknown.contains(error.code()))?;
    Some(format!(
        ", in {}. walpost sets its own search_path, so a trigger's function must name the schema",
        context.lines().next()?
    ))
}

/// Describes the error of a statement that has an event's data, without that data. The server's
/// message is kept where it names only objects and the server's state; otherwise the result has
/// the SQLSTATE, and the table, column and constraint.
pub fn without_data(error: &DbError) -> String {
    let code = error.code().code();
    // A function can raise any code with any text.
    let is_raised = error.file().is_some_and(|file| {
        ["pl_", "plpy", "plperl", "pltcl"]
            .iter()
            .any(|language| file.starts_with(language))
    });
    // A name or a statement that is made of the event's values has no fixed place in the source.
    let is_dynamic =
        |context: &str| context.contains("EXECUTE") || context.contains("RETURN QUERY");
    let is_in_source = error.position().is_some() && !error.where_().is_some_and(is_dynamic);
    let is_safe = match code.get(..2).unwrap_or_default() {
        "08" | "25" | "40" | "53" | "55" | "57" | "58" => true,
        "42" => is_in_source || *error.code() == SqlState::INSUFFICIENT_PRIVILEGE,
        _ => false,
    };
    if is_safe && !is_raised {
        return format!("{} ({code})", error.message());
    }
    let names = [
        ("table", error.table()),
        ("column", error.column()),
        ("constraint", error.constraint()),
    ];
    let names = names.into_iter().filter(|_| !is_raised);
    let names = names.filter_map(|(kind, name)| Some(format!(", {kind} {}", name?)));
    format!("SQLSTATE {code}{}", names.collect::<String>())
}

/// An error whose cause is a missing right, with the command that gives it.
pub fn unless_denied(
    error: tokio_postgres::Error,
    doing: &str,
    fix: impl FnOnce() -> Fix,
) -> anyhow::Error {
    let row_security = row_security_fix(&error, OUR_ROLE);
    match error.code() {
        Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
            stop!(Exit::Error, "cannot {doing}: {:#}", explain(error))
                .with_fix("; ", row_security.unwrap_or_else(fix))
                .into()
        }
        Some(&SqlState::LOCK_NOT_AVAILABLE) => stop!(
            Exit::Grace,
            "cannot {doing}: another session holds the table for longer than --timeout"
        )
        .into(),
        _ => explain(error).context(format!("cannot {doing}")),
    }
}

/// Stands for the role in a message whose writer does not know its name.
pub const OUR_ROLE: &str = "<role of postgres.url>";

/// Returns the repair if row security refused the statement. That error has the SQLSTATE of a
/// missing right and its text may be translated, so the server's routine identifies it.
pub fn row_security_fix(error: &tokio_postgres::Error, role: &str) -> Option<Fix> {
    if error.as_db_error()?.routine()? != "check_enable_rls" {
        return None;
    }
    let fix = Fix::steps(FixId::BypassRowSecurity)
        .text("let a superuser run ")
        .sql(RunAs::Superuser, format!("ALTER ROLE {role} BYPASSRLS"));
    Some(fix.runnable_if(role != OUR_ROLE))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cli::docs::Page, postgres::client::server_error::tests::error};

    #[tokio::test]
    async fn an_error_keeps_its_sqlstate_and_a_mere_text_has_none() {
        for code in ["25006", "42501"] {
            for error in [explain(error(code).await), error(code).await.into()] {
                assert_eq!(
                    sqlstates(&error.context("count")),
                    [SqlState::from_code(code)]
                );
            }
        }
        assert!(sqlstates(&anyhow!("no (25006)")).is_empty());
    }

    #[test]
    fn the_page_for_managed_servers_has_their_commands() {
        assert!(ON_MANAGED.ends_with("`walpost docs platforms`"));
        assert!(Page::Platforms.text().contains("GRANT rds_replication"));
    }
}
