//! Some statements in `sql/queries/` repeat a short rule. These tests keep the copies equal to each other, and to
//! the file of that name in `parts/`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use regex::Regex;

use crate::core::dead_letter::{
    rule::may_run,
    state::{Change, Status},
};

fn statements(folder: &Path) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(statements(&path));
        } else {
            found.push((path.clone(), fs::read_to_string(path).unwrap()));
        }
    }
    found
}

fn all() -> Vec<(PathBuf, String)> {
    statements(&Path::new(env!("CARGO_MANIFEST_DIR")).join("sql/queries"))
}

fn parts() -> Vec<(PathBuf, String)> {
    statements(&Path::new(env!("CARGO_MANIFEST_DIR")).join("sql/queries/parts"))
}

fn statuses_of(marker: &str) -> Vec<Status> {
    use Change::*;
    let change = |name| {
        let changes = [
            Replay,
            Reopen,
            Ignore,
            IgnoreStuck,
            Due,
            Release,
            Resolve,
            Fail,
            Exhaust,
            Return,
            TopicOpens,
            FailAgain,
            HoldAgain,
        ];
        changes
            .into_iter()
            .find(|it| format!("{it:?}") == name)
            .expect(marker)
    };
    let each = Status::ALL.into_iter();
    match marker.split_once(' ') {
        Some(("allows", name)) => change(name).sources().collect(),
        Some(("after", name)) => vec![change(name).target()],
        None if marker == "open" => each.filter(|it| it.is_open()).collect(),
        None if marker == "closed" => each.filter(|it| !it.is_open()).collect(),
        None if marker == "runnable" => each.filter(|it| may_run(*it)).collect(),
        None if marker == "scheduled" => Due.sources().chain([Due.target()]).collect(),
        _ => panic!("unknown marker {marker}"),
    }
}

#[test]
fn marked_statuses_are_those_of_the_state_machine() {
    let marked = Regex::new(r"((?:'\w+'(?:, )?)+)\)? /\* ([\w ]+) \*/").unwrap();
    let mut count = 0;
    for (path, text) in all() {
        let markers = Vec::from_iter(marked.captures_iter(&text));
        assert_eq!(markers.len(), text.matches("/* ").count(), "{path:?}");
        for found in markers {
            let written = BTreeSet::from_iter(found[1].split(", ").map(|it| it.trim_matches('\'')));
            let right = BTreeSet::from_iter(statuses_of(&found[2]).into_iter().map(Status::name));
            assert_eq!(written, right, "{path:?}: {}", &found[0]);
            count += 1;
        }
    }
    assert!(count > 0);
}

#[test]
fn shared_blocks_are_the_same_everywhere() {
    let words = |text: &str| {
        let code = text.lines().filter(|line| !line.trim().starts_with("--"));
        Vec::from_iter(code.flat_map(str::split_whitespace)).join(" ")
    };
    let mut first = BTreeMap::new();
    for (path, text) in parts() {
        let name = path
            .file_stem()
            .unwrap()
            .to_str()
            .unwrap()
            .replace('_', " ");
        first.insert(name, words(&text));
    }
    for (path, text) in all() {
        let mut open: Vec<(&str, String)> = Vec::new();
        for line in text.lines().map(str::trim) {
            if let Some(name) = line.strip_prefix("-- shared: ") {
                open.push((name, String::new()));
            } else if line == "-- end" {
                let (name, block) = open.pop().expect("a block");
                let expected = first.entry(name.into()).or_insert_with(|| words(&block));
                assert_eq!(&words(&block), expected, "{path:?}: {name}");
            } else {
                open.iter_mut()
                    .for_each(|(_, block)| *block += &format!("{line}\n"));
            }
        }
        assert!(open.is_empty(), "{path:?}: a block has no end");
    }
}

#[test]
fn each_part_is_included() {
    let files = all();
    for (path, _) in parts() {
        let line = format!("\\include parts/{}\n", path.file_name().unwrap().display());
        assert!(
            files.iter().any(|(_, text)| text.contains(&line)),
            "{path:?}"
        );
    }
}

#[test]
fn each_statement_of_clean_up_lists_its_holes_on_top() {
    let hole = Regex::new(r"\{\w+\}").unwrap();
    let holes =
        |text| BTreeSet::from_iter(hole.find_iter(text).map(|found| found.as_str().to_owned()));
    let files = statements(&Path::new(env!("CARGO_MANIFEST_DIR")).join("sql/queries/cleanup"));
    assert!(files.len() > 2);
    for (path, text) in &files {
        let header = text
            .split_inclusive('\n')
            .take_while(|line| line.starts_with("--"));
        let (header, code) = text.split_at(header.map(str::len).sum());
        assert_eq!(holes(header), holes(code), "{path:?}");
    }
}
