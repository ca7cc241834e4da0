// Chromium, and a tab that notes each error and each violation of the page's policy.

import axe from "axe-core";
import assert from "node:assert/strict";
import { chromium } from "playwright-core";
import { PATIENCE } from "./scene.js";

/** @import { Browser, BrowserContextOptions, Page } from "playwright-core" */

export function launch() {
  // The browser gets no address but that of walpost, and emulates no graphics card.
  const args = ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--disable-gpu"];
  return chromium.launch({ executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium", args, timeout: PATIENCE, handleSIGINT: false });
}

export class Tab {
  /** @type {string[]} */
  problems = [];

  /** @param {Page} page */
  constructor(page) {
    this.page = page;
    page.setDefaultTimeout(PATIENCE);
    page.on("console", (message) => message.type() === "error" && this.problems.push(message.text()));
    page.on("pageerror", (error) => this.problems.push(String(error)));
  }

  /** @param {Browser} browser @param {string} url @param {BrowserContextOptions & {token?: string}} [options] */
  static async open(browser, url, { token, ...options } = {}) {
    const context = await browser.newContext({ viewport: { width: 1280, height: 900 }, reducedMotion: "reduce", ...options });
    const tab = new Tab(await context.newPage());
    await tab.page.addInitScript(() => {
      document.addEventListener("securitypolicyviolation", (event) => console.error(`violation of ${event.violatedDirective}`));
    });
    // As a tab that was unlocked before a reload, which saves the dialog. Its name outlasts a reload, so Lock is not undone.
    const unlockOnce = (/** @type {string} */ value) => {
      if (!window.name) sessionStorage.setItem("walpost.token", value);
      window.name = "unlocked";
    };
    if (token) await tab.page.addInitScript(unlockOnce, token);
    await tab.page.goto(url);
    if (token) await tab.shows("#unlock", /^Lock$/);
    return tab;
  }

  /** @param {string} name */
  button(name) {
    return this.page.getByRole("button", { name, exact: true });
  }

  /** @param {string} token */
  async unlock(token) {
    await this.button("Unlock").click();
    await this.page.getByLabel("Token", { exact: true }).fill(token);
    await this.page.keyboard.press("Enter");
    await this.button("Lock").waitFor();
  }

  async lock() {
    await this.button("Lock").click();
    await this.button("Unlock").waitFor();
  }

  /** Waits until an element is visible and has the text. @param {string} selector @param {string | RegExp} text */
  async shows(selector, text) {
    const element = this.page.locator(selector);
    await element.filter({ hasText: text }).first().waitFor().catch(async (cause) => {
      throw new Error(`${selector} lacks ${text}: ${await element.allInnerTexts()}\n${this.problems}`, { cause });
    });
  }

  /** @param {string[]} keys */
  async press(...keys) {
    for (const key of keys) await this.page.keyboard.press(key);
  }

  /** The name of the element that has the focus. */
  focused() {
    return this.page.evaluate(() => document.activeElement?.ariaLabel ?? (document.activeElement?.id || document.activeElement?.textContent));
  }

  /** Presses Tab until that element has the focus. @param {string} name */
  async tabTo(name) {
    for (let presses = 0; (await this.focused()) !== name; presses++) {
      assert.ok(presses < 100, `Tab does not reach ${name}`);
      await this.press("Tab");
    }
  }

  /** Fails at any finding of axe, of whatever impact. */
  async isAccessible() {
    // Trusted Types forbid adding a script element.
    if (!(await this.page.evaluate("Boolean(window.axe)"))) await this.page.evaluate(axe.source);
    /** @type {axe.Result[]} */
    const violations = await this.page.evaluate("axe.run({ resultTypes: ['violations'], preload: false }).then((all) => all.violations)");
    assert.deepEqual(violations.map(({ id, nodes }) => `${id}: ${nodes[0].target} ${nodes[0].failureSummary}`), []);
  }

  /** Fails if it has noted a problem. @param {RegExp} [expected] Chromium logs each answer with an error status */
  async close(expected) {
    await this.page.context().close();
    assert.deepEqual(this.problems.filter((problem) => !expected?.test(problem)), []);
  }
}
