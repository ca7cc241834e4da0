//! The rules of the source's layout, held against its text: which folder may import which, one
//! type in one file, private state, and no SQL in a command. The reasons are:
//!
//! - A type has its methods in the file that defines it, so one file shows all that can happen to it.
//! - A type that changes its own state has private fields, so that its invariants depend on that file alone.
//! - A command runs no SQL of its own, so that the statements on one subject stand together.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use regex::Regex;

/// What each folder may import besides itself and the [`GROUND`], from the top down.
const FOLDERS: [(&str, &[&str]); 17] = [
    ("main", &[]),
    ("lib", &["commands"]),
    ("commands", &["*"]),
    (
        "cli",
        &[
            "config",
            "core",
            "dead_letters",
            "debezium",
            "postgres",
            "tools",
        ],
    ),
    (
        "debezium",
        &["config", "core", "kafka", "postgres", "registry", "tools"],
    ),
    (
        "service",
        &[
            "config",
            "core",
            "dead_letters",
            "observe",
            "postgres",
            "registry",
            "sink",
            "consume",
            "pipeline",
            "tools",
        ],
    ),
    (
        "tools",
        &[
            "config",
            "core",
            "dead_letters",
            "observe",
            "postgres",
            "registry",
            "sink",
            "consume",
            "pipeline",
            "kafka",
        ],
    ),
    (
        "pipeline",
        &[
            "config",
            "core",
            "dead_letters",
            "observe",
            "postgres",
            "registry",
            "sink",
        ],
    ),
    (
        "consume",
        &[
            "config",
            "core",
            "dead_letters",
            "observe",
            "postgres",
            "registry",
            "sink",
            "kafka",
        ],
    ),
    ("observe", &["config", "core", "dead_letters", "postgres"]),
    ("registry", &["config", "core"]),
    ("sink", &["config", "core", "kafka"]),
    ("dead_letters", &["config", "core", "postgres"]),
    ("kafka", &["config", "core"]),
    ("postgres", &["config", "core"]),
    ("config", &["core"]),
    ("core", &[]),
];

/// The folders that all others may import. Each imports only those after it.
const GROUND: [&str; 4] = ["net", "os", "codec", "base"];

/// The layers inside a folder, from the top down. A layer imports only those after it; the
/// folder's other files are its lowest layer.
const LAYERS: [(&str, &[&str]); 4] = [
    (
        "consume",
        &[
            "process", "check", "source", "worker", "handler", "store", "consumer", "event",
            "status", "core",
        ],
    ),
    (
        "tools",
        &[
            "status",
            "preview",
            "cleanup",
            "drain",
            "resume",
            "rewind",
            "init",
            "dead_letters",
            "check",
            "recover",
            "replay",
            "slot",
            "replay_guard",
            "audit",
        ],
    ),
    (
        "postgres",
        &[
            "admin",
            "outbox",
            "slot",
            "idempotency",
            "lock",
            "replication",
            "client",
        ],
    ),
    (
        "core",
        &[
            "engine",
            "session",
            "stream_reader",
            "dispatch",
            "dead_letter",
            "rows",
            "lane",
            "sink",
            "ledger",
            "receipt",
            "decode",
            "record",
            "wal",
        ],
    ),
];

/// These folders decide and do nothing else: they are given the time, and have no socket and no task.
const CORES: [&str; 5] = [
    "codec",
    "core",
    "consume/core",
    "tools/audit/judge",
    "tools/recover/decide",
];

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

/// Where the Kafka client may be named.
const KAFKA_CLIENT: [&str; 7] = [
    "debezium/shadow/topics",
    "kafka",
    "sink/kafka",
    "consume/source/kafka",
    "consume/check",
    "config",
    "cli/version",
];

/// Records of facts, which stay valid whatever is written into a field.
const PLAIN_DATA: [&str; 4] = [
    "core/dead_letter/messages::DeadLetterCounts",
    "consume/core/decision::InboxFacts",
    "consume/core/store::Ownership",
    "consume/status::PartitionStatus",
];

/// The modules by their path below `src`, each as its code without comments and tests.
type Modules = BTreeMap<String, String>;

#[test]
fn folders_import_only_what_lies_below_them() {
    let mut found = BTreeSet::new();
    for (from, to) in imports(&modules()) {
        let allowed = |top: &str| FOLDERS.iter().find(|(name, _)| *name == top).map(|f| f.1);
        let ground = |top: &str| GROUND.iter().position(|name| *name == top);
        let (from_top, to_top) = (step(&from, 0), step(&to, 0));
        let is_allowed = if from_top == to_top {
            layer(&from) <= layer(&to)
        } else if ground(to_top).is_some() {
            ground(from_top) < ground(to_top)
        } else if is_in(&from, "consume/core") {
            to_top == "core"
        } else {
            let below = allowed(from_top).unwrap_or_default();
            below.contains(&to_top) || below == ["*"]
        };
        if !is_allowed {
            found.insert(format!("{from} imports {to}"));
        }
    }
    assert_none(found);
}

#[test]
fn each_module_of_the_consumer_has_its_place_in_the_order() {
    let (_, order) = LAYERS.iter().find(|(top, _)| *top == "consume").unwrap();
    let modules = modules().into_keys();
    assert_none(modules.filter(|it| it.starts_with("consume/") && !order.contains(&step(it, 1))));
}

/// Holds at every depth, also where [`FOLDERS`] and [`LAYERS`] name no order.
#[test]
fn folders_import_each_other_in_no_cycle() {
    let modules = modules();
    let is_folder = |name: &str| modules.keys().any(|m| m != name && is_in(m, name));
    let mut arrows = BTreeSet::new();
    for (from, to) in imports(&modules) {
        let depth = (0..).find(|n| step(&from, *n) != step(&to, *n)).unwrap();
        let [from, to] = [from, to].map(|module| {
            let steps: Vec<_> = module.split('/').collect();
            steps.get(..=depth).map(|steps| steps.join("/"))
        });
        arrows.extend(from.zip(to).filter(|(a, b)| is_folder(a) && is_folder(b)));
    }
    // An arrow is part of no cycle if no arrow leads to its start, or none from its end.
    loop {
        let before = arrows.clone();
        arrows.retain(|(from, to)| {
            before.iter().any(|arrow| arrow.1 == *from) && before.iter().any(|arrow| arrow.0 == *to)
        });
        if arrows.len() == before.len() {
            break;
        }
    }
    assert_none(
        arrows
            .iter()
            .map(|(from, to)| format!("{from} imports {to}")),
    );
}

#[test]
fn cores_do_no_io_and_the_kafka_client_stays_behind_the_sink() {
    let mut found = Vec::new();
    for (module, code) in modules() {
        let is_in_any = |folders: &[&str]| folders.iter().any(|folder| is_in(&module, folder));
        let words: &[&str] = if is_in_any(&CORES) {
            &NOT_IN_CORE
        } else if is_in_any(&KAFKA_CLIENT) {
            &[]
        } else {
            &["rdkafka::"]
        };
        let words = words.iter().filter(|word| code.contains(*word));
        found.extend(words.map(|word| format!("{module} names {word}")));
    }
    assert_none(found);
}

/// What runs a slot works with any sink, so a new sink changes none of these folders.
#[test]
fn engine_and_pipeline_import_no_particular_sink() {
    let is_neutral = |module: &str| {
        let folders = ["core", "pipeline", "observe", "dead_letters"];
        folders.iter().any(|folder| is_in(module, folder)) && !is_in(module, "core/sink")
    };
    let found = imports(&modules()).into_iter().filter(|(from, to)| {
        is_neutral(from) && (is_in(to, "core/sink/kafka") || is_in(to, "sink/kafka"))
    });
    assert_none(found.map(|(from, to)| format!("{from} imports {to}")));
}

#[test]
fn a_type_has_its_methods_in_the_file_that_defines_it() {
    let mut found = Vec::new();
    for (module, code) in modules() {
        for (name, _) in inherent_impls(&code) {
            let defines = |kind| {
                let definition = format!("{kind} {name}");
                let mut ends = code
                    .match_indices(&definition)
                    .map(|(at, _)| at + definition.len());
                ends.any(|end| code[end..].starts_with([' ', '<', '(', ';']))
            };
            if !defines("struct") && !defines("enum") {
                found.push(format!("{module} has methods of {name}"));
            }
        }
    }
    assert_none(found);
}

/// A struct that has no method that changes it is plain data, too, and may have public fields.
#[test]
fn a_type_that_changes_itself_has_private_fields() {
    let structs =
        Regex::new(r"(?ms)^(?:pub\S* (?:\S+\) )?)?struct (\w+)[^;{\n]*\{\n(.*?)^\}").unwrap();
    let mut found = BTreeSet::new();
    for (module, code) in modules() {
        let impls = inherent_impls(&code);
        for item in structs.captures_iter(&code) {
            if PLAIN_DATA.contains(&format!("{module}::{}", &item[1]).as_str()) {
                continue;
            }
            let changes =
                |(name, body): &(&str, &str)| *name == &item[1] && body.contains("&mut self");
            if impls.iter().any(changes)
                && item[2]
                    .lines()
                    .any(|line| line.starts_with("    pub ") || line.starts_with("    pub("))
            {
                found.insert(format!("{module}: {} has public fields", &item[1]));
            }
        }
    }
    assert_none(found);
}

#[test]
fn commands_run_no_sql_of_their_own() {
    let calls = r"\.(batch_execute|execute|execute_typed|simple_query|query(_typed)?(_one|_opt|_raw)?|prepare(_typed)?|copy_out)\(";
    let calls = Regex::new(calls).unwrap();
    let mut found = BTreeSet::new();
    for (module, code) in modules()
        .iter()
        .filter(|(module, _)| ["commands", "debezium", "tools"].contains(&step(module, 0)))
    {
        found.extend(
            calls
                .captures_iter(code)
                .map(|call| format!("{module} calls {}", &call[1])),
        );
    }
    assert_none(found);
}

/// `base::command_line` quotes each value for the shell, and `format!` does not.
#[test]
fn no_message_formats_a_value_into_a_command() {
    let formatted = Regex::new(r#"`walpost [^`"]*\{"#).unwrap();
    let mut found = BTreeSet::new();
    for (module, code) in modules() {
        let commands = formatted.find_iter(&code);
        found.extend(commands.map(|command| format!("{module} formats {}", command.as_str())));
    }
    assert_none(found);
}

#[test]
fn the_path_of_a_row_links_to_at_most_15_functions_that_exist() {
    assert_links_to_functions("The path of a row");
}

#[test]
fn the_path_of_a_record_links_to_at_most_15_functions_that_exist() {
    assert_links_to_functions("The path of a record");
}

#[test]
fn the_path_of_recover_links_to_at_most_15_functions_that_exist() {
    assert_links_to_functions("The path of `recover`");
}

/// Checks the links in one section of the page. Each names a type or a module, and one of its functions.
fn assert_links_to_functions(heading: &str) {
    let mut sections = include_str!("../docs/internals/architecture.md").split("\n## ");
    let page = sections.find(|it| it.starts_with(heading)).unwrap();
    let link = Regex::new(r"\[`(\w+)::(\w+)`\]\(\.\./\.\./src/([\w/]+)\.rs\)").unwrap();
    let links: Vec<_> = link.captures_iter(page).map(|it| it.extract().1).collect();
    assert_eq!(links.len(), page.matches("[`").count());
    assert!((1..=15).contains(&links.len()), "{} functions", links.len());
    let modules = modules();
    let missing = links.iter().filter(|[name, function, module]| {
        let method = format!(r"(?s)\nimpl[^{{]* {name}[ <\n][^{{]*\{{\n(?:\n|    [^\n]*\n)*?    [\w() ]*fn {function}[(<]");
        let is_module = module.ends_with(&format!("/{name}"));
        let definition = if is_module { format!(r"\n[\w() ]*fn {function}[(<]") } else { method };
        !modules.get(*module).is_some_and(|code| Regex::new(&definition).unwrap().is_match(code))
    });
    assert_none(
        missing.map(|[name, function, module]| format!("{module} has no {name}::{function}")),
    );
}

fn assert_none(found: impl IntoIterator<Item = String>) {
    let found: Vec<_> = found.into_iter().collect();
    assert!(found.is_empty(), "\n{}\n", found.join("\n"));
}

/// Each `impl Type { … }`: the type's name, and the body.
fn inherent_impls(code: &str) -> Vec<(&str, &str)> {
    let blocks = code.split("\nimpl").skip(1).filter_map(|block| {
        let (head, body) = block.split_once('{')?;
        let mut depth = 0;
        let outside_generics = |c: char| {
            depth += i32::from(c == '<') - i32::from(c == '>');
            depth == 0 && c == ' '
        };
        let (_, name) = head.split_once(outside_generics)?;
        let name = name.split(['<', ' ', '\n']).next()?;
        (!head.contains(" for ")).then(|| (name, body.split("\n}").next().unwrap()))
    });
    blocks.collect()
}

fn is_in(module: &str, folder: &str) -> bool {
    let rest = module.strip_prefix(folder);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The `n`th part of a module's path; empty behind its end.
fn step(module: &str, n: usize) -> &str {
    module.split('/').nth(n).unwrap_or_default()
}

/// How far down in its folder's [`LAYERS`] a module is. The folder's own file stands above all.
fn layer(module: &str) -> Option<usize> {
    let (_, layers) = LAYERS.iter().find(|(top, _)| *top == step(module, 0))?;
    let position = layers.iter().position(|layer| *layer == step(module, 1));
    module
        .contains('/')
        .then(|| position.unwrap_or(layers.len()))
}

/// Each pair of a module and another one that defines something that it names.
fn imports(modules: &Modules) -> BTreeSet<(String, String)> {
    let mut pairs = BTreeSet::new();
    for (module, code) in modules {
        let paths = named(module, code);
        let targets = paths.iter().filter_map(|path| defined_in(modules, path));
        pairs.extend(
            targets
                .filter(|to| to != module)
                .map(|to| (module.clone(), to)),
        );
    }
    pairs
}

/// The module that defines the item at `path`, which a parent of that module may re-export.
fn defined_in(modules: &Modules, path: &str) -> Option<String> {
    let ends = path.match_indices('/').map(|(end, _)| end);
    let mut ends = ends.chain([path.len()]).rev();
    let (module, code) = ends.find_map(|end| modules.get_key_value(&path[..end]))?;
    let item = format!("/{}", step(&path[module.len()..], 1));
    let exports = code
        .split("pub use ")
        .skip(1)
        .chain(code.split("pub(crate) use ").skip(1));
    let mut exports = exports.flat_map(|rest| named(module, &rest[..=rest.find(';').unwrap()]));
    match exports.find(|export| export.ends_with(&item) && export != path) {
        Some(export) => defined_in(modules, &export),
        None => Some(module.clone()),
    }
}

/// What `code` names from `crate`, `self` or `super` on, as paths below `src`.
fn named(module: &str, code: &str) -> Vec<String> {
    let parent = module.rfind('/').map_or("", |end| &module[..=end]);
    let here = format!("{module}/");
    let mut paths = Vec::new();
    for (word, start) in [("crate::", ""), ("self::", &here), ("super::", parent)] {
        let places = code.match_indices(word).map(|(at, _)| at);
        for at in places.filter(|at| !code[..*at].ends_with("pub(in ")) {
            expand(start, &code[at + word.len()..], &mut paths);
        }
    }
    paths
}

fn modules() -> Modules {
    let mut modules = Modules::new();
    read(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("src"),
        "",
        &mut modules,
    );
    modules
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

fn read(folder: &Path, place: &str, modules: &mut Modules) {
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
