//! Who has an advisory lock of walpost. Such locks have no rights: any role of the database may take them.

use tokio::io::{AsyncRead, AsyncWrite};

use super::{quote::literal, wire::Replication};
use crate::error::Failure;

/// The two keys of the lock that a slot's reader holds, as SQL.
pub fn of_slot(slot: &str) -> String {
    let slot = literal(slot);
    format!("pg_catalog.hashtext('walpost.slot'), pg_catalog.hashtext({slot})")
}

/// Gives one row, or none while no session has the lock with these two keys: the session, and whether its role is ours.
pub fn holder(keys: &str) -> String {
    format!(
        "SELECT pg_catalog.format('pid %s (%s, role %s)', a.pid, a.application_name, a.usename) || CASE WHEN a.usename <> current_user THEN
            pg_catalog.format(', which is no walpost of this role: `SELECT pg_terminate_backend(%s)` ends it', a.pid) ELSE '' END,
          (a.usename = current_user)::text
         FROM (SELECT {keys}) k (class, object), pg_catalog.pg_locks l JOIN pg_catalog.pg_stat_activity a ON a.pid = l.pid
         WHERE l.locktype = 'advisory' AND l.granted AND l.classid = k.class::int4::oid AND l.objid = k.object::int4::oid AND l.objsubid = 2
           AND l.database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database())"
    )
}

/// Who has the lock, and whether its role is ours.
pub async fn read_holder<S: AsyncRead + AsyncWrite + Unpin>(
    connection: &mut Replication<S>,
    keys: &str,
) -> Result<(String, bool), Failure> {
    let rows = connection.simple_query(&holder(keys)).await?;
    let row = rows.into_iter().next().unwrap_or_default();
    match &row[..] {
        [Some(holder), is_ours] => Ok((holder.clone(), is_ours.as_deref() == Some("true"))),
        _ => Ok(("another walpost that is starting".into(), true)),
    }
}
