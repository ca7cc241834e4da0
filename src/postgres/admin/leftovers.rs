//! What is left to drop after `walpost uninstall`, and who may.

use serde::Serialize;
use tokio_postgres::{Client, types::Type};

use crate::postgres::client::{error::explain, quote::ident};

/// A statement that another role has to run.
#[derive(Serialize)]
pub struct Leftover {
    /// The role that has to run it; `null`: a superuser.
    by: Option<String>,
    /// Where; `null`: anywhere.
    database: Option<String>,
    statement: String,
}

impl Leftover {
    pub fn publication(name: &str, owner: &str, database: &str) -> Leftover {
        Leftover {
            by: Some(owner.to_owned()),
            database: Some(database.to_owned()),
            statement: format!("DROP PUBLICATION {}", ident(name)),
        }
    }

    fn of_superuser(database: Option<String>, statement: String) -> Leftover {
        Leftover {
            by: None,
            database,
            statement,
        }
    }
}

impl std::fmt::Display for Leftover {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.by {
            Some(role) => write!(f, "role {role}")?,
            None => f.write_str("a superuser")?,
        }
        if let Some(database) = &self.database {
            write!(f, ", in database {database}")?;
        }
        write!(f, ": {};", self.statement)
    }
}

/// The databases where the role has rights, and whether it owns anything but schema walpost.
const DEPENDENCIES: &str = "SELECT coalesce(d.datname, pg_catalog.current_database())::text,
      pg_catalog.bool_or(r.rolsuper OR s.deptype = 'o' AND CASE WHEN d.datname = pg_catalog.current_database()
        THEN coalesce((pg_catalog.pg_identify_object(s.classid, s.objid, 0)).schema, (pg_catalog.pg_identify_object(s.classid, s.objid, 0)).identity)
          <> 'walpost' ELSE true END)
    FROM pg_catalog.pg_roles r
      LEFT JOIN pg_catalog.pg_shdepend s ON s.refclassid = 'pg_catalog.pg_authid'::pg_catalog.regclass AND s.refobjid = r.oid
      LEFT JOIN pg_catalog.pg_database d ON d.oid = s.dbid
    WHERE r.rolname = $1 GROUP BY 1 ORDER BY 1";

/// Nothing for a role that is in use elsewhere: `DROP OWNED` would drop what it owns there.
pub async fn of_role(client: &Client, role: &str) -> anyhow::Result<Vec<Leftover>> {
    let rows = client
        .query_typed(DEPENDENCIES, &[(&role, Type::TEXT)])
        .await;
    let mut left = Vec::new();
    for row in rows.map_err(explain)? {
        if row.try_get::<_, Option<bool>>(1)? == Some(true) {
            return Ok(Vec::new());
        }
        let statement = format!("DROP OWNED BY {}", ident(role));
        left.push(Leftover::of_superuser(Some(row.try_get(0)?), statement));
    }
    left.push(Leftover::of_superuser(
        None,
        format!("DROP ROLE {}", ident(role)),
    ));
    Ok(left)
}
