// Replay, ignore and resend: the dialog that confirms each, the request, and its result.
// A request is sent only by the dialog's submit handler, and only for what the dialog has named.
// The server says which actions there are, and what they do.

import { mayChange } from "./access.js";
import { Refused, messageOf, readAuditLog, readLetter, request } from "./api.js";
import { whoOf } from "./audit.js";
import { button, byId, command, facts, make, onSubmit, prose, setText, showProse, showText } from "./dom.js";
import { capital, clock, cut, cutMessage, joined, plural } from "./format.js";

/** @import { Letter, Offer } from "./api.js" */

/** How long the outcome of a replay is awaited, in pauses. */
export const POLLS = 60;

export const pause = () => new Promise((resolve) => setTimeout(resolve, 500));

const dialog = byId("confirm", HTMLDialogElement);
const reason = byId("confirm-reason", HTMLInputElement);
const submit = byId("confirm-submit", HTMLButtonElement);

/** Dispatches "sent" when an action was answered, and "settled" when its outcome is known. */
export const actionEvents = new EventTarget();

/** What the open dialog does when it is confirmed. @type {((closed: AbortSignal) => Promise<void>) | null} */
let confirmed = null;
let closing = new AbortController();
/** The consumer and the ids that the last dialog named. */
let asked = "";
/** Its action failed, so its reason is offered again for the same dead letters. */
let hasFailed = false;

/** @param {Offer} offer */
export function labelOf(offer) {
  return capital(offer.verb) + (offer.from_table ? " from table" : "");
}

/** @param {Letter} letter */
export function ownerOf({ consumer, slot }) {
  return consumer ? `consumer ${consumer}` : `slot ${slot}`;
}

/** @param {Letter} letter */
export function keyOf({ content }) {
  return content?.key == null ? null : content.key + (content.is_key_cut ? "…" : "");
}

/** The event's own id. A consumer may store it with a suffix, as in `7@@order`. @param {Letter} letter */
export function eventIdOf({ consumer, event_id: id }) {
  return consumer && id ? id.replace(/(?<=.)@@.*/s, "") : id;
}

/** The label of the button that leads from a held event to the dead letter to repair. @param {number} id */
export const holderLabel = (id) => `Open dead letter ${id}, which holds it`;

/** @param {number} events @param {string} keys */
export const releasedNote = (events, keys) => `that released ${plural(events, "later event")} of ${keys}`;

/** Says what stands in the place of a key. A resend's row never has one. @param {Letter} letter */
export function describeKey(letter) {
  return keyOf(letter) ?? (letter.error_class === "resend" ? "that of its event; a resend stores none" : "none");
}

/**
 * A message with a command stays until it is dismissed. Any other gives way to the next, and good news goes by itself.
 * @param {"good" | "warn" | "bad" | "idle"} tone @param {string} text @param {string} [undo] a command of any length
 */
export function report(tone, text, undo) {
  const message = make("div", "", make("p", "", ...prose(text)));
  if (undo) message.append(make("p", "", "To undo this, use the tab Ignored, or run:"), command(undo));
  const toast = make("div", "toast", message, button("Dismiss", () => toast.remove()));
  toast.dataset.tone = tone;
  for (const earlier of byId("result").querySelectorAll(".toast:not(:has(.command))")) earlier.remove();
  byId("result").prepend(toast);
  byId("result").scrollTop = 0;
  if (tone === "good" && !undo) setTimeout(() => toast.remove(), 15_000);
  return toast;
}

/** @param {string} text @param {string[]} warnings @param {{tone?: "good" | "warn" | "bad", undo?: string}} [options] */
export function reportDone(text, warnings, { tone = warnings.length ? "warn" : "good", undo } = {}) {
  report(tone, cutMessage([text, ...warnings.map((warning) => `${capital(warning)}.`)].join(" "), 1500), undo);
}

/**
 * @param {Offer} offer @param {{consumer: string, ids: number[]}} letters @param {string} what @param {Node} subject
 * @param {(closed: AbortSignal) => Promise<void>} send
 */
export function ask(offer, { consumer, ids }, what, subject, send) {
  const { verb } = offer;
  setText(byId("confirm-title"), `${capital(verb)} ${what}?`);
  byId("confirm-subject").replaceChildren(subject);
  setText(byId("confirm-text"), offer.consequence);
  showProse(byId("confirm-error"), "");
  byId("confirm-why").hidden = reason.disabled = verb !== "ignore";
  showProgress("");
  const named = JSON.stringify([consumer, ids.toSorted((a, b) => a - b)]);
  hasFailed &&= named === asked;
  asked = named;
  if (!hasFailed) reason.value = "";
  setText(submit, labelOf(offer));
  submit.className = verb === "ignore" ? "danger" : "primary";
  confirmed = send;
  closing.abort();
  closing = new AbortController();
  dialog.showModal();
  (verb === "ignore" ? reason : submit).focus();
  reason.select();
}

export const typedReason = () => reason.value;

/** @param {string} text */
export const showProgress = (text) => showText(byId("confirm-progress"), text);

export const outcomeKnown = () => actionEvents.dispatchEvent(new Event("settled"));

export function closeConfirmation() {
  dialog.close();
}

// The event comes late, perhaps after the dialog was opened again.
dialog.addEventListener("close", () => dialog.open || closing.abort());

// The second click of a double click must not confirm again what the first one's refusal says.
submit.addEventListener("click", (event) => event.detail > 1 && event.preventDefault());

export function finish() {
  hasFailed = false;
  dialog.close();
  actionEvents.dispatchEvent(new Event("sent"));
}

onSubmit(/** @type {HTMLFormElement} */ (submit.form), async () => {
  if (!confirmed || submit.ariaDisabled) return;
  submit.ariaDisabled = "true";
  showProse(byId("confirm-error"), "");
  try {
    await confirmed(closing.signal);
  } catch (error) {
    hasFailed = true;
    showProgress("");
    outcomeKnown();
    const isUncertain = !(error instanceof Refused) || error.status === 0 || error.status >= 500;
    const text = `${messageOf(error)}.${isUncertain ? " It may have been done all the same: see the audit log." : ""}`;
    if (dialog.open) showProse(byId("confirm-error"), text);
    else report("bad", text);
  } finally {
    submit.ariaDisabled = null;
  }
});

/** @param {Offer | undefined} offer @param {Letter} letter @param {{isSelection?: boolean}} [options] a selection gets its undo command */
export function askOne(offer, letter, { isSelection = false } = {}) {
  if (!offer || !mayChange()) return;
  const { verb, from_table } = offer;
  const { id, consumer = "" } = letter;
  const event = cut(eventIdOf(letter) ?? "", 300);
  const holds = letter.held ? `${plural(letter.held, "event")} held behind it` : "";
  const waits = letter.status === "held" && letter.held_behind ? `It only waits for dead letter ${letter.held_behind}` : "";
  const subject = facts([
    ["Owner", ownerOf(letter)],
    ["Key", describeKey(letter)],
    ["Topic", cut(letter.topic, 300)],
    ["Event id", event],
    ["Holds", holds],
    ["Held", waits],
  ]);
  const whose = `(${joined(ownerOf(letter), event && `event ${event}`)})`;
  ask(offer, { consumer, ids: [id] }, `dead letter ${id}`, subject, async () => {
    const body = verb === "ignore" ? { reason: reason.value } : { from_table };
    try {
      // Further events may have come while the dialog was open.
      const held = verb === "ignore" ? (await readLetter(id, consumer))?.held : 0;
      const answer = await request(`dead-letters/${id}/${verb}`, { query: { consumer }, body });
      finish();
      const notes = [...(held ? [releasedNote(held, "its key")] : []), ...answer.warnings];
      const undo = isSelection && letter.error_class !== "resend" ? `${answer.undo_command} ${id}` : undefined;
      if (verb === "ignore") reportDone(`Dead letter ${id} is ignored ${whose}.`, notes, { undo });
      else follow(answer.id, consumer, answer.resend_of ? `The resend of dead letter ${id}, stored as ${answer.id},` : `Dead letter ${id}`, whose);
    } catch (error) {
      if (!(error instanceof Refused) || error.status !== 409) throw error;
      const text = `Nothing was done: ${await refusal(error, consumer)}`;
      // The dialog stays, with the reason that was typed.
      if (verb === "ignore") throw new Refused(409, { error: text });
      finish();
      report("warn", `${text}.`);
    }
  });
}

/** Says who was first. The audit log knows more of that than the refusal. @param {Refused} error @param {string} consumer */
async function refusal({ body, message }, consumer) {
  if (!body.acted_at) return message;
  const [entry] = await readAuditLog({ consumer, dead_letter_id: String(body.id), limit: "1" }).catch(() => []);
  const first = entry ? `${entry.verb} by ${whoOf(entry)}` : `an action of ${body.acted_by}`;
  return `dead letter ${body.id} is ${body.status} already, after ${first} at ${clock(body.acted_at)}`;
}

/** Reports what becomes of a queued dead letter. @param {number} id @param {string} consumer @param {string} name @param {string} whose */
async function follow(id, consumer, name, whose) {
  const toast = report("idle", `${name} is queued…`);
  for (let poll = 0; poll < POLLS; poll++) {
    await pause();
    const letter = await readLetter(id, consumer).catch(() => undefined);
    if (!toast.isConnected) return;
    if (!letter || letter.outcome === "queued") continue;
    if (letter.outcome === "delivered") report("good", `${name} is ${consumer ? "applied" : "published"} ${whose}.`);
    else if (letter.outcome === "failed") report("bad", `${name} failed again ${whose}: ${cutMessage(letter.error_text ?? "", 400)}`);
    else report("warn", `${name} is ${letter.status} ${whose}. ${letter.meaning}`);
    return void outcomeKnown();
  }
  report("warn", `${name} is still queued. The list shows its outcome.`);
}
