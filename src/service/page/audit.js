// The audit log.

import { accessEvents, mayChange } from "./access.js";
import { messageOf, readAuditLog } from "./api.js";
import { byId, fillTable, isInUse, setText } from "./dom.js";
import { UNKNOWN, count, cut, joined, moment } from "./format.js";

/** @import { AuditEntry } from "./api.js" */

const table = byId("audit-table", HTMLTableElement);
const newer = byId("audit-newer", HTMLButtonElement);
const older = byId("audit-older", HTMLButtonElement);

/** Over HTTP all act as walpost's role, so the proxy's user and the address say more. @param {AuditEntry} entry */
export function whoOf({ who, detail }) {
  const name = String(detail?.by ?? who);
  return detail?.client ? `${name} from ${detail.client}` : name;
}

/** @param {AuditEntry} entry */
export function detailsOf({ detail }) {
  const entries = Object.entries(detail ?? {}).filter(([name]) => !["by", "client", "consumer"].includes(name));
  const texts = entries.map(([name, value]) => {
    const text = typeof value === "string" ? value : JSON.stringify(value);
    return name === "reason" ? text : `${name}: ${text}`;
  });
  return cut(joined(...texts), 1000);
}

const PAGE = 100;

let newestRequest = 0;
let shownFor = "";
/** The id of the last entry of each page before the one that is shown. @type {number[]} */
let passed = [];
/** The id of the last entry that is shown, if older ones follow. @type {number | undefined} */
let last;

/** @param {string} consumer "" for a publisher @param {number[]} [wanted] `passed` of another page that the operator asks for */
export async function refreshAuditLog(consumer, wanted) {
  const mine = ++newestRequest;
  if (consumer !== shownFor) wanted = [];
  shownFor = consumer;
  if (wanted) {
    passed = wanted;
    last = undefined;
    table.dataset.outdated = "true";
  }
  try {
    // One more shows whether there is another page.
    const entries = await readAuditLog({ consumer, limit: String(PAGE + 1), before: String(passed.at(-1) ?? "") });
    if (mine !== newestRequest) return;
    setText(byId("audit-note"), joined(consumer && `Consumer ${consumer}`, entries.length && !mayChange() && "Unlock shows the reasons"));
    if (!table.dataset.outdated && !table.classList.contains("is-empty") && table.rows.length > 1 && isInUse(table)) return;
    const shown = entries.slice(0, PAGE);
    const rows = shown.map((one) => [moment(one.at), one.verb, String(one.dead_letter_id ?? UNKNOWN), whoOf(one), detailsOf(one)]);
    fillTable(table, rows, "No entries yet. Each replay, ignore and resend is recorded here.");
    if (table.dataset.outdated) table.parentElement?.scrollTo(0, 0);
    delete table.dataset.outdated;
    last = entries.length > PAGE ? shown[PAGE - 1].id : undefined;
    byId("audit-pager").hidden = last === undefined && passed.length === 0;
    setText(byId("audit-page"), `Page ${count(passed.length + 1)}`);
    newer.disabled = passed.length === 0;
    older.disabled = last === undefined;
  } catch (error) {
    if (mine === newestRequest) setText(byId("audit-note"), `Not up to date: ${messageOf(error)}`);
  }
}

accessEvents.addEventListener("unlock", () => newestRequest && refreshAuditLog(shownFor, passed));
newer.addEventListener("click", () => refreshAuditLog(shownFor, passed.slice(0, -1)));
older.addEventListener("click", () => last === undefined || refreshAuditLog(shownFor, [...passed, last]));
