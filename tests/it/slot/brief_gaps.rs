//! A migration changes the publication and changes it back between two checks, while the application writes.

use crate::harness::{Scene, sql::Sql};

#[test]
fn no_row_overtakes_those_of_a_brief_gap_on_every_version() {
    for (leave, back) in [
        ("DROP TABLE public.outbox", "ADD TABLE public.outbox"),
        ("SET (publish = 'update')", "SET (publish = 'insert')"),
    ] {
        let scene = Scene::new();
        let walpost = scene.ready(1);
        let mut run = scene.started(&walpost);
        scene.insert("k", 1);
        scene.wait_confirmed(60);
        let alter = format!("ALTER PUBLICATION {}", scene.tag);
        let (missed, later) = (scene.row(&[]), scene.row(&[]));
        let migration = Sql::new(scene.server.superuser(&scene.tag));
        migration.run(&format!(
            "BEGIN; {alter} {leave}; COMMIT; BEGIN; {missed}; COMMIT; BEGIN; {alter} {back}; COMMIT; {later}"
        ));
        run.expect_end(4, &["publication", "walpost recover"], 60);
        assert_eq!(scene.records().len(), 1, "after {leave}");
    }
}
