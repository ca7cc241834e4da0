//! Whether our role has the rights that clean-up needs. Tables are named as in SQL.
//!
//! Without `USAGE` on the table's schema the server refuses these questions themselves.

use tokio_postgres::{Client, Error, types::Type};

pub async fn may_delete(client: &Client, table: &str) -> Result<bool, Error> {
    let text = "SELECT pg_catalog.has_table_privilege($1, 'SELECT') AND pg_catalog.has_table_privilege($1, 'DELETE')";
    let row = client
        .query_typed_one(text, &[(&table, Type::TEXT)])
        .await?;
    row.try_get(0)
}

/// Returns the name of the column's sequence, if it has one that our role may not read.
pub async fn unreadable_sequence(
    client: &Client,
    table: &str,
    column: &str,
) -> Result<Option<String>, Error> {
    let text = "SELECT s FROM pg_catalog.pg_get_serial_sequence($1, $2) AS s WHERE NOT pg_catalog.has_sequence_privilege(s, 'SELECT, USAGE')";
    let values = [(&table as _, Type::TEXT), (&column as _, Type::TEXT)];
    let rows = client.query_typed(text, &values).await?;
    rows.first().map(|row| row.try_get(0)).transpose()
}
