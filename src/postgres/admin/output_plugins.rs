//! Reads `output_plugin_libraries`, which the minor releases of August 2026 added.

use tokio_postgres::Client;

use crate::postgres::client::error::explain;

/// Returns the plugins that slots may use. `None`: the server has no such setting, or the role may not read it.
pub async fn allowed(client: &Client) -> anyhow::Result<Option<Vec<String>>> {
    // Unlike `current_setting`, the view hides a setting without an error.
    let text = "SELECT setting FROM pg_catalog.pg_settings WHERE name = 'output_plugin_libraries'";
    let Some(row) = client.query_typed_opt(text, &[]).await.map_err(explain)? else {
        return Ok(None);
    };
    let plugins = row.try_get::<_, &str>("setting")?.split(',');
    let unquoted = plugins.map(|plugin| plugin.trim().trim_matches('"').to_owned());
    Ok(Some(unquoted.collect()))
}
