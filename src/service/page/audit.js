// The audit log.

import { messageOf, readAuditLog } from "./api.js";
import { byId, fillTable, isInUse, setText } from "./dom.js";
import { UNKNOWN, cut, joined, moment } from "./format.js";

/** @import { AuditEntry } from "./api.js" */

const table = byId("audit-table", HTMLTableElement);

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

let newestRequest = 0;

/** @param {string} consumer "" for a publisher */
export async function refreshAuditLog(consumer) {
  const mine = ++newestRequest;
  try {
    const entries = await readAuditLog({ consumer, limit: "100" });
    if (mine !== newestRequest) return;
    setText(byId("audit-note"), joined(consumer && `Consumer ${consumer}`, entries.length === 100 && "The last 100"));
    if (!table.classList.contains("is-empty") && table.rows.length > 1 && isInUse(table)) return;
    const rows = entries.map((one) => [moment(one.at), one.verb, String(one.dead_letter_id ?? UNKNOWN), whoOf(one), detailsOf(one)]);
    fillTable(table, rows, "No entries yet. Each replay, ignore and resend is recorded here.");
  } catch (error) {
    setText(byId("audit-note"), `Not up to date: ${messageOf(error)}`);
  }
}
