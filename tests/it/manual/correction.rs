//! The recipe that corrects an event which a consumer rejects.

use walpost::cli::docs::Page;

use super::erasure::run_block;
use crate::harness::{Scene, until};

const HEADING: &str = "Correct an event that a consumer rejects";

#[test]
fn a_failed_replay_names_the_recipe_which_applies_the_correction_in_order() {
    let scene = Scene::new();
    let tag = &scene.tag;
    let topic = scene.topic("order");
    let mut walpost = scene.ready(1);
    walpost.set("dead_letters.retry_after", Vec::<String>::new());
    walpost.outbox(format!(
        "[[outbox]]\ntable = 'public.outbox'\ntopic = '{topic}'\n\
         [[consumer]]\nname = '{tag}'\ntopic = '{topic}'\nfrom = 'earliest'\nfunction = 'public.sell'\n"
    ));
    scene.sql.run(
        "CREATE TABLE sold (id int GENERATED ALWAYS AS IDENTITY, count int); GRANT INSERT ON sold TO PUBLIC;
         CREATE FUNCTION sell(e walpost.event) RETURNS void LANGUAGE sql AS $$ INSERT INTO public.sold (count) VALUES ((e.payload->>'count')::int) $$;
         ALTER TABLE walpost.consumer_dead_letter ALTER id RESTART 17",
    );
    let _publisher = scene.started(&walpost);
    let twin = walpost.twin();
    let _consumer = twin.spawn(&["consume"]);
    for payload in [r#"'{"count": "two"}'"#, r#"'{"count": 3}'"#] {
        scene.insert_row(&[("payload", payload)]);
    }
    until("a failed and a held event", 60, || {
        scene
            .sql
            .value("SELECT 1 FROM walpost.consumer_dead_letter WHERE held_behind = 17")
    });
    walpost
        .command(&["dead-letters", "--consumer", tag, "replay", "17"])
        .expect(1, &[HEADING, "walpost docs consume-failures"]);

    let recipe = Page::ConsumeFailures
        .section(HEADING)
        .replace("inventory", tag);
    // Any role without privileges in the schema will do as the operator.
    let recipe = recipe.replace("walpost_operator", "pg_signal_backend");
    let blocks = Vec::from_iter(recipe.split("```").skip(1).step_by(2));
    let (grants, steps) = blocks.split_last().unwrap();
    run_block(&scene, &walpost, grants);
    scene.sql.run("SET ROLE pg_signal_backend");
    for step in steps {
        run_block(&scene, &walpost, step);
    }
    scene.sql.run("RESET ROLE");
    until("both are applied", 60, || {
        (scene.sql.column("SELECT count FROM sold ORDER BY id") == ["2", "3"]).then_some(())
    });
}
