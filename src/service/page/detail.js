// One dead letter: its error, position, headers, payload and history.

import { accessEvents, askForToken, mayChange } from "./access.js";
import { askOne, describeKey, eventIdOf, holderLabel, labelOf, ownerOf } from "./actions.js";
import { Refused, messageOf, readAuditLog, readLetter, request } from "./api.js";
import { detailsOf, whoOf } from "./audit.js";
import { button, byId, facts, make, parameter, prose, rebuild, setParameters, setProse, setText, showText } from "./dom.js";
import { bytes, capital, commandLine, count, cut, joined, moment, plural } from "./format.js";

/** @import { AuditEntry, Letter } from "./api.js" */

/** Characters of a payload that are shown. A browser is slow to lay out megabytes. */
const LONGEST_PAYLOAD = 100_000;

const dialog = byId("detail", HTMLDialogElement);
const payload = byId("payload");
const showPayload = byId("payload-show");

/** @type {{id: number, consumer: string, letter?: Letter} | null} */
let shown = null;

/** @param {Letter} letter */
function body(letter) {
  const { content } = letter;
  const hidden = "needs the token";
  const error = letter.error_text ? [make("h3", "", "Error"), make("pre", "error", ...prose(cut(letter.error_text, 10_000)))] : [];
  if (letter.error_text && !content) error.push(make("p", "muted", "This is a summary. Unlock shows the whole error."));
  const event = facts([
    ["Error code", joined(letter.error_code, letter.error_class && `class ${letter.error_class}`)],
    ["Retries", letter.first_failed_at && letter.attempts ? count(letter.attempts) : ""],
    ["Owner", ownerOf(letter)],
    ["Event id", eventIdOf(letter)],
    ["Stored as", eventIdOf(letter) === letter.event_id ? "" : letter.event_id],
    ["Key", content ? describeKey(letter) : hidden],
    ["Topic", letter.topic],
    ["Partition", letter.partition?.toString()],
    ["Offset", letter.offset?.toString()],
    ["Table", letter.outbox],
    ["WAL position", letter.position_lsn && `${letter.position_lsn}:${letter.position_ordinal}`],
    ["Payload size", content?.payload_bytes == null ? "" : bytes(content.payload_bytes)],
  ]);
  /** @type {[string, string][]} */
  const headers = (content?.headers ?? []).map(([name, value]) => [
    name,
    typeof value === "string" ? value || "(empty)" : value ? `base64 ${value.base64}` : "(null)",
  ]);
  const absent = letter.topic ? "None stored, or too long for this page." : "None stored.";
  const none = content ? absent : "They need the token.";
  return [...error, make("h3", "", "Event"), event, make("h3", "", "Headers"), headers.length ? facts(headers) : make("p", "muted", none)];
}

/** @param {Letter} letter @param {AuditEntry[]} entries */
function timeline(letter, entries) {
  const { first_failed_at: first, last_failed_at: last } = letter;
  const steps = [
    [letter.committed_at, "Committed"],
    [letter.record_at, "Occurred"],
    [first, "Failed"],
    [last !== first && last, "Failed again"],
    ...entries.map((entry) => [entry.at, joined(`${capital(entry.verb)} by ${whoOf(entry)}`, detailsOf(entry))]),
  ];
  const known = /** @type {string[][]} */ (steps.filter(([at]) => at));
  return known.sort(([a], [b]) => Date.parse(a) - Date.parse(b));
}

/** @param {Letter | undefined} letter @param {string} text */
function showHead(letter, text) {
  showText(byId("detail-status"), letter?.status ?? "");
  byId("detail-status").dataset.status = letter?.status;
  setProse(byId("detail-next"), text);
  const offers = (mayChange() && letter?.actions) || [];
  const holder = letter?.status === "held" ? letter.held_behind : null;
  rebuild(byId("detail-verbs"), [offers, holder], () => [
    ...(holder ? [button(holderLabel(holder), () => openHolder(holder), "primary")] : []),
    ...offers.map((offer) => button(`${labelOf(offer)}…`, () => shown?.letter && askOne(offer, shown.letter), offer.verb === "replay" ? "primary" : "")),
  ]);
  showText(showPayload, letter && payload.hidden ? `Show payload${mayChange() ? "" : " (needs the token)"}` : "");
}

/** @param {number} id */
function openHolder(id) {
  // The button that has the focus is about to be removed.
  dialog.querySelector("button")?.focus();
  if (shown) openDetail(id, shown.consumer);
}

/** Reads the open dead letter again. */
export async function refreshDetail() {
  const mine = shown;
  if (!mine) return;
  const { id, consumer } = mine;
  try {
    const [letter, entries] = await Promise.all([readLetter(id, consumer), readAuditLog({ consumer, dead_letter_id: String(id) })]);
    if (letter?.resent_as) entries.push(...(await readAuditLog({ dead_letter_id: String(letter.resent_as) })));
    if (mine !== shown) return;
    mine.letter = letter;
    const holds = letter?.held ? ` It holds ${plural(letter.held, "later event")} of its key.` : "";
    showHead(letter, letter ? letter.meaning + holds : "There is no such dead letter. Closed ones are deleted after a while.");
    if (!letter) return;
    rebuild(byId("detail-body"), { ...letter, held: 0 }, () => body(letter));
    const steps = timeline(letter, entries);
    rebuild(byId("detail-history"), steps, () => steps.map(([at, text]) => make("li", "", make("time", "", moment(at)), make("span", "", text))));
  } catch (error) {
    if (mine === shown) setProse(byId("detail-next"), `Not up to date: ${messageOf(error)}`);
  }
}

/** @param {number} id @param {string} consumer */
export function openDetail(id, consumer) {
  shown = { id, consumer };
  setParameters({ letter: String(id), consumer }, parameter("letter") !== String(id));
  setText(byId("detail-title"), `Dead letter ${id}`);
  for (const part of ["detail-body", "detail-history"]) rebuild(byId(part), null, () => []);
  showText(payload, "");
  showHead(undefined, "Loading…");
  dialog.showModal();
  refreshDetail();
}

export function closeDetail() {
  dialog.close();
}

/** The dead letter that is open. */
export function openLetter() {
  return shown?.letter;
}

/** Without `=`, a name with a leading dash would begin a flag. @param {{id: number, consumer: string}} letter */
const printCommand = ({ id, consumer }) => commandLine("dead-letters", ...(consumer ? [`--consumer=${consumer}`] : []), "show", id, "--json");

/** The payload is shown as stored: parsing JSON would round its large numbers. @param {Record<string, any>} stored */
function payloadText({ id, consumer, payload: text, payload_base64: encoded, raw }) {
  const parts = [text === "" ? "(empty)" : text, encoded && `base64 ${encoded}`, raw && JSON.stringify(raw, null, 2)];
  const whole = parts.filter(Boolean).join("\n\n") || "No payload is stored.";
  const rest = `\n\nThis is only its start. To print all: ${printCommand({ id, consumer })}`;
  return cut(whole, LONGEST_PAYLOAD) + (whole.length > LONGEST_PAYLOAD ? rest : "");
}

showPayload.addEventListener("click", async () => {
  const mine = shown;
  if (!mine) return;
  if (!mayChange()) return askForToken();
  const query = { id: String(mine.id), consumer: mine.consumer, payload: "true" };
  const text = await request("dead-letters", { query }).then(
    ([stored]) => payloadText(stored ?? {}),
    (error) =>
      error instanceof Refused && error.status === 413
        ? `The payload is too large for this page. To print it: ${printCommand(mine)}`
        : `The payload cannot be shown: ${messageOf(error)}`,
  );
  if (mine !== shown) return;
  showText(payload, text);
  payload.focus();
  showPayload.hidden = true;
});

accessEvents.addEventListener("unlock", refreshDetail);

dialog.addEventListener("close", () => {
  // The event comes late, perhaps after another dead letter was opened.
  if (dialog.open) return;
  shown = null;
  showText(payload, "");
  setParameters({ letter: "" }, true);
});
