// Replay, resend and ignore for several dead letters. Each request names the ids that the list has had, so no
// other dead letter is changed, whatever matches the filters by then.

import { POLLS, ask, finish, outcomeKnown, ownerOf, pause, releasedNote, report, reportDone, showProgress, typedReason } from "./actions.js";
import { Refused, browse, messageOf, readHeld, request } from "./api.js";
import { facts } from "./dom.js";
import { capital, count, plural } from "./format.js";

/**
 * @import { Letter, Offer } from "./api.js"
 * @typedef {Awaited<ReturnType<typeof readHeld>>} Held
 * @typedef {object} Group several dead letters that allow an action
 * @property {number[]} ids
 * @property {number} others selected, but left out
 * @property {number} held those that have this status
 * @property {string | undefined} code the filter, with which a replay accepts that code's risk
 * @property {[string, string][]} filters those of the list, by their labels
 * @property {string} reread how the selection differs from the list that was shown, or ""
 */

/** The most ids that the server takes in one request. */
const BATCH = 1000;

/** Before a resend the server checks each event of a compacted topic, and that must fit into the request's time. */
const RESEND_BATCH = 100;

/** The most ids in one address, which proxies limit to 8 KiB. */
const IDS_IN_ADDRESS = 400;

/** The most ids in one command, so that its arguments stay below the limit of the operating system. */
const IDS_IN_COMMAND = 20_000;

/** The dialog names the ids of a selection of up to this size. */
const NAMED_IDS = 50;

/** @param {Offer} offer @param {Group} group @param {Letter} letter one of their list */
export function askMany(offer, { ids, others, held, code, filters, reread }, letter) {
  const { verb, statuses } = offer;
  const { consumer = "" } = letter;
  const past = verb === "ignore" ? "ignored" : `queued for ${verb}`;
  const batch = verb === "resend" ? RESEND_BATCH : BATCH;
  // Once the first dead letter of a key is ignored, those behind it are delivered. So the newest go first.
  let rest = ids.toSorted((a, b) => (verb === "ignore" ? b - a : a - b));
  // Several requests cannot be refused as a whole.
  let isAllOrNone = ids.length <= batch;
  /** @type {number[]} */
  const done = [];
  /** @type {Set<string>} */
  const warnings = new Set();
  let refusal = "";
  let neverFailed = 0;
  let undoCommand = "";
  /** The held events just before an ignore. @type {Held} */
  let heldBefore = null;

  const sendBatch = async () => {
    const listed = rest.slice(0, batch);
    const body = { listed, select: { status: statuses, code }, ...(isAllOrNone && { expect: listed.length }), ...(verb === "ignore" && { reason: typedReason() }) };
    const answer = await request(`dead-letters/${verb}`, { query: { consumer }, body });
    if (answer.left_ids.length === listed.length) throw new Refused(408, { error: "PostgreSQL is too busy. Confirm again to go on" });
    isAllOrNone = false;
    done.push(...answer.done_ids);
    rest = [...answer.left_ids, ...rest.slice(batch)];
    for (const warning of answer.warnings) warnings.add(warning);
    refusal ||= answer.refused[0]?.error ?? "";
    neverFailed += answer.never_failed ?? 0;
    undoCommand = answer.undo_command;
  };

  /** @param {unknown} error */
  const explain = (error) => {
    if (!(error instanceof Refused)) return error;
    if (error.status !== 409) {
      const before = done.length ? `After ${count(done.length)} were ${past}: ` : "";
      return new Refused(error.status, { error: before + messageOf(error) });
    }
    isAllOrNone = false;
    const changed = `Nothing was done: ${count(ids.length - error.body.count)} of the ${count(ids.length)} changed after the list was read`;
    return new Refused(409, { error: `${changed}. Confirm again to ${verb} those that still allow it` });
  };

  const subject = facts([
    ["Owner", ownerOf(letter)],
    ...filters,
    ["List", reread],
    ["Selected", ids.length <= NAMED_IDS ? ids.toSorted((a, b) => a - b).join(", ") : ""],
    ["Held", held ? `${count(held)} of them, which never failed` : ""],
    ["Left out", others ? `${count(others)} with another status or code` : ""],
    ["Batches", isAllOrNone ? "" : `${count(batch)} at a time. One that no longer allows this when its turn comes is left out`],
  ]);

  if (verb === "ignore") showReleases(subject, ids, consumer);

  /** Reports all batches in one message. @param {string} whyLeft */
  const conclude = (whyLeft) => {
    const changed = ids.length - done.length - rest.length;
    const released = countReleased(heldBefore, done);
    const notes = [
      rest.length && `${count(rest.length)} left, because ${whyLeft}`,
      changed && `${count(changed)} ${verb === "resend" ? "" : "had changed, and "}${changed === 1 ? "was" : "were"} left out${refusal && `: ${refusal}`}`,
      neverFailed && `${count(neverFailed)} never failed, but waited for another event`,
      released && releasedNote(released, "their keys"),
      ...warnings,
    ].flatMap((note) => note || []);
    if (verb !== "ignore" && done.length) followMany(verb, done, consumer, notes);
    else reportDone(`${plural(done.length, "dead letter")} ${past}.`, notes, { undo: withIds(undoCommand, done) });
  };

  ask(offer, { consumer, ids }, plural(ids.length, "dead letter"), subject, async (closed) => {
    closed.onabort = null;
    try {
      if (verb === "ignore" && done.length === 0) heldBefore = await readHeld(consumer);
      while (rest.length && !closed.aborted) {
        if (ids.length > batch) showProgress(`${count(done.length)} of ${count(ids.length)} are ${past}. Cancel stops after this batch.`);
        await sendBatch();
      }
    } catch (error) {
      // If the operator does not go on, the earlier batches still need their message.
      const giveUp = () => conclude(`a request failed, though it may have been carried out: ${messageOf(error)}`);
      if (done.length && closed.aborted) return giveUp();
      if (done.length) closed.onabort = giveUp;
      throw explain(error);
    }
    finish();
    conclude("you cancelled");
  });
}

/** Counts the events that wait behind these dead letters, and are not among them. @param {Held} held @param {number[]} ids */
function countReleased(held, ids) {
  const ignored = new Set(ids);
  return held && held.filter((event) => ignored.has(event.held_behind) && !ignored.has(event.id)).length;
}

/** Adds that count to the dialog's facts. @param {HTMLElement} subject @param {number[]} ids @param {string} consumer */
async function showReleases(subject, ids, consumer) {
  const released = countReleased(await readHeld(consumer).catch(() => null), ids);
  const text = released ? `${plural(released, "later event")} of their keys, not selected. An undo delivers the ignored ones after those` : "No other event";
  subject.append(...facts([["Releases", released === null ? "Not known" : text]]).children);
}

/** Appends the ids to a command, oldest first. Without ids it returns "". @param {string} command @param {number[]} ids */
function withIds(command, ids) {
  const sorted = ids.toSorted((a, b) => a - b);
  const commands = [];
  while (sorted.length) commands.push(`${command} ${sorted.splice(0, IDS_IN_COMMAND).join(" ")}`);
  return commands.join("; ");
}

/** Reports what becomes of queued dead letters. @param {string} verb @param {number[]} ids @param {string} consumer @param {string[]} notes */
async function followMany(verb, ids, consumer, notes) {
  const toast = report("idle", `${plural(ids.length, "dead letter")} queued for ${verb}…`);
  const total = { resolved: 0, failed: 0, held: 0, ignored: 0 };
  let from = 0;
  for (let polls = 0; from < ids.length && polls < POLLS; ) {
    const found = await browse({ id: ids.slice(from, from + IDS_IN_ADDRESS).join(","), consumer }).catch(() => null);
    if (!toast.isConnected) return;
    if (!found || (found.counts.replaying > 0 && polls < POLLS - 1)) {
      polls++;
      await pause();
      continue;
    }
    const { resolved, pending, dead, held, ignored, replaying } = found.counts;
    total.resolved += resolved;
    total.failed += pending + dead;
    total.held += held;
    total.ignored += ignored;
    from += IDS_IN_ADDRESS;
    polls = replaying ? POLLS : 0;
  }
  const unknown = ids.length - total.resolved - total.failed - total.held - total.ignored;
  const parts = [
    total.failed && `${count(total.failed)} failed again`,
    // A consumer also resolves an event that is stale, without applying it.
    total.resolved && `${count(total.resolved)} ${consumer ? "resolved" : "published"}`,
    total.held && `${count(total.held)} held`,
    total.ignored && `${count(total.ignored)} ignored`,
    unknown && `${count(unknown)} without a known outcome yet, which the list will show`,
  ];
  const text = `${capital(verb)} of ${plural(ids.length, "dead letter")}: ${parts.filter(Boolean).join(", ")}.`;
  reportDone(text, notes, { tone: total.failed ? "bad" : total.resolved < ids.length ? "warn" : undefined });
  outcomeKnown();
}
