// The search for an event id or a key: what `walpost find` answers.

import { askForToken, mayChange } from "./access.js";
import { eventIdOf, holderLabel } from "./actions.js";
import { browse, messageOf, request } from "./api.js";
import { button, byId, command, facts, make, onSubmit, prose, showText } from "./dom.js";
import { capital, count, cutMessage, joined, moment } from "./format.js";

/**
 * @import { Letter } from "./api.js"
 * @typedef {object} Place
 * @property {string} state
 * @property {string | null} topic
 * @property {number | null} partition
 * @property {number | null} offset
 * @property {number | null} dead_letter
 * @property {string | null} dead_letter_status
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
 *
 * @typedef {object} Owners whose dead letters this process has. The publisher is named ""
 * @property {(consumer: string) => boolean} has
 * @property {(id: number, consumer: string) => void} open
 *
 * @typedef {Owners & {letters: Letter[]}} Context with the held dead letters of an answer, and the failed ones of its key
 */

const dialog = byId("found", HTMLDialogElement);
const input = byId("find-id", HTMLInputElement);
const badge = byId("found-state");
const body = byId("found-body");

const UUID = /^\s*[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\s*$/i;

/** The states of an event. The one that most needs an operator comes first. */
const URGENCY = ["failed", "missing", "undone", "held", "replaying", "unknown", "passed", "waiting", "delayed", "ignored", "applied", "published"];

let findsKeys = true;

/** A consumer's configuration may have no outbox table to search. @param {boolean} isPossible */
export function offerKeySearch(isPossible) {
  findsKeys = isPossible;
  byId("find-key").hidden = !isPossible;
  input.placeholder = isPossible ? "Paste an event's id, or a key" : "Paste an event's id";
}

/** Tells the dead letter that has failed from those that only wait. @param {Place} place */
function stateAt({ state, dead_letter_status: status }) {
  if (state !== "dead_letter") return state;
  return status === "held" || status === "replaying" ? status : "failed";
}

/** The state of an event on its whole way: a published one may have failed at a consumer. @param {Answer} answer */
function stateOf(answer) {
  const consumers = answer.consumers.filter((one) => answer.state === "published" || one.state === "dead_letter");
  const states = [answer, ...consumers].map(stateAt);
  return URGENCY.find((state) => states.includes(state)) ?? answer.state;
}

/** @param {AtConsumer} one */
function describeConsumer(one) {
  if (one.state === "unknown_consumer") return "not known in this database";
  return joined(stateAt(one), moment(one.applied_at), one.dead_letter && `dead letter ${one.dead_letter}`);
}

/** Where an event can have a dead letter, each with its owner. @param {Answer} answer @returns {(Place & {consumer: string})[]} */
const placesOf = (answer) => [{ ...answer, consumer: "" }, ...answer.consumers];

/**
 * A search has only the newest rows of a key, and the dead letter that holds them may be older.
 * @param {Answer[]} events @param {string | null} key @param {Owners} owners @returns {Promise<Context>}
 */
async function readContext(events, key, owners) {
  const places = events.flatMap(placesOf);
  const names = new Set(["", ...places.filter((place) => place.dead_letter).map((place) => place.consumer)]);
  const reads = [...names].filter(owners.has).flatMap((consumer) => {
    const held = places.filter((place) => place.consumer === consumer && stateAt(place) === "held");
    const id = held.map((place) => place.dead_letter).join(",");
    return [id && browse({ consumer, id }), key && browse({ consumer, key, status: "dead,pending,replaying" })].flatMap((read) => read || []);
  });
  // The answer of the search is of use without them, too.
  const lists = await Promise.allSettled(reads);
  return { ...owners, letters: lists.flatMap((list) => (list.status === "fulfilled" ? list.value.dead_letters : [])) };
}

/** @param {string} label @param {number} id @param {string} consumer @param {Owners} owners */
function openButton(label, id, consumer, owners, className = "primary") {
  const open = () => {
    dialog.close();
    owners.open(id, consumer);
  };
  return button(label, open, className);
}

/** The buttons to a dead letter of this process. If it is held, the one that holds it comes first. @param {Place & {consumer: string}} place @param {Context} context */
function linksOf({ dead_letter: id, consumer }, context) {
  if (id === null || !context.has(consumer)) return [];
  const held = context.letters.find((letter) => letter.id === id && letter.status === "held" && (letter.consumer ?? "") === consumer);
  const own = openButton(`Open dead letter ${id}${consumer ? ` of ${consumer}` : ""}`, id, consumer, context, held ? "" : "primary");
  return held?.held_behind ? [openButton(holderLabel(held.held_behind), held.held_behind, consumer, context), own] : [own];
}

/** A failed dead letter of the key whose event the search has not listed. @param {Letter} letter @param {Owners} owners */
function describeUnlisted(letter, owners) {
  const { id, consumer = "" } = letter;
  const name = `dead letter ${id}${consumer ? ` of ${consumer}` : ""}`;
  const holds = letter.held ? `holds ${count(letter.held)} of this key's events` : "has this key too";
  return make(
    "div",
    "unlisted",
    make("p", "lead", `${capital(name)} ${holds}, and is not listed below.`),
    facts([["Status", letter.status], ["Error", cutMessage(letter.error_text ?? "", 300)], ["Topic", letter.topic], ["Event id", eventIdOf(letter)]]),
    make("div", "buttons", openButton(`Open ${name}`, id, consumer, owners)),
  );
}

/** @param {Answer} answer @param {Context} context */
function describe(answer, context) {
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
  const consumers = facts(answer.consumers.map((one) => [one.consumer, describeConsumer(one)]));
  return [
    make("p", "lead", ...prose(capital(answer.summary))),
    event,
    ...(answer.consumers.length ? [make("h3", "", "Consumers"), consumers] : []),
    ...answer.notes.map((note) => make("p", "muted", ...prose(note))),
    ...(answer.command ? [make("div", "commands", command(answer.command))] : []),
    make("div", "buttons", ...placesOf(answer).flatMap((place) => linksOf(place, context))),
  ];
}

/** An event to repair is open, so that its dead letter or its command is in view. @param {Answer} event @param {Context} context */
function rowOf(event, context) {
  const state = stateOf(event);
  const stateBadge = make("span", "badge", state);
  stateBadge.dataset.status = state;
  const name = joined(event.row?.event_type, moment(event.row?.occurred_at)) || event.event_id;
  const row = make("details", "", make("summary", "", stateBadge, ` ${name}`), make("div", "", ...describe(event, context)));
  row.open = state === "failed" || state === "missing";
  return row;
}

/** @param {KeyAnswer} answer @param {Context} context */
function describeKey(answer, context) {
  const places = answer.events.flatMap(placesOf);
  const unlisted = context.letters.filter(({ id, consumer = "" }) => !places.some((place) => place.dead_letter === id && place.consumer === consumer));
  const states = answer.events.map(stateOf);
  const amounts = ["failed", "missing", "held"].map((state) => states.includes(state) && `${count(states.filter((one) => one === state).length)} ${state}`);
  const troubles = amounts.filter(Boolean).join(", ");
  // Order 4711 and invoice 4711 have the same key.
  const topics = [...Map.groupBy(answer.events, (event) => event.topic)].flatMap(([topic, events]) => [
    make("h3", "", topic ? `Topic ${topic}` : "Without a topic"),
    ...events.map((event) => rowOf(event, context)),
  ]);
  return [
    make("p", "lead", `Key “${answer.key}”: ${answer.summary}${troubles && `. Of these, ${troubles}`}`),
    ...unlisted.map((letter) => describeUnlisted(letter, context)),
    ...answer.notes.map((note) => make("p", answer.is_complete ? "muted" : "notice", ...prose(capital(note)))),
    ...topics,
  ];
}

/** @param {"event_id" | "key"} by @param {string} text */
const find = (by, text) => request("find", { query: { [by]: text }, timeout: 40_000 });

/** Blanks around a key are removed only if it is not found with them. @param {string} key @returns {Promise<KeyAnswer>} */
async function findKey(key) {
  const answer = await find("key", key);
  return answer.events.length || [key, ""].includes(key.trim()) ? answer : find("key", key.trim());
}

/** @param {Answer} answer */
const isNoEvent = (answer) => answer.state === "unknown" && !answer.outbox && !answer.topic;

/** Text that is no event's id is tried as a key. @param {string} text @returns {Promise<Answer | KeyAnswer>} */
async function findIdOrKey(text) {
  /** @type {Answer} */
  const ofId = await find("event_id", text);
  if (!isNoEvent(ofId) || !findsKeys || !mayChange()) return ofId;
  const ofKey = await findKey(text);
  if (ofKey.events.length) return ofKey;
  return UUID.test(text) ? ofId : { ...ofKey, notes: [`as an event's id, it is ${ofId.summary}`, ...ofKey.notes] };
}

/** @param {string} title @param {string} state @param {Node[]} parts */
function show(title, state, parts) {
  showText(byId("found-title"), title);
  showText(badge, state);
  badge.dataset.status = state;
  body.replaceChildren(...parts);
}

/** @param {Owners} owners */
export function startFind(owners) {
  let newestRequest = 0;
  /** @param {(text: string) => Promise<Answer | KeyAnswer>} read */
  const search = async (read) => {
    const mine = ++newestRequest;
    const text = input.value;
    show("Search", "", [make("p", "muted", "Searching the tables and the broker…")]);
    if (!dialog.open) dialog.showModal();
    try {
      const answer = await read(text);
      const context = await ("events" in answer ? readContext(answer.events, answer.key, owners) : readContext([answer], null, owners));
      if (mine !== newestRequest) return;
      if ("events" in answer) return show("Events of a key", "", describeKey(answer, context));
      const mayBeKey = isNoEvent(answer) && findsKeys && !mayChange();
      if (!mayBeKey) return show("Event", stateOf(answer), describe(answer, context));
      const parts = UUID.test(text) ? describe(answer, context) : [make("p", "lead", "No event was found with this id. A search by key needs the token.")];
      show("Event", "", [...parts, make("div", "buttons", button("Find it as a key", searchKey, "primary"))]);
      if (!UUID.test(text) && dialog.open) searchKey();
    } catch (error) {
      if (mine === newestRequest) show("Search", "", [make("p", "notice", ...prose(`The search failed: ${messageOf(error)}`))]);
    }
  };
  const searchKey = () => (mayChange() ? search(findKey) : askForToken(() => search(findKey)));
  onSubmit(byId("find", HTMLFormElement), (event) => (event.submitter === byId("find-key") ? searchKey() : search(findIdOrKey)));
}

export function focusFind() {
  input.select();
  input.focus();
}
