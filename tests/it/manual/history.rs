//! "Begin with the whole history" of `docs/consume/consume.md`, and the warnings that lead there.

use walpost::cli::docs::Page;

use crate::{
    commands::find::publish,
    harness::{Scene, until},
};

#[test]
fn a_new_consumer_gets_the_events_that_the_topic_has_lost() {
    let scene = Scene::new();
    let publisher = scene.ready(1);
    let mut ids = vec![scene.insert_row(&[("occurred_at", "now() - interval '15 days'")])];
    ids.extend(scene.insert("a", 3));
    publish(&scene, &publisher);
    let (live, history) = (scene.topic("order"), scene.topic("history"));
    scene.kafka.delete_records(&live, 2);

    let role = scene.server.publisher_name();
    scene.sql.run(&format!(
        "SET ROLE {role}; CREATE TABLE public.effect (n serial, event text);
         CREATE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE sql
           AS 'INSERT INTO public.effect (event) VALUES ((e).id)';
         RESET ROLE"
    ));
    let name = &scene.tag;
    let consumer_of = |topic: &str| {
        let mut walpost = scene.walpost();
        walpost.outbox(format!(
            "[[consumer]]\nname = '{name}'\ntopic = '{topic}'\nfrom = 'earliest'\nfunction = 'public.on_event'"
        ));
        walpost
    };
    let apply = |topic: &str, ids: &[String]| {
        let walpost = consumer_of(topic);
        let mut run = walpost.spawn(&["consume"]);
        until("the events are applied", 60, || {
            run.assert_alive();
            let count = scene.sql.number("SELECT count(*) FROM public.effect");
            (count >= ids.len() as i64).then_some(())
        });
        run.stop(0);
        let effects = "SELECT string_agg(event, ' ' ORDER BY n) FROM public.effect";
        assert_eq!(scene.sql.value(effects), Some(ids.join(" ")));
    };
    let lost = "was removed, so a first start never gets its oldest events, up to 2";
    consumer_of(&live).command(&["check"]).expect(0, &[lost]);

    scene.create_topic("history", 1, &[]);
    let section = Page::Consume.section("Begin with the whole history");
    let section = section
        .replace("outbox.event.order-history", &history)
        .replace("outbox.event.order", &live)
        .replace("history.toml", "walpost.toml")
        .replace("inventory", name);
    let blocks = section.split("```").skip(1).step_by(2);
    let code = blocks.map(|block| block.split_once('\n').expect("a language").1.trim());
    let [topics, replay, statement] = Vec::from_iter(code).try_into().expect("three blocks");
    let mut copy = publisher.twin();
    let template = scene.topic("{aggregate_type}");
    copy.outbox(format!(
        "[[outbox]]\ntable = 'public.outbox'\ntopic = '{template}'\n{topics}"
    ));
    let dry_run = copy.in_shell(&format!("{replay} --dry-run"));
    dry_run.expect(0, &["1 row older than 14 days", "older_than_inbox"]);
    let replay = copy.in_shell(replay);
    replay.expect(0, &["about to publish rows older than 14 days"]);
    apply(&history, &ids);

    ids.extend(scene.insert("a", 1));
    publish(&scene, &publisher);
    scene.sql.run(statement);
    apply(&live, &ids);
    let check = consumer_of(&live).command(&["check", "--all"]);
    check.expect(0, &["the topic has the events that come next"]);
    // The offsets of the temporary topic mean nothing in this one.
    let rewind = ["rewind", "--consumer", name, "--to=earliest", "--dry-run"];
    let planned = consumer_of(&live).command(&rewind);
    planned.expect(0, &["apply 1 event", "skips 2 further records"]);
}
