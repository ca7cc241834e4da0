// Makes docs/operate/page.png: a publisher after some minutes of orders, with a few dead letters.

import { setTimeout as sleep } from "node:timers/promises";
import { Tab, launch } from "./harness/browser.js";
import { Scene } from "./harness/scene.js";

const [file, seconds] = [process.argv[2], Number(process.argv[3])];
const scene = new Scene("shop");
const browser = await launch();
try {
  await scene.create("order", "invoice");
  const publisher = await scene.publisher();
  await publisher.start("run");
  const began = Date.now();
  const failures = [
    () => scene.insert("invoice", "invoice-20417", { isLarge: true }),
    () => scene.insert("invoice", "invoice-20417"),
    () => scene.insert("order", "order-88213", { headers: ["gift"] }),
  ];
  const orders = (/** @type {number} */ share) => `DO $$ BEGIN FOR step IN 1..50 LOOP
    INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
    SELECT 'order', 'order-' || n, 'OrderPlaced', '{"cents": 1200}' FROM generate_series(1, ${Math.round(12 + 8 * share + 5 * Math.sin(share * 9))}) n;
    COMMIT; PERFORM pg_sleep(0.04); END LOOP; END $$`;
  for (let share = 0; share < 1; share = (Date.now() - began) / seconds / 1000) {
    await scene.sql(orders(share));
    if (share > 0.9 - 0.15 * failures.length) await failures.shift()?.();
  }
  for (const fail of failures) await fail();
  const traffic = scene.sql(orders(1).replace("1..50", "1..250"));
  const tab = await Tab.open(browser, publisher.url, { token: scene.token, viewport: { width: 1280, height: 1080 } });
  await tab.shows("h1", "3 events are not published");
  await tab.shows("#letters-table", "order-88213");
  await tab.button("Lock").blur();
  await tab.page.mouse.move(0, 0);
  await sleep(500);
  const box = await tab.page.locator("#charts").boundingBox();
  await tab.page.screenshot({ path: file, fullPage: true, clip: { x: 0, y: 0, width: 1280, height: Number(box?.y) + Number(box?.height) + 13 } });
  await tab.close();
  await traffic;
} finally {
  await browser.close();
  await scene.remove();
}
