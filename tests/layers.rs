//! Which folder of `src` may import which: the arrows of the architecture, held against the paths
//! that the code names.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

/// What a folder may name besides itself and the `ground`. What isn't listed, such as `commands`,
/// may name everything, and nothing that is listed may name it.
const ALLOWED: [(&str, &[&str]); 10] = [
    ("ground", &[]),
    ("config", &["core"]),
    ("core", &[]),
    (CONSUMERS_CORE, &["core"]),
    ("postgres", &["core"]),
    ("kafka", &["config", "core"]),
    (
        "consume",
        &[
            "config",
            CONSUMERS_CORE,
            "core",
            "kafka",
            "observe",
            "postgres",
        ],
    ),
    ("dead_letters", &["config", "core", "kafka", "postgres"]),
    ("observe", &["config", "core", "dead_letters", "postgres"]),
    (
        "driver",
        &[
            "config",
            "core",
            "dead_letters",
            "kafka",
            "observe",
            "postgres",
        ],
    ),
];

/// Files beside the folders that all may name.
const GROUND: [&str; 12] = [
    "backoff",
    "docs",
    "env",
    "error",
    "faults",
    "memory",
    "retry",
    "shutdown",
    "table_name",
    "text_file",
    "time",
    "token",
];

/// A folder of its own within `consume`.
const CONSUMERS_CORE: &str = "consume/core";

/// The cores decide and do nothing else: they are given the time, and have no socket and no task.
const NOT_IN_CORE: [&str; 9] = [
    ".elapsed()",
    ".pause()",
    "::now()",
    "clap::",
    "memory::",
    "rand::",
    "rdkafka::",
    "tokio::",
    "tokio_postgres::",
];

#[test]
fn folders_import_only_what_lies_below_them() {
    let mut modules = BTreeMap::new();
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    read(&src, "", &mut modules);
    let mut found = BTreeSet::new();
    for (module, code) in &modules {
        let from = folder(module);
        let Some((_, allowed)) = ALLOWED.iter().find(|(folder, _)| *folder == from) else {
            continue;
        };
        let named = named(module, code);
        let named = named.iter().filter_map(|path| defined_in(&modules, path));
        let named = named
            .map(folder)
            .filter(|to| *to != from && *to != "ground");
        let outside = NOT_IN_CORE.into_iter();
        let is_core = ["core", CONSUMERS_CORE].contains(&from);
        let outside = outside.filter(|word| is_core && code.contains(word));
        let arrows = named.filter(|to| !allowed.contains(to)).chain(outside);
        found.extend(arrows.map(|to| (module.as_str(), to)));
    }
    assert!(found.is_empty(), "not allowed: {found:?}");
}

/// The folder that a module belongs to.
fn folder(module: &str) -> &str {
    if module.starts_with(CONSUMERS_CORE) {
        return CONSUMERS_CORE;
    }
    let folder = module.split('/').next().unwrap();
    if GROUND.contains(&folder) {
        "ground"
    } else {
        folder
    }
}

/// The module that has the item at `path`, or re-exports it.
fn defined_in<'a>(modules: &'a BTreeMap<String, String>, path: &str) -> Option<&'a str> {
    let ends = path.match_indices('/').map(|(end, _)| end);
    let mut ends = ends.chain([path.len()]).rev();
    let module = ends.find_map(|end| modules.get_key_value(&path[..end]))?;
    Some(module.0)
}

/// What `code` names from `crate`, `self` or `super` on, as paths below `src`.
fn named(module: &str, code: &str) -> Vec<String> {
    let parent = module.rfind('/').map_or("", |end| &module[..=end]);
    let here = format!("{module}/");
    let mut paths = Vec::new();
    for (word, start) in [("crate::", ""), ("self::", &here), ("super::", parent)] {
        for (at, _) in code.match_indices(word) {
            expand(start, &code[at + word.len()..], &mut paths);
        }
    }
    paths
}

/// `a::{b, c::D}` is `a/b` and `a/c/D`.
fn expand(start: &str, tree: &str, paths: &mut Vec<String>) {
    let mut path = start.to_owned();
    let mut groups = Vec::new();
    for c in tree.chars().filter(|c| !c.is_whitespace()) {
        match c {
            ':' if path.ends_with('/') => {}
            ':' => path.push('/'),
            '{' => groups.push(path.len()),
            '_' | '*' => path.push(c),
            _ if c.is_alphanumeric() => path.push(c),
            _ => {
                if !path.ends_with('/') {
                    paths.push(path.clone());
                }
                let Some(&group) = groups.last() else { return };
                path.truncate(group);
                if c == '}' {
                    groups.pop();
                }
            }
        }
    }
}

/// The modules in `folder` by their path below `src`, each as its code without comments and tests.
fn read(folder: &Path, place: &str, modules: &mut BTreeMap<String, String>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        if name.ends_with("tests") || name == "scripted" {
            continue;
        }
        let module = format!("{place}{name}");
        if path.is_dir() {
            read(&path, &format!("{module}/"), modules);
            continue;
        }
        let module = module.trim_end_matches("/mod").to_owned();
        let text = without_tests(&fs::read_to_string(&path).unwrap());
        let code = text.lines().map(|line| line.split("//").next().unwrap());
        modules.insert(module, code.collect::<Vec<_>>().join("\n"));
    }
}

fn without_tests(text: &str) -> String {
    let mut pieces = text.split("#[cfg(test)]\n");
    let mut kept = pieces.next().unwrap().to_owned();
    for piece in pieces {
        let item = piece.lines().next().unwrap();
        let indent = &item[..item.len() - item.trim_start().len()];
        let end = format!("\n{indent}}}\n");
        let end = if item.ends_with(';') { "\n" } else { &end };
        kept.push_str(piece.split_once(end).unwrap().1);
    }
    kept
}
