//! The owner of schema `walpost`. After a restore without owners, that is the role that restored it.

use tokio_postgres::Client;

use crate::{
    base::fix::{Fix, FixId, RunAs},
    postgres::client::{error::explain, quote::ident},
};

/// Gives the schema's objects to the schema's owner. A column's sequence follows its table, so sequences come last.
const FOLLOW_SCHEMA: &str = "DO $$ DECLARE s text; BEGIN FOR s IN SELECT pg_catalog.format('ALTER \
    %s %s OWNER TO %s', o.type, o.identity, n.nspowner::regrole) FROM pg_namespace n JOIN \
    pg_depend d ON d.refobjid = n.oid, pg_catalog.pg_identify_object(d.classid, d.objid, 0) o \
    WHERE n.nspname = 'walpost' AND o.schema = n.nspname AND o.type IN ('table', 'view', 'type', \
    'function', 'sequence') ORDER BY o.type = 'sequence' LOOP EXECUTE s; END LOOP; END $$";

pub struct SchemaOwner {
    pub name: String,
    /// The session's role has the owner's privileges.
    pub is_us: bool,
    pub is_superuser: bool,
}

impl SchemaOwner {
    /// Returns `None` if the schema does not exist.
    pub async fn query(client: &Client) -> anyhow::Result<Option<SchemaOwner>> {
        let text =
            "SELECT r.rolname::text, r.rolsuper, pg_catalog.pg_has_role(r.oid, 'USAGE') AS is_us
            FROM pg_catalog.pg_namespace n JOIN pg_catalog.pg_roles r ON r.oid = n.nspowner
            WHERE n.nspname = 'walpost'";
        let Some(row) = client.query_typed(text, &[]).await.map_err(explain)?.pop() else {
            return Ok(None);
        };
        Ok(Some(SchemaOwner {
            name: row.try_get("rolname")?,
            is_us: row.try_get("is_us")?,
            is_superuser: row.try_get("rolsuper")?,
        }))
    }

    /// Returns the fix for a `command` that `role` cannot run, because it is not the owner.
    pub fn fix(&self, command: &str, role: &str) -> Fix {
        let owner = ident(&self.name);
        let role = ident(role);
        // The former owner may be the application, which calls `walpost.emit`.
        let statements = format!(
            "ALTER SCHEMA walpost OWNER TO {role}; {FOLLOW_SCHEMA}; GRANT USAGE ON SCHEMA \
                 walpost TO {owner}"
        );
        Fix::steps(FixId::TakeOverSchema)
            .text(&format!(
                "run `{command}` as {owner}. If no walpost runs as that role and you trust what \
                 is in the schema, a superuser or a member of both roles can instead give it to \
                 this role: "
            ))
            .sql(RunAs::Superuser, statements)
            .text(". `walpost check` then prints any missing grants")
    }
}
