// The search for an event id or a key: what `walpost find` answers.

import { accessEvents, askForToken, mayChange } from "./access.js";
import { messageOf, request } from "./api.js";
import { button, byId, command, facts, make, onSubmit, prose, showText } from "./dom.js";
import { capital, joined, moment } from "./format.js";

/**
 * @typedef {object} Place
 * @property {string} state
 * @property {string | null} topic
 * @property {number | null} partition
 * @property {number | null} offset
 * @property {number | null} dead_letter
 *
 * @typedef {Place & {consumer: string, applied_at: string | null}} AtConsumer
 *
 * @typedef {object} Rest
 * @property {string} event_id
 * @property {string} summary
 * @property {string | null} outbox
 * @property {string | null} key
 * @property {string | null} position
 * @property {{occurred_at: string | null, event_type: string | null} | null} row
 * @property {AtConsumer[]} consumers
 * @property {string | null} command
 * @property {string[]} notes
 *
 * @typedef {Place & Rest} Answer
 * @typedef {{key: string, summary: string, events: Answer[], is_complete: boolean, notes: string[]}} KeyAnswer
 * @typedef {(id: number, consumer?: string) => (() => void) | null} Opener null for a dead letter of another process
 */

const dialog = byId("found", HTMLDialogElement);
const input = byId("find-id", HTMLInputElement);
const badge = byId("found-state");
const body = byId("found-body");

/** @param {Answer} answer @param {Opener} opener */
function describe(answer, opener) {
  /** @param {Place} place @param {string} [consumer] */
  const link = ({ dead_letter: id }, consumer) => {
    const open = id !== null && opener(id, consumer);
    if (!open) return [];
    const onClick = () => {
      dialog.close();
      open();
    };
    return [button(`Open dead letter ${id}${consumer ? ` of ${consumer}` : ""}`, onClick, "primary")];
  };
  const event = facts([
    ["Event id", answer.event_id],
    ["Type", answer.row?.event_type],
    ["Key", answer.key],
    ["Occurred", moment(answer.row?.occurred_at)],
    ["Table", answer.outbox],
    ["Topic", answer.topic],
    ["Partition", answer.partition?.toString()],
    ["Offset", answer.offset?.toString()],
    ["WAL position", answer.position],
  ]);
  const consumers = facts(answer.consumers.map((one) => [one.consumer, joined(one.state.replace("_", " "), moment(one.applied_at))]));
  return [
    make("p", "lead", ...prose(capital(answer.summary))),
    event,
    ...(answer.consumers.length ? [make("h3", "", "Consumers"), consumers] : []),
    ...answer.notes.map((note) => make("p", "muted", ...prose(note))),
    ...(answer.command ? [make("div", "commands", command(answer.command))] : []),
    make("div", "buttons", ...link(answer), ...answer.consumers.flatMap((one) => link(one, one.consumer))),
  ];
}

/** @param {KeyAnswer} answer @param {Opener} opener */
function describeKey(answer, opener) {
  const events = answer.events.map((event) => {
    const state = make("span", "badge", event.state.replace("_", " "));
    state.dataset.status = event.state;
    const name = joined(event.row?.event_type, moment(event.row?.occurred_at)) || event.event_id;
    return make("details", "", make("summary", "", state, ` ${name}`), make("div", "", ...describe(event, opener)));
  });
  return [
    make("p", "lead", `Key ${answer.key}: ${answer.summary}`),
    ...answer.notes.map((note) => make("p", answer.is_complete ? "muted" : "notice", ...prose(capital(note)))),
    ...events,
  ];
}

/** @param {Opener} opener */
export function startFind(opener) {
  let newestRequest = 0;
  /** @param {"event_id" | "key"} by */
  const search = async (by) => {
    if (by === "key" && !mayChange()) return askForToken();
    const mine = ++newestRequest;
    showText(byId("found-title"), by === "key" ? "Events of a key" : "Event");
    showText(badge, "");
    body.replaceChildren(make("p", "muted", "Searching the tables and the broker…"));
    if (!dialog.open) dialog.showModal();
    try {
      /** @type {Answer | KeyAnswer} */
      const answer = await request("find", { query: { [by]: input.value }, timeout: 40_000 });
      if (mine !== newestRequest) return;
      if ("events" in answer) return body.replaceChildren(...describeKey(answer, opener));
      showText(badge, answer.state.replace("_", " "));
      badge.dataset.status = answer.state;
      body.replaceChildren(...describe(answer, opener));
      if (answer.state === "unknown" && !answer.outbox) body.lastElementChild?.append(button("Find it as a key", () => search("key")));
    } catch (error) {
      if (mine === newestRequest) body.replaceChildren(make("p", "notice", `The search failed: ${messageOf(error)}`));
    }
  };
  onSubmit(byId("find", HTMLFormElement), (event) => search(event.submitter === byId("find-key") ? "key" : "event_id"));
  // A locked tab keeps no keys.
  accessEvents.addEventListener("change", () => {
    if (mayChange()) return;
    newestRequest++;
    dialog.close();
    body.replaceChildren();
  });
}

export function focusFind() {
  input.select();
  input.focus();
}
