// The page in Chromium, against real walpost processes. The tests share one publisher, and run in order.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdirSync } from "node:fs";
import { createServer, request } from "node:http";
import { after, before, test } from "node:test";
import { Tab, launch } from "./harness/browser.js";
import { setMaxBytes } from "./harness/kafka.js";
import { Proxy } from "./harness/proxy.js";
import { Scene, listen, literal, required, until } from "./harness/scene.js";

const HOSTILE = `<script>window.ran=1</script><img src=x onerror="window.ran=1">`;
const CONFLICT = /status of 409/;
const PICTURES = new URL("../../target/page/", import.meta.url).pathname;

const scene = new Scene();
const { token } = scene;
/** @type {import("playwright-core").Browser} */
let browser;
/** @type {import("./harness/scene.js").Walpost} */
let publisher;

before(async () => {
  mkdirSync(PICTURES, { recursive: true });
  browser = await launch();
  await scene.create("order", "invoice", "small");
  publisher = await scene.publisher({ http: 'admin_token_file = "token"\nuser_header = "X-User"' });
  await publisher.start("run");
});

after(async () => {
  await browser?.close();
  await scene.remove();
});

/** @param {string} path @param {object} body @param {Record<string, string>} [headers] @returns {Promise<[number, any]>} */
async function post(path, body, headers = { Authorization: `Bearer ${token}` }) {
  const init = { method: "POST", body: JSON.stringify(body), headers: { "Content-Type": "application/json", ...headers } };
  const response = await fetch(`${publisher.url}api/dead-letters/${path}`, init);
  return [response.status, await response.json()];
}

/** @param {string[]} ids */
const statusesOf = (...ids) => scene.sql(`SELECT string_agg(status, ' ' ORDER BY id) FROM walpost.dead_letter WHERE id IN (${ids})`);

/**
 * Writes dead letters of a topic directly, because so many failures would stop the publisher. Returns their ids.
 * @param {string} topic @param {number} count @param {string} [failedAt] SQL, in which `n` counts from 1
 */
async function store(topic, count, failedAt = "now()") {
  const ids = await scene.sql(`INSERT INTO walpost.dead_letter (slot, outbox, life, position_lsn, position_ordinal, event_id, topic, key, status, first_failed_at, last_failed_at)
    SELECT '${scene.name}', 'public.outbox', 1, pg_current_wal_insert_lsn(), n, gen_random_uuid(), '${topic}', ('${topic}-' || n)::bytea, 'dead', ${failedAt}, now()
    FROM generate_series(1, ${count}) n RETURNING id`);
  return ids.split("\n");
}

/** Counts a topic's dead letters by status. @param {string} topic */
const countsOf = (topic) =>
  scene.sql(`SELECT string_agg(count || ' ' || status, ', ' ORDER BY status) FROM (SELECT status, count(*) FROM walpost.dead_letter WHERE topic = '${topic}' GROUP BY 1) c`);

/** Waits until the list has these ids. @param {Tab} tab @param {string[]} ids */
const lists = (tab, ids) =>
  until(`the list ${ids}`, async () => String(await tab.page.locator("tbody:not([data-outdated]) td.id").allInnerTexts()) === String(ids));

/** @param {Tab} tab @param {string} name */
async function photograph(tab, name) {
  for (const colorScheme of /** @type {const} */ (["dark", "light"])) {
    await tab.page.emulateMedia({ colorScheme });
    await tab.page.screenshot({ path: `${PICTURES}${name}-${colorScheme}.png` });
  }
}

test("the page and its files have the promised headers", async () => {
  const promised = {
    "content-security-policy":
      "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; " +
      "frame-ancestors 'none'; require-trusted-types-for 'script'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
  };
  const html = await (await fetch(publisher.url)).text();
  const script = String(/page\/main\.js\?v=\w+/.exec(html));
  for (const [path, type, caching] of [
    ["", "text/html", "no-store"],
    [script, "text/javascript", "public, max-age=31536000, immutable"],
    ["page/page.css?v=another", "text/css", "no-store"],
  ]) {
    for (const method of ["GET", "HEAD"]) {
      const response = await fetch(publisher.url + path, { method });
      const headers = [...response.headers].filter(([name]) => !["connection", "content-length", "date"].includes(name));
      assert.equal(response.status, 200);
      assert.deepEqual(Object.fromEntries(headers), { ...promised, "content-type": `${type}; charset=utf-8`, "cache-control": caching });
    }
  }
  assert.match(await (await fetch(publisher.url + script)).text(), /"\.\/api\.js\?v=\w+"/);
  for (const path of ["page/x", "no-such"]) assert.equal((await fetch(publisher.url + path)).status, 404);
  for (const path of ["history?range=2h", "audit-log?limit=1001", "audit-log?lmit=1", "dead-letters/browse?offset=-1", "find", "find?event_id=", "find?event_id=1&key=1"]) {
    assert.equal((await fetch(`${publisher.url}api/${path}`)).status, 400, path);
  }
});

test("an operator goes from the alert to a replayed dead letter", async () => {
  const tab = await Tab.open(browser, publisher.url);
  await tab.shows("h1", /^Publishing$/);
  await tab.shows("#path", "Kafka");
  await tab.shows("#letters", "No open dead letters");
  const event = await scene.insert("order", "order-7", { isLarge: true, payload: { card: "visa-card" }, headers: { tenant: "acme" } });
  await scene.insert("order", "order-7");
  await tab.shows("h1", "2 events are not published");
  await tab.page.getByRole("link", { name: "Review dead letters" }).click();
  const id = await scene.letterOf(event);

  // Without the token there is no verb and no content.
  await tab.shows("td.why small", "Unlock shows more");
  await tab.shows("#access-note", "need the token");
  await tab.button(`Open dead letter ${id}`).click();
  await tab.shows("#detail", "MESSAGE_SIZE_TOO_LARGE");
  assert.equal(await tab.page.getByRole("button", { name: /Replay|Ignore…|Resend/ }).count(), 0);
  // No marker may be hexadecimal, because the page shows ids and LSNs.
  assert.deepEqual((await tab.page.content()).match(/.{0,200}(order-7|acme|visa-card)/g), null);
  await tab.button("Show payload (needs the token)").click();
  await tab.page.keyboard.type("wrong\n");
  await tab.shows("#token-error", "not the token");
  assert.equal(await tab.page.evaluate(() => sessionStorage.length + localStorage.length), 0);
  await tab.page.getByLabel("Token", { exact: true }).fill(token);
  await tab.press("Enter");
  await tab.shows("#detail", "acme");
  await tab.button("Show payload").click();
  await tab.shows("#payload", '"card": "visa-card"');
  assert.ok(!tab.page.url().includes(token));

  // Before the repair it fails again.
  await tab.button("Replay…").click();
  await tab.shows("#confirm", /order-7.*1 event held behind it/s);
  await tab.button("Replay").click();
  await tab.shows("#result", `Dead letter ${id} failed again`);

  await setMaxBytes(`${scene.name}.order`, 1_000_000);
  await tab.page.getByLabel("Event id or key to find").fill(event);
  await tab.press("Enter");
  await tab.page.locator("#found").getByRole("button", { name: `Open dead letter ${id}` }).click();
  await tab.button("Replay…").click();
  await tab.button("Replay").click();
  await tab.shows("#result", `Dead letter ${id} is published`);
  await tab.shows("h1", /^Publishing$/);
  await tab.shows("#audit-table", "replay");
  await tab.button("Find").click();
  await tab.shows("#found", /published.*order-7.*Offset/s);
  await tab.isAccessible();
  await tab.close();
  const found = await publisher.get(`api/find?event_id=${event}`);
  assert.deepEqual([found.state, found.key], ["published", null]);
});

test("a search by key needs the token, and shows which event of which topic has failed", async () => {
  await scene.insert("order", "4711");
  const id = await scene.fail("small", "4711");
  const held = await scene.letterOf(await scene.insert("small", "4711"));
  assert.equal((await fetch(`${publisher.url}api/find?key=4711`)).status, 401);
  const tab = await Tab.open(browser, publisher.url);
  await tab.button("Unlock").waitFor();
  await tab.page.getByLabel("Event id or key to find").fill(" 4711");
  await tab.press("Enter");
  await tab.shows("#token", "admin_token_file");
  await tab.page.keyboard.type(`${token}\n`);
  await tab.shows("#found", "Key “4711”: 3 events, newest first. Of these, 1 failed, 1 held");
  const outline = await tab.page.locator("#found-body > h3, #found summary .badge").allInnerTexts();
  assert.deepEqual(outline, [`Topic ${scene.name}.small`, "held", "failed", `Topic ${scene.name}.order`, "published"]);
  await tab.isAccessible();
  await photograph(tab, "key");
  await tab.press("Escape");
  await tab.button("Find").click();
  await tab.page.locator("#found").getByRole("button", { name: `Open dead letter ${id}` }).click();
  await tab.shows("#detail", "MESSAGE_SIZE_TOO_LARGE");
  await tab.close();
  for (const one of [held, id]) await post(`${one}/ignore`, { reason: "done" });
});

test("a search by key shows the dead letter that holds it, also if its row is not among the newest", async () => {
  const id = await scene.fail("small", "long");
  const events = await scene.sql(`INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
    SELECT 'small', 'long', 'Changed', '{}' FROM generate_series(1, 21) RETURNING event_id`);
  const held = await scene.letterOf(String(events.split("\n").at(-1)));
  const tab = await Tab.open(browser, publisher.url, { token });
  await tab.page.getByLabel("Event id or key to find").fill("long");
  await tab.button("Find key").click();
  await tab.shows("#found .unlisted", `Dead letter ${id} holds 21 of this key's events`);
  await tab.page.locator("#found summary").first().click();
  await tab.isAccessible();
  await photograph(tab, "holder");
  const toHolder = tab.button(`Open dead letter ${id}, which holds it`);
  await toHolder.click();
  await tab.shows("#detail-title", `Dead letter ${id}`);
  await tab.page.goto(`${publisher.url}?letter=${held}`);
  await toHolder.click();
  await tab.shows("#detail", "MESSAGE_SIZE_TOO_LARGE");
  await tab.close();
  await post("ignore", { select: { key: "long" }, expect: 22, reason: "done" });
  await scene.sql("DELETE FROM walpost.dead_letter WHERE key = 'long'");
});

test("a corrected row is published from the table, and stays corrected", async () => {
  const event = await scene.insert("small", "corrected", { isLarge: true });
  const id = await scene.letterOf(event);
  await scene.sql(`UPDATE outbox SET payload = '{}' WHERE event_id = '${event}'`);
  const tab = await Tab.open(browser, `${publisher.url}?key=corrected&status=pending,ignored&letter=${id}`, { token });
  await tab.button("Resend from table…").click();
  await tab.shows("#confirm", "This dead letter is then closed");
  await tab.button("Resend from table").click();
  await tab.shows("#result", new RegExp(`resend of dead letter ${id},.* is published`));
  await tab.button(`Open dead letter ${id}`).click();
  await tab.shows("#detail-next", "was published as dead letter");
  await tab.shows("#detail-history", "Resend by");
  await tab.shows("#detail-verbs", /^Resend from table…$/);
  await tab.page.goto(`${publisher.url}?letter=${await scene.sql("SELECT max(id) FROM walpost.dead_letter")}`);
  await tab.shows("#detail", "Keythat of its event");
  await tab.close();
});

test("a dead letter is found and ignored by keyboard alone", async () => {
  const [other, id] = [await scene.fail("small", "other"), await scene.fail("small", "rixj")];
  const tab = await Tab.open(browser, publisher.url);
  await tab.button("Unlock").waitFor();
  await tab.tabTo("unlock");
  await tab.press("Enter");
  await tab.page.keyboard.type(`${token}\n`);
  await tab.shows("#letters-table", "rixj");
  await tab.press("/", "Tab");
  // These letters are shortcuts elsewhere.
  await tab.page.keyboard.type("rixj\n");
  await tab.shows("#matches", /^1 dead letter/);
  assert.match(tab.page.url(), /\?key=rixj$/);
  await tab.press("j", "Enter");
  await tab.shows("#detail", "MESSAGE_SIZE_TOO_LARGE");
  await tab.press("i", "Enter");
  assert.equal(await tab.focused(), "confirm-reason", "a reason is required");
  await tab.page.keyboard.type("sent by hand\n");
  await tab.shows("#result", `Dead letter ${id} is ignored`);
  await tab.shows("#audit-table", "sent by hand");
  assert.equal(await statusesOf(other, id), "pending ignored");
  await tab.press("?");
  await tab.shows("#help", "Keyboard shortcuts");
  await tab.close();
});

test("a typed reason needs the token, also on the same machine", async () => {
  const [id] = await store("reasoned", 1);
  await post(`${id}/ignore`, { reason: "asked by Ms Quill" });
  const tab = await Tab.open(browser, `${publisher.url}?letter=${id}`);
  await tab.shows("#detail-history", "Ignore by");
  await tab.shows("#audit-note", "Unlock shows the reasons");
  assert.doesNotMatch((await tab.page.content()) + JSON.stringify(await publisher.get("api/audit-log")), /Quill/);
  await tab.press("Escape");
  await tab.unlock(token);
  await tab.shows("#audit-table", "asked by Ms Quill");
  await tab.lock();
  await tab.shows("#audit-note", "Unlock shows the reasons");
  assert.doesNotMatch(await tab.page.content(), /Quill/);
  await tab.close();
});

test("hostile text stays text, and all views are accessible in both themes and on a phone", async () => {
  const id = await scene.letterOf(await scene.insert("small", `key${HOSTILE}`, { isLarge: true, headers: { [HOSTILE]: `header${HOSTILE}` } }));
  await scene.letterOf(await scene.insert(HOSTILE, "invalid-topic"));
  // No broker has such a topic or error, but a handler's error or another writer of the table may.
  await scene.sql(`UPDATE walpost.dead_letter SET topic = ${literal(`topic${HOSTILE}`)}, error_text = ${literal(`error${HOSTILE}`)},
    error_summary = ${literal(`error${HOSTILE}`)} WHERE id = ${id}`);
  const tab = await Tab.open(browser, publisher.url, { token });
  for (const part of ["key", "topic", "error"]) await tab.shows("#letters-table", part + HOSTILE);
  for (const theme of ["light", "dark"]) {
    if (theme === "dark") await tab.button("Dark theme").click();
    for (const width of [390, 1280]) {
      await tab.page.setViewportSize({ width, height: 900 });
      await tab.page.evaluate(() => scrollTo(0, 0));
      await tab.page.screenshot({ path: `${PICTURES}${theme}-${width}.png`, fullPage: true });
      assert.equal(await tab.page.evaluate(() => document.documentElement.scrollWidth), width);
    }
    await tab.page.getByLabel(`Select dead letter ${id}`, { exact: true }).check();
    await tab.isAccessible();
    await tab.button(`Open dead letter ${id}`).click();
    for (const part of ["key", "topic", "error", "header"]) await tab.shows("#detail", part + HOSTILE);
    await tab.isAccessible();
    await tab.press("i");
    await tab.shows("#confirm", `key${HOSTILE}`);
    await tab.isAccessible();
    await tab.press("Escape", "Escape");
  }
  await tab.press("i");
  await tab.page.keyboard.insertText(`reason${HOSTILE}`);
  await tab.press("Enter");
  await tab.shows("#audit-table", `reason${HOSTILE}`);
  assert.deepEqual(await tab.page.evaluate("[window.ran, document.querySelectorAll('body script, img[src=x]').length]"), [undefined, 0]);
  await tab.close();
});

test("of two tabs that replay at once, the second is told who was first", async () => {
  const id = await scene.fail("invoice", "twice");
  await setMaxBytes(`${scene.name}.invoice`, 1_000_000);
  const tabs = [];
  for (const user of ["ada", "grace"]) {
    const tab = await Tab.open(browser, `${publisher.url}?key=twice`, { token, extraHTTPHeaders: { "X-User": user } });
    await tab.shows("#letters-table", "twice");
    await tab.press("j", "r");
    tabs.push(tab);
  }
  await Promise.all(tabs.map((tab) => tab.button("Replay").click()));
  const results = await Promise.all(tabs.map((tab) => tab.page.locator("#result", { hasText: /is published|Nothing was done/ }).innerText()));
  const first = await scene.sql(`SELECT detail->>'by' FROM walpost.audit_log WHERE dead_letter_id = ${id}`);
  assert.match(first, /^(ada|grace)$/, "one entry");
  const [winner, loser] = first === "ada" ? [0, 1] : [1, 0];
  assert.match(results[winner], /is published/);
  assert.match(results[loser], new RegExp(`after replay by ${first} from 127.0.0.1 at \\d\\d:\\d\\d:\\d\\d`));
  await tabs[winner].close();
  await tabs[loser].close(CONFLICT);
});

test("a selection stays through refreshes, and takes no dead letter that came later", async () => {
  const since = encodeURIComponent(await scene.sql(`SELECT to_json(now()) #>> '{}'`));
  const ids = [await scene.fail("small", "a"), await scene.fail("small", "b"), await scene.fail("small", "c")];
  const tab = await Tab.open(browser, `${publisher.url}?since=${since}`, { token });
  const order = () => tab.page.locator("td.id").allInnerTexts();
  await tab.page.getByLabel(`Select dead letter ${ids[2]}`, { exact: true }).click();
  await tab.page.getByLabel(`Select dead letter ${ids[0]}`, { exact: true }).click({ modifiers: ["Shift"] });
  await tab.shows("#matches", "3 selected");
  await tab.button("Select all that match (3)").click();
  await tab.button("Ignore…").click();
  await tab.page.keyboard.type("obsolete");
  const late = await scene.fail("small", "d");
  await tab.shows("#newer", "1 new");
  assert.deepEqual(await order(), ids.toReversed());
  assert.equal(await tab.page.locator("td :checked").count(), 3);
  assert.equal(await tab.focused(), "confirm-reason");
  await tab.press("Enter");
  await tab.shows("#result", "3 dead letters ignored");
  assert.equal(await statusesOf(...ids, late), "ignored ignored ignored pending");

  // The topic still refuses them.
  await scene.fail("small", "d2");
  await tab.page.reload();
  await tab.button("Select all that match (2)").click();
  await tab.button("Replay…").click();
  await tab.button("Replay").click();
  await tab.shows("#result [data-tone=bad]", "Replay of 2 dead letters: 2 failed again");
  await tab.button("Ignored").click();
  await tab.button("Select all that match (3)").click();
  await tab.shows("#matches", "All 3");
  assert.deepEqual(await tab.page.locator("#toolbar .end").getByRole("button", { name: /…/ }).allInnerTexts(), ["Resend…"]);
  await tab.close();
});

test("an action takes the listed dead letters, although as many others match its ages by then", async () => {
  const ids = await store("aging", 4, "now() - n * interval '1 hour'");
  const tab = await Tab.open(browser, `${publisher.url}?topic=aging&since=210m&until=90m`, { token });
  await tab.button("Select all that match (2)").click();
  await tab.button("Ignore…").click();
  await tab.page.keyboard.type("obsolete");
  const dialog = await tab.page.locator("#confirm").innerText();
  // An hour passes.
  await scene.sql("UPDATE walpost.dead_letter SET first_failed_at = first_failed_at - interval '1 hour' WHERE topic = 'aging'");
  await tab.press("Enter");
  await tab.shows("#result", "2 dead letters ignored");
  assert.equal(await statusesOf(...ids), "dead ignored ignored dead");
  assert.match(dialog, /Topic\saging\sSince\s.* UTC \(210m\)\sUntil\s.* UTC \(90m\)/);
  await tab.close();
});

test("if a listed dead letter has changed, nothing is done, and the reason stays", async () => {
  const ids = await store("changing", 3);
  const tab = await Tab.open(browser, `${publisher.url}?topic=changing&since=1h`, { token });
  await tab.button("Select all that match (3)").click();
  await tab.button("Ignore…").click();
  await tab.page.keyboard.type("obsolete");
  await scene.sql(`UPDATE walpost.dead_letter SET status = 'resolved' WHERE id = ${ids[0]}`);
  ids.push(...(await store("changing", 1)));
  await tab.press("Enter");
  await tab.shows("#confirm-error, #result", /Nothing was done|ignored/);
  assert.equal(await statusesOf(...ids), "resolved dead dead dead");
  await tab.shows("#confirm-error", "1 of the 3 changed");
  assert.equal(await tab.page.locator("#confirm-reason").inputValue(), "obsolete");
  await photograph(tab, "refused");
  await tab.press("Enter");
  await tab.shows("#result", "2 dead letters ignored. 1 had changed");
  assert.equal(await statusesOf(...ids), "resolved ignored ignored dead");
  await tab.close(CONFLICT);
});

test("a refused reason is offered again only for the same dead letter", async () => {
  const [one, other] = await store("refused", 2);
  const tab = await Tab.open(browser, `${publisher.url}?topic=refused`, { token });
  await tab.page.route(/\/ignore/, (route) => route.fulfill({ status: 409, json: { error: "it has changed" } }));
  const reasonOf = async (/** @type {string} */ id) => {
    await tab.button(`Open dead letter ${id}`).press("i");
    await tab.shows("#confirm-title", `Ignore dead letter ${id}?`);
    return tab.page.locator("#confirm-reason").inputValue();
  };
  await reasonOf(one);
  await tab.page.keyboard.type("obsolete\n");
  await tab.shows("#confirm-error", "Nothing was done");
  await tab.button("Cancel").click();
  assert.equal(await reasonOf(one), "obsolete");
  await tab.button("Cancel").click();
  assert.equal(await reasonOf(other), "");
  await tab.close(CONFLICT);
  await scene.sql("DELETE FROM walpost.dead_letter WHERE topic = 'refused'");
});

test("a command has its values quoted, and is shown whole or not at all", async () => {
  const tab = await Tab.open(browser, publisher.url);
  const call = (/** @type {string} */ file, /** @type {string} */ code) => tab.page.evaluate(`import("./page/${file}.js").then((it) => void (window.result = it.${code})).then(() => result)`);
  assert.equal(await call("format", `commandLine("show", 7, "o'b $x", "")`), "walpost show 7 'o'\\''b $x' ''");
  await call("actions", 'reportDone("Done.", ["undo: `walpost resend" + " 1234".repeat(300) + "`", "see `walpost status`"])');
  await tab.shows("#result", "Done. Undo: (the command is too long to show). See walpost status.");
  await tab.close();
});

test("form, address and list agree after Back, after typing, and after Lock", async () => {
  const [[one], [other]] = [await store("one", 1), await store("other", 1)];
  const tab = await Tab.open(browser, `${publisher.url}?topic=other`, { token });
  const field = (/** @type {string} */ name) => tab.page.locator(`#filters [name=${name}]`);
  /** @param {string} topic @param {string} id */
  const agree = async (topic, id) => {
    assert.deepEqual([await field("topic").inputValue(), new URL(tab.page.url()).searchParams.get("topic")], [topic, topic]);
    await lists(tab, [id]);
  };
  await lists(tab, [other]);
  await field("topic").fill("one");
  await tab.press("Enter");
  await tab.page.getByLabel(`Select dead letter ${one}`, { exact: true }).check();
  await tab.button(`Open dead letter ${one}`).click();
  const back = () => tab.page.evaluate(() => new Promise((resolve) => (addEventListener("popstate", resolve), history.back())).then(() => {}));
  await back();
  await agree("one", one);
  await tab.page.locator("#detail").waitFor({ state: "hidden" });
  await back();
  await agree("other", other);
  assert.deepEqual(await tab.page.locator("#topics option").allTextContents(), ["one", "other"]);
  assert.equal(await tab.page.locator("dialog[open], td :checked").count(), 0);

  await field("topic").fill("one");
  await tab.page.locator("#statuses").getByRole("button", { name: "Dead" }).click();
  await agree("one", one);
  await field("topic").fill("other");
  await tab.page.locator("#letters-title").click();
  await agree("other", other);

  await tab.page.goto(`${publisher.url}?key=one-1&limit=7`);
  await lists(tab, [one]);
  assert.ok(await field("limit").isVisible());
  await tab.lock();
  await tab.shows("#matches", "dead letters");
  assert.deepEqual([await field("key").inputValue(), tab.page.url()], ["", `${publisher.url}?limit=7`]);
  await field("key").fill("one-1");
  await tab.press("Enter");
  await tab.shows("#letters-error", "enter it with Unlock");
  await tab.close(/status of 401/);
});

test("a time that is copied from the list selects its row in any zone, and a huge payload has its command", async () => {
  const ids = await store("timed", 3, "timestamptz '2026-07-01 12:00:00.5+00' + n * interval '1 second'");
  const tab = await Tab.open(browser, `${publisher.url}?topic=timed`, { token, timezoneId: "Europe/Berlin" });
  await lists(tab, ids.toReversed());
  const copied = await tab.page.locator("td.when span").nth(1).innerText();
  assert.equal(copied, "2026-07-01 12:00:02 UTC");
  await photograph(tab, "times");
  await tab.page.getByLabel("Since").fill(copied);
  await tab.press("Enter");
  await lists(tab, [ids[2], ids[1]]);
  await tab.page.getByLabel("Until").fill(copied);
  await tab.press("Enter");
  await lists(tab, [ids[1]]);
  await tab.button(`Open dead letter ${ids[1]}`).click();
  await tab.shows("#detail-history", `${copied}Failed`);
  await photograph(tab, "sheet");
  await scene.sql(`UPDATE walpost.dead_letter SET status = 'ignored', payload = repeat('x', 17 << 20)::bytea WHERE id = ${ids[1]}`);
  await tab.button("Show payload").click();
  await tab.shows("#payload", `too large for this page. To print it: walpost dead-letters show ${ids[1]} --json`);
  await tab.close(/status of 413/);
});

test("ticks last through pages, a long list is ignored whole, and the audit log has pages", async () => {
  await store("many", 1100);
  const tab = await Tab.open(browser, `${publisher.url}?topic=many`, { token });
  await tab.page.getByLabel("Select all on this page").check();
  await tab.button("Older").click();
  await tab.shows("#matches", "50 selected, 50 of them not on this page");
  await store("many", 2);
  await tab.button("Select all that match (1,100)").click();
  await tab.button("Ignore…").click();
  await tab.shows("#confirm-title", "Ignore 1,100 dead letters?");
  await tab.page.keyboard.type("the last of many");
  await store("many", 1);
  await tab.press("Enter");
  await tab.shows("#result", /^1,100 dead letters ignored\.To undo/);
  assert.equal(await countsOf("many"), "3 dead, 1100 ignored");

  await tab.shows("#audit-table", "the last of many");
  await tab.button("Older entries").click();
  await tab.shows("#audit-page", "Page 2");
  const id = await scene.sql("SELECT dead_letter_id FROM walpost.audit_log ORDER BY id DESC OFFSET 100 LIMIT 1");
  assert.equal(await tab.page.locator("#audit-table td").nth(2).innerText(), id);
  await photograph(tab, "audit");
  await tab.close();
  // Later tests check each visible row for accessibility.
  await scene.sql("DELETE FROM walpost.audit_log WHERE detail->>'reason' = 'the last of many'");
});

test("an ignore of several batches has one message, whose command delivers all events after all", async () => {
  await scene.createTopic("undo");
  const topic = `${scene.name}.undo`;
  await scene.fail("undo", "undone");
  await scene.sql(`INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) SELECT 'undo', 'undone', 'Changed', '{}' FROM generate_series(1, 1020)`);
  await until("the held events", async () => (await countsOf(topic)) === "1020 held, 1 pending");
  const tab = await Tab.open(browser, `${publisher.url}?topic=${topic}`, { token, permissions: ["clipboard-read", "clipboard-write"] });
  await tab.button("Select all that match (1,021)").click();
  await tab.button("Ignore…").click();
  await tab.page.keyboard.type("by mistake\n");
  await tab.shows("#result", /^1,021 dead letters ignored\. 1,020 never failed, but waited for another event\.To undo this, use the tab Ignored, or run:walpost [^:]+Dismiss$/);
  await photograph(tab, "undo");
  await tab.page.locator("#result").getByRole("button", { name: "Copy" }).click();
  const line = await tab.page.evaluate(() => navigator.clipboard.readText());
  await tab.close();
  await setMaxBytes(topic, 1_000_000);
  await publisher.paste(line);
  await until("the resends", async () => (await countsOf(topic)) === "1021 ignored, 1021 resolved");
  await scene.sql(`DELETE FROM walpost.audit_log WHERE dead_letter_id IN (SELECT id FROM walpost.dead_letter WHERE topic = '${topic}')`);
});

test("an ignore counts what it releases, keeps its way back, and is undone in the tab Ignored", async () => {
  await scene.createTopic("back");
  const topic = `${scene.name}.back`;
  const ids = [await scene.fail("back", "a"), await scene.fail("back", "b"), await scene.fail("back", "c")];
  const tab = await Tab.open(browser, `${publisher.url}?topic=${topic}`, { token, viewport: { width: 390, height: 700 }, extraHTTPHeaders: { "X-User": "ada" } });
  const tick = (/** @type {string} */ id) => tab.page.getByLabel(`Select dead letter ${id}`, { exact: true }).check();
  await tick(ids[0]);
  await tick(ids[1]);
  await scene.letterOf(await scene.insert("back", "a"));
  await tab.button("Ignore…").click();
  await tab.shows("#confirm", "Releases1 later event of their keys");
  await photograph(tab, "releases");
  await scene.letterOf(await scene.insert("back", "b"));
  await tab.page.keyboard.type("by mistake\n");
  await tab.shows("#result", "2 dead letters ignored. That released 2 later events of their keys.");
  await tick(ids[2]);
  await tab.button("Ignore…").click();
  await tab.page.keyboard.type("by mistake\n");
  await tab.shows("#result", `Dead letter ${ids[2]} is ignored`);
  const commands = async () => (await tab.page.locator("#result .command code").allTextContents()).map((line) => line.replace(/^walpost .*resend\D.*?(?= \d+( \d+)*$)/, ""));
  assert.deepEqual(await commands(), [` ${ids[2]}`, ` ${ids[0]} ${ids[1]}`]);
  const isUncovered = await tab.page.evaluate(() => {
    scrollTo(0, document.body.scrollHeight);
    const [card, messages] = ["main > section:last-of-type", "#result"].map((selector) => document.querySelector(selector)?.getBoundingClientRect());
    return Number(card?.bottom) <= Number(messages?.top);
  });
  assert.ok(isUncovered);
  await photograph(tab, "ways-back");

  await setMaxBytes(topic, 1_000_000);
  const resend = async (/** @type {string} */ outcome) => {
    await tab.button("Resend…").click();
    await tab.button("Resend").click();
    await tab.shows("#result", outcome);
  };
  await tab.page.setViewportSize({ width: 1280, height: 900 });
  await tab.button("Ignored").click();
  await lists(tab, ids.toReversed());
  await tick(ids[0]);
  await resend("Resend of 1 dead letter: 1 published.");
  await tab.button("Select all that match (3)").click();
  await resend(`Resend of 2 dead letters: 2 published. 1 was left out: dead letter ${ids[0]} was resent as`);
  assert.equal((await commands()).length, 2);
  await tab.isAccessible();
  await tab.close();
  await until("the released events", async () => (await countsOf(topic)) === "3 ignored, 5 resolved");
  assert.equal(await scene.sql("SELECT count(*) FROM walpost.audit_log WHERE verb = 'resend' AND detail->>'by' = 'ada'"), "3");
  for (const body of [{ select: { status: "ignored" }, expect: 3 }, { select: {}, listed: [1] }]) assert.equal((await post("resend", body))[0], 400);
});

test("a request for a selection needs token, count and reason, and names what it left", async () => {
  const [closed, open] = [await scene.fail("small", "e"), await scene.fail("small", "f")];
  await post(`${closed}/ignore`, { reason: "first" });
  const body = { select: { id: [Number(closed), Number(open)] }, expect: 2, reason: "both" };
  const bearer = { Authorization: `Bearer ${token}` };
  assert.equal((await post("ignore", body, { "X-User": "ada" }))[0], 401);
  for (const site of ["cross-site", "same-site"]) assert.equal((await post("ignore", body, { ...bearer, "Sec-Fetch-Site": site }))[0], 403);
  for (const change of [{ expect: undefined }, { reason: " " }, { select: { topc: "x" } }, { select: { topic: null } }, { select: { id: [] } }]) {
    assert.equal((await post("ignore", { ...body, ...change }))[0], 400, JSON.stringify(change));
  }
  const [code, { count }] = await post("ignore", { ...body, expect: 1 });
  assert.deepEqual([code, count, await statusesOf(open)], [409, 2, "pending"]);
  const [, { done, refused, left }] = await post("ignore", body);
  assert.deepEqual([done, left, refused.length, refused[0].id, refused[0].status], [1, 0, 1, Number(closed), "ignored"]);
  assert.ok(refused[0].acted_by && refused[0].acted_at);
  assert.deepEqual(await publisher.get("api/access"), { change: false, needs: "token" });
  assert.deepEqual(await (await fetch(`${publisher.url}api/access`, { headers: bearer })).json(), { change: true, needs: null });
  const [entry] = await publisher.get("api/audit-log?limit=1");
  assert.deepEqual(Object.keys(entry), ["id", "at", "who", "verb", "dead_letter_id", "event_id", "detail"]);
  assert.deepEqual([entry.dead_letter_id, entry.detail], [Number(open), { client: "127.0.0.1" }]);
});

test("a fresh tab shows past traffic, also under a proxy's prefix", async (context) => {
  await scene.insert("order", "traffic");
  const { series } = await until("a sample with events", async () => {
    const history = await publisher.get("api/history?range=1h");
    return history.series.latency_p99_seconds.some(Boolean) && history;
  });
  assert.deepEqual([series.events_per_second.length, series.events_per_second[0]], [720, null]);
  const proxy = createServer((from, to) => {
    if (!from.url?.startsWith("/ops/")) return void to.writeHead(404).end();
    const onward = request(publisher.url + from.url.slice(5), { method: from.method, headers: from.headers }, (answer) => {
      answer.pipe(to.writeHead(Number(answer.statusCode), answer.headers));
    });
    from.pipe(onward.on("error", () => to.destroy()));
  });
  context.after(() => proxy.close());
  const tab = await Tab.open(browser, `http://127.0.0.1:${await listen(proxy)}/ops/`);
  await tab.page.locator(".u-over").first().hover({ position: { x: 50, y: 50 } });
  await tab.shows("#history-note", /^At /);
  await tab.button("24 hours").click();
  await tab.button("As tables").click();
  await tab.shows("figure:nth-child(2) table", /\d (ms|s)/);
  await tab.isAccessible();

  // Without an answer the last figures stay, and are marked as old.
  proxy.closeAllConnections();
  await once(proxy.close(), "close");
  await tab.shows("h1", "walpost does not answer");
  await tab.shows("#answered", "Stale since");
  await tab.shows("#path [data-tone=bad]", "walpostno answer");
  await tab.shows("#figures", /Retained WAL\d/);
  await tab.close(/net::ERR_/);
});

test("the page of consumers replays a dead letter that a handler rejected", async () => {
  await scene.sql(`CREATE TABLE public.refusal AS SELECT ${literal(HOSTILE)} AS text;
    CREATE FUNCTION public.handle(e walpost.event) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
      IF e.key = 'rejected' AND EXISTS (SELECT FROM public.refusal) THEN RAISE '%', (SELECT text FROM public.refusal); END IF;
    END $$`);
  const event = await scene.insert("order", "rejected");
  const consumers = await scene.consumers(["invoice", "order"]);
  await consumers.start("consume", `${scene.name}_invoice`, `${scene.name}_order`);
  const id = await scene.letterOf(event, "consumer_dead_letter");
  const tab = await Tab.open(browser, consumers.url, { token });
  await tab.shows("h1", "Consuming, but 1 event is not applied");
  await tab.page.getByLabel("Consumer", { exact: true }).selectOption(`${scene.name}_order`);
  await tab.shows("#letters-table", HOSTILE);
  await tab.shows("#charts", "Lag in events");
  await tab.isAccessible();
  await scene.sql("DELETE FROM public.refusal");
  // The address of a dead letter names its consumer, also if the page chose that one by itself.
  await tab.page.evaluate(() => history.replaceState(null, "", "/"));
  await tab.button(`Open dead letter ${id}`).click();
  await tab.page.waitForURL(`${consumers.url}?letter=${id}&consumer=${scene.name}_order`);
  await tab.button("Replay…").click();
  assert.equal(await tab.button("Resend…").count(), 0);
  await tab.button("Replay").click();
  await tab.shows("#result", `Dead letter ${id} is applied`);
  await tab.shows("h1", /^Consuming$/);
  await tab.shows("#audit-table", "replay");
  await tab.close();
  await consumers.stop();
});

test("a consumer's page finds the event of a key that has failed there, and Lock removes all that quotes it", async (context) => {
  await scene.createTopic("quoted");
  await scene.sql(`INSERT INTO public.refusal VALUES ('');
    CREATE OR REPLACE FUNCTION public.handle(e walpost.event) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
      IF e.payload ? 'card' AND EXISTS (SELECT FROM public.refusal) THEN RAISE 'bad % of %', e.payload, e.key; END IF;
    END $$`);
  await scene.insert("quoted", "private-key");
  const event = await scene.insert("quoted", "private-key", { payload: { card: "visa-card" } });
  const last = await scene.insert("quoted", "private-key");
  const consumer = await scene.consumers(["quoted"], { withOutbox: true });
  await consumer.start("consume");
  context.after(() => consumer.stop());
  const id = await scene.letterOf(event, "consumer_dead_letter");
  await scene.letterOf(last, "consumer_dead_letter");
  const tab = await Tab.open(browser, `${consumer.url}?key=private-key`, { token });
  await tab.page.getByLabel("Event id or key to find").fill("private-key");
  await tab.press("Enter");
  await tab.shows("#found", "1 failed, 1 held");
  assert.deepEqual(await tab.page.locator("#found summary .badge").allInnerTexts(), ["held", "failed", "applied"]);
  await photograph(tab, "consumer-key");
  await tab.page.locator("#found").getByRole("button", { name: `Open dead letter ${id}` }).click();
  await tab.button("Replay…").click();
  await tab.button("Replay").click();
  await tab.shows("#result", /failed again.*visa-card.*private-key/);
  await tab.lock();
  await tab.shows("#matches", "2 dead letters");
  const typed = await tab.page.evaluate(() => [...document.querySelectorAll("input")].map((input) => input.value));
  assert.deepEqual([await tab.page.content(), tab.page.url(), typed].join().match(/.{0,200}(private-key|visa-card)/g), null);
  await tab.close();

  await scene.sql("DELETE FROM public.refusal");
  await consumer.command("dead-letters", "--consumer", `${scene.name}_quoted`, "replay", id);
  assert.match((await consumer.command("find", event)).stdout, new RegExp(`applied from dead letter ${id}$`, "m"));
});

test("a consumer says that it is behind, and which server fails", async (context) => {
  const postgres = new Proxy(scene.database, false);
  const kafka = new Proxy(new URL(`kafka://${required("KAFKA_BROKERS")}`), true);
  context.after(() => Promise.all([postgres.stop(), kafka.stop()]));
  const url = new URL(scene.database);
  url.host = await postgres.start();
  await scene.createTopic("slow");
  await scene.sql(`CREATE TABLE public.brake AS SELECT;
    CREATE OR REPLACE FUNCTION public.handle(e walpost.event) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
      WHILE EXISTS (SELECT FROM public.brake) LOOP PERFORM pg_sleep(0.1); END LOOP;
    END $$`);
  const consumer = await scene.consumers(["slow"], { url: url.href, brokers: await kafka.start() });
  await consumer.start("consume");
  context.after(() => consumer.stop());
  const tab = await Tab.open(browser, consumer.url);
  await tab.shows("h1", /^Consuming$/);

  assert.ok(await tab.page.locator("#find-key").isHidden(), "its configuration has no table to search");

  // Neither time counts, but only how long the consumer has known of the events.
  for (const time of ["now() + interval '1 hour'", "now() - interval '1 hour'"]) {
    await scene.sql(`INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, occurred_at)
      SELECT 'slow', 'late', 'Changed', '{}', ${time} FROM generate_series(1, 20)`);
    await tab.shows("[data-tone=warn] h1", /^Consuming, \d+ s behind$/);
    await tab.shows("#summary", "The backlog");
    await photograph(tab, "behind");
    await scene.sql("DELETE FROM public.brake");
    await tab.shows("[data-tone=good] h1", /^Consuming$/);
    await scene.sql("INSERT INTO public.brake SELECT");
  }

  const failing = () => tab.page.locator("#path [data-tone=bad] b").allInnerTexts();
  await postgres.stop();
  await tab.shows("#path [data-tone=bad]", "PostgreSQL");
  assert.deepEqual(await failing(), ["PostgreSQL"]);
  await tab.shows("#figures", /Oldest unapplied–.*Open dead letters–/);
  await postgres.start();
  await kafka.stop();
  await until("that only Kafka fails", async () => String(await failing()) === "Kafka");
  await tab.shows("#figures", "Lag–");
  await photograph(tab, "outage");
  await tab.close(/status of 503/);
});

test("a consumer that has just started gets no verdict until its lag is known to be small or lasting", async (context) => {
  await scene.createTopic("fresh");
  const consumer = await scene.consumers(["fresh"]);
  await consumer.start("consume");
  context.after(() => consumer.stop());
  const real = await consumer.get("api/status");
  const tab = await Tab.open(browser, consumer.url);
  // Each of these states lasts for seconds only, so the answers are fixed.
  let status = real;
  await tab.page.route(/api\/status/, (route) => route.fulfill({ json: status }));
  for (const [lag, backlog, verdict] of [
    [null, null, "idle Measuring the lag"],
    [1548, null, "idle Measuring the lag"],
    [1548, { trend: "stands" }, "warn Consuming, 6 s behind"],
    [0, null, "good Consuming"],
  ]) {
    status = { ...real, partitions: [{ partition: 0, lag }], backlog, oldest_unapplied_seconds: lag ? 6 : null };
    await tab.page.reload();
    await tab.shows("#figures", "events in 1 partition");
    assert.equal(`${await tab.page.locator("#state").getAttribute("data-tone")} ${await tab.page.locator("h1").innerText()}`, verdict);
  }
  await tab.page.unrouteAll({ behavior: "wait" });
  await tab.close(/net::ERR_ABORTED/);
});

test("a script that fails to load is tried once more, and then reported", async () => {
  const tab = await Tab.open(browser, "about:blank");
  let failures = 1;
  await tab.page.route(/page\/format\.js/, (route) => (failures-- > 0 ? route.abort() : route.continue()));
  const load = () => tab.page.goto(publisher.url, { waitUntil: "commit" });
  await load();
  await tab.shows("h1", "Publishing");
  assert.equal(await tab.page.locator("#unloaded").count(), 0);
  failures = 2;
  await load();
  await tab.shows("[data-tone=bad] h1", "This page failed to load");
  await photograph(tab, "unloaded");
  await tab.page.getByRole("link", { name: "load the page again" }).click();
  await tab.shows("h1", "Publishing");
  await tab.close(/net::ERR_/);
});

test("the WAL limit is unknown while the status has no figures of the server", async () => {
  const tab = await Tab.open(browser, publisher.url);
  const real = await publisher.get("api/status");
  await tab.page.route(/api\/status/, (route) => route.fulfill({ json: { ...real, server: null, wal: { ...real.wal, limit_bytes: null } } }));
  await tab.page.reload();
  await tab.shows("#figures", "Until the WAL limit–");
  await tab.page.unrouteAll({ behavior: "wait" });
  await tab.close();
});

test("the group and delayed events that are held up show beside dead letters", async () => {
  const tab = await Tab.open(browser, publisher.url);
  const delayed = [{ table: "public.later", overdue_seconds: 0, failed_rows: 1, next_due_at: null, error: null }];
  await scene.fail("small", "beside");
  await tab.page.route(/api\/(status|overview)/, async (route) => {
    const real = await (await route.fetch()).json();
    await route.fulfill({ json: { ...real, delayed, ...("group" in real && { group: "rabbit" }) } });
  });
  await tab.shows("h1", "not published");
  await tab.shows("#delayed", "held up in public.later: the outbox refused 1 row");
  await tab.shows("#identity", "group rabbit");
  await tab.page.unrouteAll({ behavior: "wait" });
  await tab.close();
});

test("a lost slot is the headline, whatever the broker does, unless it is being recovered", async () => {
  const tab = await Tab.open(browser, publisher.url);
  let pause = {};
  await tab.page.route(/api\/(status|overview)/, async (route) => {
    const real = await (await route.fetch()).json();
    await route.fulfill({ json: { ...real, role: "none", ready: false, wal_status: "lost", broker_error: "cannot be reached", ...pause } });
  });
  await tab.shows("#summary", "The slot is lost.");
  pause = { pause_note: "`auto_recover` is recovering the slot", broker_error: null };
  await tab.page.reload();
  await tab.shows("[data-tone=warn] h1", "Recovering the slot");
  await tab.page.unrouteAll({ behavior: "wait" });
  await tab.close();
});

test("the end of a backfill is no failure", async () => {
  const tab = await Tab.open(browser, publisher.url);
  await tab.page.route(/api\/(status|overview)/, async (route) => {
    const real = await (await route.fetch()).json();
    await route.fulfill({ json: { ...real, ready: false, not_ready_reason: "backfill" } });
  });
  await tab.shows("[data-tone=warn] h1", "Starting to publish");
  await tab.page.unrouteAll({ behavior: "wait" });
  await tab.close();
});

test("the lag has a trend, a cause and a readable chart, and a closed topic its command", async () => {
  const tab = await Tab.open(browser, publisher.url);
  const real = await publisher.get("api/status");
  const history = await publisher.get("api/history?range=1h");
  for (const name of ["retained_bytes", "confirmed_lag_bytes"]) history.series[name].fill(2 ** 26);
  const lag = { trend: "grows", seconds_left: null, cause: "the slot waits for standby slot pg2", ignored_standbys: ["pg3"] };
  const status = { ...real, lag, wal: { ...real.wal, limit_bytes: 100 * 2 ** 30 } };
  await tab.page.route(/api\/status/, (route) => route.fulfill({ json: status }));
  await tab.page.route(/api\/history/, (route) => route.fulfill({ json: history }));
  // The axis is drawn on a canvas, so its labels are collected there.
  await tab.page.addInitScript("window.labels = []; CanvasRenderingContext2D.prototype.fillText = (text) => labels.push(text)");
  const hasLabel = (/** @type {RegExp} */ label) => until(`label ${label}`, () => tab.page.evaluate(`labels.some((text) => ${label}.test(text))`));
  await tab.page.reload();
  await tab.shows("#lag", /^The slot is falling further behind\. .*pg2\. The standby of physical slot pg3 is ignored/);
  await tab.shows("#charts", /limit100\sGiB/);
  await hasLabel(/^64\S*\sMiB/);

  status.wal.limit_bytes = 2 ** 28;
  status.lag = { ...lag, trend: "shrinks", seconds_left: 40 };
  status.waiting_topics = [{ topic: "a", reason: "the topic does not exist", rows: 1, since: real.started_at, fix: "kafka-topics.sh --create" }];
  await tab.page.reload();
  await tab.shows("#lag", /catching up, and needs about 40\ss more/);
  await tab.shows("#summary", "Its events");
  await tab.shows("#reason", "kafka-topics.sh --create");
  await hasLabel(/^256\sMiB/);
  await tab.page.unrouteAll({ behavior: "wait" });
  await tab.close();
});

test("page = false removes the page and nothing else", async () => {
  await publisher.stop();
  const bare = await scene.publisher({ http: "page = false" });
  await bare.start("run");
  assert.equal((await fetch(bare.url)).status, 404);
  for (const path of ["status", "history?range=24h", "access", "audit-log", "dead-letters"]) {
    assert.equal((await fetch(`${bare.url}api/${path}`)).status, 200, path);
  }
  await bare.stop();
});

test("a paused publisher shows its reason with the command, and says what changes would need", async () => {
  const paused = await scene.publisher({ http: "" });
  await paused.start("run");
  const tab = await Tab.open(browser, paused.url, { permissions: ["clipboard-read", "clipboard-write"] });
  await tab.shows("#access-note", "http.admin_token_file");
  await scene.sql(`ALTER PUBLICATION ${scene.name} DROP TABLE outbox`);
  await tab.shows("h1", "Not publishing");
  await tab.shows("#reason", /publication/i);
  await tab.page.locator(".command", { hasText: "walpost status" }).getByRole("button").click();
  assert.equal(await tab.page.evaluate(() => navigator.clipboard.readText()), `walpost status --config ${paused.file}`);
  assert.equal(await tab.page.locator(".command", { hasText: "walpost run" }).count(), 0);
  await photograph(tab, "paused");
  await tab.isAccessible();
  await tab.close();
});
