//! What is left to drop after `walpost uninstall`, and who may.

use serde::Serialize;
use tokio_postgres::{Client, types::Type};

use crate::postgres::client::{error::explain, quote::ident, script::sql_file};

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

/// Returns the statements that drop the role, unless it is in use for anything else. `DROP OWNED` would drop what it owns, and revoke
/// the rights of a consumer or a publisher in another database.
pub async fn of_role(client: &Client, role: &str) -> anyhow::Result<Vec<Leftover>> {
    let text = sql_file!("slot/other_uses_of_role");
    let row = client.query_typed_one(text, &[(&role, Type::TEXT)]).await;
    let row = row.map_err(explain)?;
    if row.try_get("is_in_use")? {
        return Ok(Vec::new());
    }
    let role = ident(role);
    Ok(vec![
        Leftover::of_superuser(
            Some(row.try_get("database")?),
            format!("DROP OWNED BY {role}"),
        ),
        Leftover::of_superuser(None, format!("DROP ROLE {role}")),
    ])
}
