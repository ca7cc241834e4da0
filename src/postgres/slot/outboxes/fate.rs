//! Looks up what has become of the recorded tables that the configuration lacks, under any kind of publication.

use std::collections::BTreeMap;

use tokio_postgres::{Client, Error, types::Type};

use super::FormerTable;
use crate::{base::table_name::TableName, postgres::client::script::sql_file};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    Exists(Remains),
    Gone,
    /// It was recorded in another database, or a table that is not configured has taken its name, as after a restore.
    Unknown,
}

/// A recorded table as it is today.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remains {
    pub name: TableName,
    /// The publication names it, instead of covering it by its schema or as one of all tables.
    pub is_listed: bool,
    /// It is a partition of a configured table, which therefore has its rows.
    pub is_attached: bool,
}

/// Returns the fates by OID. `configured`: the OIDs of the configured tables.
pub async fn query(
    client: &Client,
    publication: &str,
    former: &[FormerTable],
    configured: &[u32],
) -> Result<BTreeMap<u32, Fate>, Error> {
    let native = former.iter().filter(|table| table.oid != 0);
    let (oids, names): (Vec<_>, Vec<_>) = native.map(|it| (it.oid, it.name.as_str())).unzip();
    let values = [
        (&publication as _, Type::TEXT),
        (&oids as _, Type::OID_ARRAY),
        (&names as _, Type::TEXT_ARRAY),
        (&configured as _, Type::OID_ARRAY),
    ];
    let mut fates = BTreeMap::new();
    for row in client
        .query_typed(sql_file!("slot/former_tables"), &values)
        .await?
    {
        let fate = match row.try_get("name")? {
            Some(name) => Fate::Exists(Remains {
                name: TableName {
                    schema: row.try_get("schema")?,
                    name,
                },
                is_listed: row.try_get("is_listed")?,
                is_attached: row.try_get("is_attached")?,
            }),
            None if row.try_get("has_namesake")? => Fate::Unknown,
            None => Fate::Gone,
        };
        fates.insert(row.try_get("oid")?, fate);
    }
    Ok(fates)
}
