//! Copies the statements of `sql/queries/` to where `sql_file!` reads them, with two changes:
//!
//! - Comments are left out. They name the holes, and a value that `format!` put into a comment could end it.
//! - A line `\include parts/NAME.sql` is replaced by that file. Views cannot serve, because the connections of commands refuse them.

use std::{env, fs, io, path::Path};

const QUERIES: &str = "sql/queries";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={QUERIES}");
    let out = Path::new(&env::var_os("OUT_DIR").expect("cargo sets it")).join("queries");
    if out.exists() {
        fs::remove_dir_all(&out)?;
    }
    copy_folder(Path::new(QUERIES), &out)
}

fn copy_folder(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        let path = from.join(&name);
        if path.is_dir() {
            copy_folder(&path, &to.join(name))?;
        } else if path.extension().is_some_and(|it| it == "sql") {
            fs::write(to.join(name), read_statement(&path))?;
        }
    }
    Ok(())
}

fn read_statement(path: &Path) -> String {
    let file = fs::read_to_string(path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    let mut code = Vec::new();
    for line in file.lines().map(str::trim_start) {
        if let Some(part) = line.strip_prefix("\\include ") {
            code.push(read_statement(&Path::new(QUERIES).join(part)));
        } else if !line.starts_with("--") {
            assert!(
                !line.contains("--"),
                "{path:?}: give the comment a line of its own: {line}"
            );
            code.push(line.to_owned());
        }
    }
    code.join("\n")
}
