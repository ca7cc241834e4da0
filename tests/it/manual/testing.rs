//! The manual's test of an application, and its step for CI.

use std::fs;

use walpost::cli::docs::Page;

use crate::harness::{Scene, Walpost, postgres::bin};

/// The application, which needs no driver this way.
const SHOP: &str = r#"import json, os, subprocess

def place_order(number, article):
    insert = f"""INSERT INTO public.outbox (aggregate_type, aggregate_id, event_type, payload)
        VALUES ('order', {number}, 'OrderPlaced', '{json.dumps({"article": article})}')"""
    subprocess.run(["psql", os.environ["DATABASE_URL"], "--command", insert], check=True)
"#;

/// Returns the page's block in this language that has these words.
fn block(language: &str, words: &str) -> &'static str {
    let blocks = Page::Testing.text().split("```");
    let mut blocks = blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'));
    blocks.find(|block| block.contains(words)).expect("a block")
}

/// A configuration that names only the table, and a folder of schemas that require an article.
fn project(scene: &Scene) -> Walpost {
    scene.create_table("jsonb");
    let mut walpost = Walpost::new();
    walpost
        .set("outbox.table", "public.outbox")
        .environment("DATABASE_URL", &scene.server.url(&scene.tag));
    if cfg!(feature = "schemas") {
        let folder = walpost.folder.join("contracts");
        fs::create_dir(&folder).expect("a folder");
        let schema = r#"{"required": ["article"], "properties": {"article": {"type": "string"}}}"#;
        for name in ["OrderPlaced.v1.json", "OrderPlaced.v2.json"] {
            fs::write(folder.join(name), schema).expect("write a schema");
        }
        walpost.set("outbox.schemas", "contracts");
    }
    walpost
}

/// Runs a script in the project's folder, with `walpost` and `psql` on its path.
#[track_caller]
fn run(walpost: &Walpost, files: &[(&str, &str)], script: &str, (code, words): (i32, &[&str])) {
    for (name, text) in files {
        fs::write(walpost.folder.join(name), text).expect("write a file");
    }
    let (psql, path) = (bin("psql"), std::env::var("PATH").expect("a path"));
    let folder = psql.parent().expect("a folder").display();
    let script = format!("PATH=\"$PATH:{folder}:{path}\"\n{script}");
    walpost.in_shell(&script).expect(code, words);
}

#[test]
fn the_test_of_an_application_passes_and_fails_with_its_event() {
    let scene = Scene::new();
    let walpost = project(&scene);
    scene.sql.run(block("sql", "CREATE PUBLICATION"));
    let test = ("test_orders.py", block("python", "place_order"));
    let unittest = "python3 -B -m unittest";
    let passes = (0, &["Ran 1 test"][..]);
    run(&walpost, &[test, ("shop.py", SHOP)], unittest, passes);
    if cfg!(feature = "schemas") {
        let shop = SHOP.replace("\"article\"", "\"item\"");
        let fails = (1, &["schema_mismatch"][..]);
        run(&walpost, &[("shop.py", &shop)], unittest, fails);
    }
}

#[cfg(feature = "schemas")]
#[test]
fn the_step_for_ci_fails_at_a_sample_that_does_not_fit() {
    let scene = Scene::new();
    let walpost = project(&scene);
    let (samples, step) = (block("sql", "INSERT INTO"), block("sh", "samples.sql"));
    run(&walpost, &[("samples.sql", samples)], step, (0, &[]));
    let samples = samples.replacen("\"tea\"", "7", 1);
    let fails = (1, &["schema_mismatch", "article"][..]);
    run(&walpost, &[("samples.sql", &samples)], step, fails);
}
