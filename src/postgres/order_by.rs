//! Whether the column `order_by` tells the order of a table's events.

use tokio_postgres::types::Type;

use crate::{
    error::Exit,
    postgres::{
        quote::{ident, table},
        setup::explain,
        table::Reader,
    },
    stop,
};

/// uuid, text, varchar and char.
const MAY_HOLD_UUIDS: [u32; 4] = [2950, 25, 1043, 1042];

impl Reader {
    /// Refuses a column whose order is not that of the events, and tells what else is wrong with it. Unless the role
    /// `may_read` the rows, only the catalogue tells.
    pub async fn check_order(&self, may_read: bool) -> anyhow::Result<Option<String>> {
        let (name, column) = (table(&self.name), &self.order_by);
        if self.may_hold_uuids() {
            let rise = match may_read {
                true => self.uuids_rise().await?,
                false => None,
            };
            if rise == Some(false) {
                return Err(stop!(
                    Exit::Usage,
                    "column {column} of {name} holds random uuids, so it does not tell the order of the events: set `outbox.order_by` to a \
                     column that rises with each row, such as an identity. Without one (`order_by = \"\"`) rows are only streamed, and a lost \
                     slot loses events"
                )
                .into());
            }
            if rise.is_none() && self.has_random_default().await? {
                return Ok(Some(format!(
                    "column {column} orders the rows of {name}, and its default is a random uuid, which tells no order: have each event get one of version 7, \
                     or set `outbox.order_by` to a column that rises"
                )));
            }
        }
        Ok((!self.is_unique).then(|| {
            format!(
                "column {column} orders the rows of {name} and is not unique: rows with the same value are published in the order of the primary \
                 key"
            )
        }))
    }

    /// Only then do the rows tell more than the catalogue.
    pub fn may_hold_uuids(&self) -> bool {
        MAY_HOLD_UUIDS.contains(&self.order_type)
    }

    /// By some rows; `None`: none of them has a uuid.
    async fn uuids_rise(&self) -> anyhow::Result<Option<bool>> {
        let (n, source) = (ident(&self.order_by), self.source());
        // Versions 1, 6 and 7 have a time in them, and only in the last two it comes first.
        let text = format!(
            "SELECT pg_catalog.bool_and(pg_catalog.substr(n, 15, 1) IN ('6', '7')) FROM (SELECT {n}::text COLLATE \"C\" FROM {source} LIMIT 100) AS r (n)
             WHERE n ~* '^[0-9a-f]{{8}}(-[0-9a-f]{{4}}){{3}}-[0-9a-f]{{12}}$'"
        );
        self.begin().await?;
        let rows = self.client.query_typed(&text, &[]).await.map_err(explain)?;
        self.end().await?;
        Ok(rows[0].try_get(0)?)
    }

    /// The server gives `order_by` a uuid of version 4. By names: `regclass` needs a right on the schema.
    async fn has_random_default(&self) -> anyhow::Result<bool> {
        let text = "SELECT pg_catalog.pg_get_expr(d.adbin, d.adrelid) ~ 'gen_random_uuid|uuidv4|uuid_generate_v4' FROM pg_catalog.pg_attrdef d
            JOIN pg_catalog.pg_attribute a ON a.attrelid = d.adrelid AND a.attnum = d.adnum
            JOIN pg_catalog.pg_class c ON c.oid = a.attrelid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
            WHERE n.nspname = $1 AND c.relname = $2 AND a.attname = $3";
        let names = [&self.name.schema, &self.name.name, &self.order_by];
        let values = names.map(|name| (name as _, Type::TEXT));
        let rows = self.client.query_typed(text, &values).await;
        let rows = rows.map_err(explain)?;
        Ok(rows.first().is_some_and(|row| row.get(0)))
    }
}
