// What takes too long for the page's test: a large table, the cost of a tab, outages and a restart.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Tab, launch } from "./harness/browser.js";
import { Proxy } from "./harness/proxy.js";
import { Scene, required } from "./harness/scene.js";

const [letters, seconds] = process.argv.slice(2).map(Number);
const scene = new Scene();
const { token } = scene;
const postgres = new Proxy(scene.database, false);
const kafka = new Proxy(new URL(`kafka://${required("KAFKA_BROKERS")}`), true);
/** @type {import("playwright-core").Browser} */
let browser;
/** @type {import("./harness/scene.js").Walpost} */
let publisher;

before(async () => {
  browser = await launch();
  await scene.create("order");
  const url = new URL(scene.database);
  url.host = await postgres.start();
  publisher = await scene.publisher({ url: url.href, brokers: await kafka.start() });
  await publisher.start("run");
});

after(async () => {
  await browser?.close();
  await scene.remove();
  await Promise.all([postgres.stop(), kafka.stop()]);
});

/** The milliseconds that it takes. @param {() => Promise<unknown>} task */
async function timed(task) {
  const began = performance.now();
  await task();
  return Math.round(performance.now() - began);
}

/** The publisher's CPU time in seconds, and its resident memory in MiB. */
function usage() {
  const read = (/** @type {string} */ name) => readFileSync(`/proc/${publisher.child?.pid}/${name}`, "utf8");
  const fields = read("stat").split(") ")[1].split(" ");
  return { cpu: (Number(fields[11]) + Number(fields[12])) / 100, memory: Number(/RssAnon:\s*(\d+)/.exec(read("status"))?.[1]) / 1024 };
}

/** The column of values in the table of the first chart, newest first. */
async function rates() {
  const tab = await Tab.open(browser, publisher.url);
  await tab.button("As tables").click();
  await tab.shows("figure:first-child table", /\d\d:\d\d/);
  const values = await tab.page.locator("figure:first-child td.number").allInnerTexts();
  await tab.close();
  return values;
}

test("the page says which server is stopped, and recovers", async (context) => {
  await scene.insert("order", "first");
  const tab = await Tab.open(browser, publisher.url);
  for (const [name, proxy] of Object.entries({ PostgreSQL: postgres, Kafka: kafka })) {
    await tab.shows("h1", /^Publishing$/);
    await proxy.stop();
    // The later tests need both servers, also if this one fails.
    const noticed = await timed(() => tab.shows("h1", name))
      .catch((cause) => {
        throw new Error(`the page did not name ${name}. The publisher's log:\n${publisher.log()}`, { cause });
      })
      .finally(() => proxy.start());
    const recovered = await timed(() => tab.shows("h1", /^Publishing$/));
    context.diagnostic(`${name}: named after ${noticed} ms, recovered after ${recovered} ms`);
    assert.ok(noticed < 10_000);
  }
  await tab.close(/status of 503/);
});

test("an action goes to the dead letter that its dialog has named, after 20 refreshes", async () => {
  const named = await scene.fail("order", "named");
  const tab = await Tab.open(browser, publisher.url, { token });
  await tab.shows("#letters-table", "named");
  await tab.press("j", "x", "i");
  await tab.page.keyboard.type("waited");
  for (let refresh = 0; refresh < 20; refresh++) {
    if (refresh % 5 === 0) await scene.fail("order", `later-${refresh}`);
    await tab.page.waitForResponse(/api\/status/);
  }
  assert.equal(await tab.focused(), "confirm-reason");
  assert.deepEqual(await tab.page.locator("tr:has(td :checked) .id").allInnerTexts(), [named]);
  await tab.press("Enter");
  await tab.shows("#result", "is ignored");
  assert.equal(await scene.sql("SELECT id FROM walpost.dead_letter WHERE status = 'ignored'"), named);
  await tab.close();
});

test("a late tab shows past traffic, and after a restart there is a gap", async () => {
  await scene.sql("INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) SELECT 'order', n, 'Placed', '{}' FROM generate_series(1, 500) n");
  await sleep(3 * seconds * 1000);
  const before = await rates();
  assert.equal(before[0], "0");
  assert.ok(before.some((rate) => Number(rate) >= 40), String(before));
  await publisher.stop();
  const stoppedAt = Date.now();
  await publisher.start("run");
  const rows = (await rates()).length;
  assert.ok(rows <= (Date.now() - stoppedAt) / 5000 + 1, `${rows} rows`);
  const { series } = await publisher.get("api/history");
  assert.deepEqual(new Set(series.events_per_second.slice(0, -rows - 2)), new Set([null]));
});

test(`${letters} dead letters in 500 topics are quick, and a tab costs little`, async (context) => {
  const real = await scene.fail("order", "copied");
  await publisher.stop();
  // Copies of a real one: so many failures at once would stop the publisher.
  await scene.sql(`INSERT INTO walpost.dead_letter (slot, outbox, event_id, position_lsn, position_ordinal, committed_at, topic, key, headers, payload,
      status, error_class, error_code, error_text, error_summary, attempts, first_failed_at, last_failed_at, life, mapped_by)
    SELECT slot, outbox, gen_random_uuid(), position_lsn, 1000 + n, committed_at, topic || n % 500, ('order-' || n)::bytea, headers, substr(payload, 1, 300),
      'dead', error_class, error_code, error_text, error_summary, attempts, first_failed_at, last_failed_at - random() * interval '1 day', life, mapped_by
    FROM walpost.dead_letter, generate_series(1, ${letters}) n WHERE id = ${real}; ANALYZE walpost.dead_letter`);
  publisher = await scene.publisher();
  await publisher.start("run");
  await sleep(seconds * 250);
  const start = usage();
  await sleep(seconds * 1000);
  const idle = usage();
  const tab = await Tab.open(browser, publisher.url);
  await tab.shows("h1", "events are not published");
  const shown = Math.round(await tab.page.evaluate(() => performance.now()));
  const paint = await tab.page.evaluate(() => Math.round(performance.getEntriesByName("first-contentful-paint")[0].startTime));
  await tab.unlock(token);
  await tab.shows("#letters-table", "order-");
  const listed = await timed(async () => {
    await tab.button("Older").dispatchEvent("click");
    await tab.page.waitForFunction(() => !document.querySelector("[data-outdated]"));
  });
  await tab.shows("#page-of", /^51 to 100 of/);
  const opened = usage();
  await sleep(seconds * 1000);
  const open = usage();
  const cpu = (100 * (open.cpu - opened.cpu - (idle.cpu - start.cpu))) / seconds;
  const memory = open.memory - idle.memory;
  context.diagnostic(`first paint ${paint} ms, state ${shown} ms, a page of the list ${listed} ms`);
  context.diagnostic(`an open tab: ${cpu.toFixed(2)} % of a core, ${memory.toFixed(1)} MiB`);
  await tab.page.getByRole("button", { name: /Select all that match/ }).click();
  await tab.button("Ignore…").click();
  await tab.page.keyboard.type("bulk\n");
  const ignored = await timed(() => tab.shows("#result", /dead letters ignored\..*To undo/));
  context.diagnostic(`${await tab.page.locator("#result p").first().innerText()} That took ${ignored} ms`);
  assert.equal(await scene.sql("SELECT count(*) FROM walpost.dead_letter WHERE status <> 'ignored'"), "0");
  await tab.close();
  const kept = { paint: paint < 1000, list: listed < 500, cpu: cpu < 1, memory: memory <= 4 };
  assert.deepEqual(kept, { paint: true, list: true, cpu: true, memory: true });
});
