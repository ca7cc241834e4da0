//! JSON Schema files in a folder. A row's text is only compared with the names that the folder
//! lists, and never becomes a path. All functions block.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use crate::{
    base::problem::Problem,
    codec::{MAX_SCHEMA_BYTES, Reference, Schema},
    core::record::schemas::cache::{Failure, Kind, Loaded},
    os::text_file,
};

/// Of files and folders together. With [`MAX_DEPTH`] it also ends a cycle of links.
const MAX_ENTRIES: usize = 10_000;
const MAX_DEPTH: usize = 8;

/// In bytes: all files together.
const MAX_BYTES: u64 = 16 << 20;

/// The paths of the files, by their names below the folder.
type Files = BTreeMap<String, PathBuf>;

/// Returns the name of the file for an event type and a version, which may be empty.
pub fn name(event_type: &str, version: &str) -> String {
    match version {
        "" => format!("{event_type}.json"),
        _ => format!("{event_type}.v{version}.json"),
    }
}

pub fn load(folder: &Path, name: &str) -> Result<Loaded, Failure> {
    let files = list(folder)?;
    if !files.contains_key(name) {
        return Err(Kind::NoFile.because(Problem::new(
            format!("folder {} has no file {name:?}", folder.display()),
            ": ",
            "add it, or correct the event's type or version",
        )));
    }
    compile(&files, name)
}

/// Returns the result for each file of the folder.
pub fn load_all(folder: &Path) -> Result<Vec<Result<Loaded, Failure>>, Failure> {
    let files = list(folder)?;
    Ok(files.keys().map(|name| compile(&files, name)).collect())
}

fn compile(files: &Files, name: &str) -> Result<Loaded, Failure> {
    let title = format!("file {}", files[name].display());
    let invalid = |why: String| {
        Kind::Invalid.because(Problem::new(
            format!("{title} cannot be used: {why}"),
            "; ",
            "correct it",
        ))
    };
    let own = read(name, &files[name]).map_err(|error| invalid(error.to_string()))?;
    let mut texts = Vec::new();
    if own.text.contains("$ref") || own.text.contains("$dynamicRef") {
        // A file that cannot be read matters only if this one refers to it.
        let others = files.iter().filter(|(other, _)| *other != name);
        texts.extend(others.filter_map(|(name, path)| read(name, path).ok()));
    }
    texts.push(own);
    let schema = Schema::compile_file(name, &texts).map_err(|why| invalid(why.to_string()))?;
    Ok(Loaded::new(title, schema, None))
}

fn read(name: &str, path: &Path) -> io::Result<Reference> {
    if fs::metadata(path)?.len() > MAX_SCHEMA_BYTES as u64 {
        let why = format!("it has more than {MAX_SCHEMA_BYTES} bytes");
        return Err(io::Error::other(why));
    }
    Ok(Reference {
        name: name.into(),
        text: text_file::read(path)?,
    })
}

/// A folder without schemas is a volume that was not mounted, and no reason to refuse every event.
fn list(folder: &Path) -> Result<Files, Failure> {
    let why = match walk(folder) {
        Ok(files) if !files.is_empty() => return Ok(files),
        Ok(_) => "it has no file whose name ends in .json".into(),
        Err(error) => error.to_string(),
    };
    Err(Kind::Unavailable.because(Problem::new(
        format!("cannot read folder {}: {why}", folder.display()),
        "; ",
        "put the schemas there, or correct `schemas`",
    )))
}

/// Follows links and leaves out hidden names, as a Kubernetes volume needs it.
fn walk(folder: &Path) -> io::Result<Files> {
    let (mut files, mut entries, mut bytes) = (Files::new(), 0, 0);
    let mut folders = vec![(folder.to_owned(), String::new(), 1)];
    while let Some((folder, prefix, depth)) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let (path, name) = (entry.path(), entry.file_name());
            let name = name.to_str().filter(|name| !name.starts_with('.'));
            let (Some(name), Ok(facts)) = (name, fs::metadata(&path)) else {
                continue;
            };
            entries += 1;
            if facts.is_dir() && depth < MAX_DEPTH {
                folders.push((path, format!("{prefix}{name}/"), depth + 1));
            } else if facts.is_file() && name.ends_with(".json") {
                bytes += facts.len().min(MAX_SCHEMA_BYTES as u64);
                files.insert(format!("{prefix}{name}"), path);
            }
            if entries > MAX_ENTRIES || bytes > MAX_BYTES {
                let why = format!("it has more than {MAX_ENTRIES} entries or {MAX_BYTES} bytes");
                return Err(io::Error::other(why));
            }
        }
    }
    Ok(files)
}
