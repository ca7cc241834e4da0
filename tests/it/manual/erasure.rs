//! The recipe that erases one key, beside a running publisher and consumer.

use walpost::cli::docs::Page;

use crate::harness::{Scene, Walpost, until};

/// Runs a block of the manual, which begins with its language.
pub fn run_block(scene: &Scene, walpost: &Walpost, block: &str) {
    match block.split_once('\n').expect("a language") {
        ("sql", statements) => scene.sql.run(statements),
        (_, commands) => drop(
            walpost
                .in_shell(&format!("set -e\n{commands}"))
                .expect(0, &[]),
        ),
    }
}

/// The tables that have the marker, as text or as bytes.
fn copies(scene: &Scene) -> Vec<String> {
    let tables = "SELECT schemaname || '.' || tablename FROM pg_tables WHERE schemaname IN ('public', 'walpost') ORDER BY 1";
    let mut tables = scene.sql.column(tables);
    tables.retain(|table| {
        let text = format!(
            "SELECT count(*) FROM {table} t WHERE t::text ~ ('anna-k|' || encode('anna-k', 'hex'))"
        );
        scene.sql.number(&text) > 0
    });
    tables
}

#[test]
fn the_recipe_leaves_the_key_in_no_table() {
    for encoding in ["text", "json", "json-with-schema"] {
        erase(encoding);
    }
}

fn erase(encoding: &str) {
    let scene = Scene::new();
    let tag = &scene.tag;
    let topic = scene.topic("order");
    let mut walpost = scene.ready(1);
    walpost.set("dead_letters.retry_after", Vec::<String>::new());
    walpost.outbox(format!(
        "[[outbox]]\ntable = 'public.outbox'\ntopic = '{topic}'\nkey_encoding = '{encoding}'\n\
         [[consumer]]\nname = '{tag}'\ntopic = '{topic}'\nfrom = 'earliest'\nfunction = 'public.reject'\n"
    ));
    scene.sql.run(
        "CREATE FUNCTION public.reject(e walpost.event) RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE '%', e.payload; END $$;
         CREATE TABLE public.outbox_delayed AS SELECT 'anna-k' AS aggregate_id",
    );
    let mut publisher = scene.started(&walpost);
    let twin = walpost.twin();
    let mut consumer = twin.spawn(&["consume"]);
    let marked = r#"'{"who": "anna-k"}'"#;
    for headers in [marked, marked, r#"'["anna-k"]'"#, marked] {
        scene.insert_row(&[
            ("aggregate_id", "'anna-k'"),
            ("payload", marked),
            ("headers", headers),
        ]);
    }
    until("each has a failed and a held event", 60, || {
        let text = "SELECT (SELECT count(*) FROM walpost.dead_letter) + (SELECT count(*) FROM walpost.consumer_dead_letter)";
        (scene.sql.number(text) == 4).then_some(())
    });
    assert_eq!(copies(&scene).len(), 4);

    let recipe = Page::PersonalData.section("Erase one key");
    let recipe = recipe.replace("anna", "anna-k").replace("inventory", tag);
    let blocks = Vec::from_iter(recipe.split("```").skip(1).step_by(2));
    let search = blocks
        .iter()
        .position(|it| it.contains("AS readable"))
        .unwrap();
    let stored_keys = || scene.sql.column(blocks[search].trim_start_matches("sql"));
    for block in &blocks[..search] {
        run_block(&scene, &walpost, block);
    }
    for key in stored_keys() {
        for block in &blocks[search + 1..] {
            run_block(&scene, &walpost, &block.replace("anna-k", &key));
        }
    }
    assert_eq!(stored_keys(), [""; 0]);
    publisher.stop(0);
    consumer.stop(0);
    assert_eq!(copies(&scene), [""; 0]);
    assert_eq!(scene.records().len(), 2);
}
