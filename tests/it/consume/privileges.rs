//! A consumer whose role does not own schema `walpost`.

use super::{FUNCTION, Shop, gaps::HOLD};
use crate::harness::postgres::url;

#[test]
fn the_grants_of_check_and_of_the_manual_are_enough_on_every_version() {
    let mut shop = Shop::with(1, &format!("{FUNCTION}\n{HOLD}"));
    let (sql, role) = (&shop.scene.sql, format!("{}_own", shop.scene.tag));
    sql.run(&format!(
        "CREATE ROLE {role} LOGIN PASSWORD 'x'; GRANT ALL ON effect, well TO {role}; REVOKE ALL ON FUNCTION on_event FROM PUBLIC"
    ));
    let (host, port) = shop.scene.server.address();
    shop.walpost.set(
        "postgres.url",
        url(&role, "x", &host, port, &shop.scene.tag),
    );
    let command = |words: &[&str]| shop.walpost.command(words);
    command(&["consume"]).expect(4, &["GRANT USAGE ON SCHEMA walpost"]);
    let checked = command(&["check", "--json"])
        .expect(3, &["consumer.privileges", "on_event(walpost.event)"]);
    let owners = ["The owner of schema walpost", "table or function:"];
    command(&["check"]).expect(3, &owners);
    let parts = checked.out.split('`');
    for grants in parts.filter(|part| part.starts_with("GRANT")) {
        sql.run(grants);
    }
    shop.send("1", "a", r#"{"v": 1, "fails": "P0001"}"#);
    shop.send("2", "a", r#"{"v": 2}"#);
    let mut run = shop.consume();
    shop.wait_letters(&["1 pending", "2 held"]);
    sql.run("INSERT INTO mended VALUES ('1')");
    command(&["dead-letters", "replay", "--all"]).expect(0, &[]);
    shop.wait_effects(&["1", "2"]);
    run.stop(0);

    let manual = include_str!("../../../docs/consume/consume-failures.md");
    let grants = manual
        .split("```")
        .find_map(|block| block.strip_prefix("sql\nGRANT"));
    let grants = grants.expect("grants").replace("stock_consumer", &role);
    sql.run(&format!(
        "DROP OWNED BY {role}; GRANT ALL ON FUNCTION on_event TO {role}; GRANT{grants}"
    ));
    let checked = command(&["check"]).expect(0, &[]);
    assert!(!checked.out.contains("GRANT"), "{}", checked.out);
    sql.run(&format!("DROP OWNED BY {role}; DROP ROLE {role}"));
}
