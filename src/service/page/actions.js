// Replay, ignore and resend: the dialog that confirms each, the request, and its result.
// A request is sent only by the dialog's submit handler, and only for what the dialog has named.

import { mayChange } from "./access.js";
import { Refused, messageOf, readAuditLog, readLetter, request } from "./api.js";
import { whoOf } from "./audit.js";
import { button, byId, facts, make, onSubmit, setText, showText } from "./dom.js";
import { capital, clock, count, cut, plural } from "./format.js";

/**
 * @import { Letter, LetterStatus, Query } from "./api.js"
 * @typedef {"replay" | "ignore" | "resend"} Verb
 * @typedef {object} Group several dead letters that allow a verb
 * @property {Query} select
 * @property {number} expect
 * @property {number} others selected, but left out because of their status
 * @property {number} [undecided] selected, but left out because of their code
 * @property {string} waiting says how many of them never failed; "" if none
 * @property {number | null} held events that wait behind them, if that is known
 */

/** @type {Record<Verb, LetterStatus[]>} */
export const ALLOWS = {
  replay: ["dead", "pending"],
  ignore: ["dead", "pending", "held"],
  resend: ["dead", "pending", "resolved", "ignored"],
};

/** What the replay of a consumer's dead letter with one of these codes gives up. */
export const RISKS = new Map([
  ["older_than_inbox", "may apply an event twice"],
  ["version_gap", "skips the missing versions"],
  ["version_late", "applies an event out of order"],
]);

/** How long the outcome of a replay is awaited, in steps of half a second. */
const POLLS = 60;

const dialog = byId("confirm", HTMLDialogElement);
const reason = byId("confirm-reason", HTMLInputElement);
const submit = byId("confirm-submit", HTMLButtonElement);

/** Dispatches "sent" when an action was answered, and "settled" when its outcome is known. */
export const actionEvents = new EventTarget();

/** What the open dialog does when it is confirmed. @type {(() => Promise<void>) | null} */
let confirmed = null;

/** @param {Letter} letter @param {Verb} verb */
export function allows(letter, verb) {
  if (verb === "resend" && (letter.consumer || !letter.event_id)) return false;
  if (verb === "replay" && letter.consumer && letter.status === "ignored") return mayChange();
  // The server decides whether a replay has been stuck for long enough.
  return mayChange() && (ALLOWS[verb].includes(letter.status) || (verb === "ignore" && letter.status === "replaying"));
}

/** Whether the event only waits for another one. @param {Letter} letter */
export function hasNeverFailed(letter) {
  return letter.status === "held" || letter.error_code === "version_gap";
}

/** @param {Verb} verb @param {string | null | undefined} code @returns {[string, string]} */
function riskOf(verb, code) {
  return ["A replay", (verb === "replay" && RISKS.get(code?.toLowerCase() ?? "")) || ""];
}

/** @param {Letter} letter */
export function keyOf({ content }) {
  return content?.key == null ? null : content.key + (content.is_key_cut ? "…" : "");
}

/** Good news goes by itself; all else stays. @param {"good" | "warn" | "bad" | "idle"} tone @param {string} text */
function report(tone, text) {
  const toast = make("div", "toast", make("p", "", text), button("Dismiss", () => toast.remove()));
  toast.dataset.tone = tone;
  byId("result").replaceChildren(toast);
  if (tone === "good") setTimeout(() => toast.remove(), 15_000);
  return toast;
}

/**
 * @param {Verb} verb @param {string} what @param {Node} subject @param {string} text
 * @param {() => Promise<void>} send
 */
function ask(verb, what, subject, text, send) {
  setText(byId("confirm-title"), `${capital(verb)} ${what}?`);
  byId("confirm-subject").replaceChildren(subject);
  setText(byId("confirm-text"), text);
  showText(byId("confirm-error"), "");
  byId("confirm-why").hidden = reason.disabled = verb !== "ignore";
  reason.value = "";
  setText(submit, capital(verb));
  submit.className = verb === "ignore" ? "danger" : "primary";
  confirmed = send;
  dialog.showModal();
  (verb === "ignore" ? reason : submit).focus();
}

function finish() {
  dialog.close();
  actionEvents.dispatchEvent(new Event("sent"));
}

onSubmit(/** @type {HTMLFormElement} */ (submit.form), async () => {
  if (!confirmed || submit.ariaDisabled) return;
  submit.ariaDisabled = "true";
  try {
    await confirmed();
  } catch (error) {
    const isUncertain = !(error instanceof Refused) || error.status === 0 || error.status >= 500;
    const text = `${messageOf(error)}.${isUncertain ? " It may have been done all the same: see the audit log." : ""}`;
    if (dialog.open) showText(byId("confirm-error"), text);
    else report("bad", text);
  } finally {
    submit.ariaDisabled = null;
  }
});

/** @param {Verb} verb @param {string} done "published" or "applied" @param {number | null} held @param {boolean} isOne */
function consequence(verb, done, held, isOne) {
  const [subject, object] = isOne ? ["It is", "it"] : ["They are", "them"];
  const behind = held === null ? `Events that are held behind ${object}` : `${plural(held, "event")} held behind ${object}`;
  const follow = held === 0 ? `No event is held behind ${object}.` : `${behind} will then be released.`;
  if (verb === "replay") return `${subject} ${done} from the stored copy, so repair the cause first. ${follow}`;
  if (verb === "ignore") return `${subject} never ${done}, unless you ${done === "applied" ? "replay" : "resend"} ${object} later. ${follow}`;
  return "The event is published once more, as a new dead letter. This one keeps its status, and releases no held event. In a compacted topic, only the newest event of a key can be resent.";
}

/** @param {Verb} verb @param {Letter} letter */
export function askOne(verb, letter) {
  if (!allows(letter, verb)) return;
  const { id, consumer = "" } = letter;
  const done = consumer ? "applied" : "published";
  const waitsAgain = letter.status === "ignored" && letter.error_code === "version_gap";
  const subject = facts([["Key", keyOf(letter) ?? "none"], ["Topic", cut(letter.topic, 300)], ["Event id", cut(letter.event_id ?? "", 300)], riskOf(verb, waitsAgain ? null : letter.error_code)]);
  ask(verb, `dead letter ${id}`, subject, consequence(verb, done, letter.held, true), async () => {
    const body = verb === "ignore" ? { reason: reason.value } : {};
    try {
      const answer = await request(`dead-letters/${id}/${verb}`, { query: { consumer }, body });
      finish();
      if (verb === "ignore") report("good", `Dead letter ${id} is ignored.`);
      else follow(answer.id, consumer, done);
    } catch (error) {
      if (!(error instanceof Refused) || error.status !== 409) throw error;
      finish();
      report("warn", `Nothing was done: ${await refusal(error, consumer)}`);
    }
  });
}

/** Says who was first. The audit log knows more of that than the refusal. @param {Refused} error @param {string} consumer */
async function refusal({ body, message }, consumer) {
  if (!body.acted_at) return `${message}.`;
  const [entry] = await readAuditLog({ consumer, dead_letter_id: String(body.id), limit: "1" }).catch(() => []);
  const first = entry ? `${entry.verb} by ${whoOf(entry)}` : `an action of ${body.acted_by}`;
  return `dead letter ${body.id} is ${body.status} already, after ${first} at ${clock(body.acted_at)}.`;
}

/** Reports what becomes of a dead letter that is being replayed. @param {number} id @param {string} consumer @param {string} done */
async function follow(id, consumer, done) {
  const toast = report("idle", `Dead letter ${id} is being replayed…`);
  for (let poll = 0; poll < POLLS; poll++) {
    await new Promise((resolve) => setTimeout(resolve, 500));
    const letter = await readLetter(id, consumer).catch(() => undefined);
    if (!toast.isConnected) return;
    if (!letter || letter.status === "replaying") continue;
    if (letter.error_code === "version_stale") report("warn", `Dead letter ${id} is stale, and was skipped.`);
    else if (letter.status === "resolved") report("good", `Dead letter ${id} is ${done}.`);
    else if (letter.status === "pending" && letter.error_code === "version_gap") report("warn", `Dead letter ${id} waits for an earlier version.`);
    else if (ALLOWS.replay.includes(letter.status)) report("bad", `Dead letter ${id} failed again: ${cut(letter.error_text ?? "", 400)}`);
    else report("warn", `Dead letter ${id} is ${letter.status} now.`);
    actionEvents.dispatchEvent(new Event("settled"));
    return;
  }
  report("warn", `Dead letter ${id} is still replaying. The list shows its outcome.`);
}

/** @param {"replay" | "ignore"} verb @param {Group} group @param {string} consumer */
export function askMany(verb, { select, expect, others, undecided, waiting, held }, consumer) {
  if (!mayChange()) return;
  const statuses = ALLOWS[verb].join(" or ");
  if (expect === 0 && undecided) return void report("warn", leftOut(undecided));
  if (expect === 0) return void report("warn", `None of the selected dead letters is ${statuses}.`);
  const filters = Object.entries(select).map(([name, value]) => [capital(name.replace("_", " ")), value.replaceAll(",", ", ")]);
  const subject = facts([.../** @type {[string, string][]} */ (filters), ["Left out", others ? `${count(others)} with another status` : ""], riskOf(verb, select.code)]);
  const note = verb === "ignore" ? waiting : undecided ? leftOut(undecided) : "";
  const text = consequence(verb, consumer ? "applied" : "published", held, expect === 1);
  ask(verb, plural(expect, "dead letter"), subject, `${note} ${text}`.trim(), async () => {
    const body = { select, expect, ...(verb === "ignore" && { reason: reason.value }) };
    try {
      const answer = await request(`dead-letters/${verb}`, { query: { consumer }, body });
      finish();
      report(answer.refused.length || answer.left || answer.never_failed ? "warn" : "good", outcome(verb, answer));
    } catch (error) {
      if (!(error instanceof Refused) || error.status !== 409) throw error;
      finish();
      report("warn", `Nothing was done: ${count(error.body.count)} dead letters match now, not ${count(expect)}. Look at them, and select again.`);
    }
  });
}

/** @param {number} undecided */
function leftOut(undecided) {
  return `${count(undecided)} left out, as a replay could apply them twice or out of order: replay them one by one, or filter by their code.`;
}

/**
 * @param {"replay" | "ignore"} verb
 * @param {{done: number, left: number, never_failed?: number, refused: {id: number, needs_code: string | null, status: string | null, acted_by: string | null, acted_at: string | null}[]}} answer
 */
function outcome(verb, { done, refused: notDone, left, never_failed: neverFailed }) {
  const sentences = [`${plural(done, "dead letter")} ${verb === "replay" ? "queued for replay" : "ignored"}.`];
  if (neverFailed) sentences.push(`${count(neverFailed)} of them never failed.`);
  const refused = notDone.filter((one) => !one.needs_code);
  if (refused.length < notDone.length) sentences.push(leftOut(notDone.length - refused.length));
  if (refused.length) {
    const [{ id, status, acted_by: by, acted_at: at }] = refused;
    sentences.push(`${count(refused.length)} refused: ${id} is ${status ?? "deleted"}${at ? `, by ${by} at ${clock(at)}` : ""}.`);
  }
  if (left) sentences.push(`${count(left)} left, as one request ends after 1,000 or after 6 s. Select them again.`);
  return sentences.join(" ");
}
