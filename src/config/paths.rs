//! Relative paths in the configuration file, which a service reads from another working directory.

use std::path::Path;

use toml::de::{DeTable, DeValue};

use crate::os::text_file::locate;

/// Resolves each relative path among the file's values. A key holds a path if it ends in `_file`,
/// is in a table that ends in `_files`, is `token.file` or `outbox.schemas`,
/// or is a Kafka property that names a file.
pub fn resolve(table: &mut DeTable, name: &str, folder: &Path) {
    for (key, value) in table.iter_mut() {
        let key = key.get_ref().as_ref();
        match value.get_mut() {
            DeValue::Table(inner) => resolve(inner, key, folder),
            DeValue::Array(items) => {
                for item in items.iter_mut() {
                    if let DeValue::Table(inner) = item.get_mut() {
                        resolve(inner, key, folder);
                    }
                }
            }
            DeValue::String(text) if is_path(name, key, text) => {
                *text = locate(text, folder).into();
            }
            _ => {}
        }
    }
}

fn is_path(table: &str, key: &str, value: &str) -> bool {
    match table {
        "columns" | "headers" => false,
        "outbox" => key == "schemas",
        "token" => key == "file",
        // `probe` means the system's authorities, and the dynamic linker searches for an engine.
        "properties" if value == "probe" || key == "ssl.engine.location" => false,
        "properties" => [".location", ".keytab", ".file"]
            .iter()
            .any(|end| key.ends_with(end)),
        _ => table.ends_with("_files") || key.ends_with("_file"),
    }
}
