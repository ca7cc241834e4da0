// The list of dead letters: filters, pages and the selection.
//
// A refresh never moves a row that the operator may be about to act on. While the list is in use,
// its rows change in place, and a button offers the new order.

import { accessEvents, mayChange } from "./access.js";
import { askMany, askOne, keyOf } from "./actions.js";
import { OPEN, browse, messageOf, sum } from "./api.js";
import { refreshAuditLog } from "./audit.js";
import { openDetail } from "./detail.js";
import { button, byId, isInUse, make, onSubmit, parameter, rebuild, setParameters, setText, showText } from "./dom.js";
import { capital, count, cut, joined, moment, plural, relative } from "./format.js";

/**
 * @import { Counts, Letter, LetterStatus, Offer, Process, Query } from "./api.js"
 * @typedef {{letter: Letter, element: HTMLTableRowElement, box: HTMLInputElement, opener: HTMLButtonElement}} Row
 */

const PAGE = 50;

/** @type {LetterStatus[]} */
const ALL = [...OPEN, "resolved", "ignored"];

/** @type {[label: string, statuses: LetterStatus[]][]} */
const TABS = [["open", OPEN], ["dead", ["dead"]], ["pending", ["pending"]], ["held", ["held"]], ["resolved", ["resolved"]], ["ignored", ["ignored"]]];

const form = byId("filters", HTMLFormElement);
const inputs = [...form.querySelectorAll("input")];
const table = byId("letters-table", HTMLTableElement);
const tbody = table.tBodies[0];
const consumers = byId("consumer", HTMLSelectElement);
const selectPage = byId("select-page", HTMLInputElement);

/** @type {Row[]} */
let rows = [];
/** Of all that match the filters, at the last refresh. @type {Counts | null} */
let counts = null;
/** The same at the moment when the operator selected them all. @type {Counts | null} */
let matching = null;
/** The actions for several of them. @type {Offer[]} */
let offers = [];
/** Where a selection with Shift begins. @type {Row | null} */
let anchor = null;
let consumer = "";
let newestRequest = 0;

/** The consumer whose dead letters are shown; "" for a publisher. */
export function shownConsumer() {
  return consumer;
}

/** The filters in the page's address, as parameters of the API. @returns {Query} */
function filters() {
  const given = inputs.map((input) => [input.name, parameter(input.name)]).filter(([, value]) => value);
  return { status: parameter("status") || OPEN.join(","), ...Object.fromEntries(given) };
}

/** Without what a copy from a log or from JSON brings along, and a uuid as PostgreSQL writes it. @param {string} id */
function tidied(id) {
  const bare = id.replace(/^[\s"'`“”‘’]+|[\s"'`“”‘’,]+$/g, "");
  return /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i.test(bare) ? bare.toLowerCase() : bare;
}

const pageNumber = () => Math.max(1, Number.parseInt(parameter("page")) || 1);
const selected = () => rows.filter((row) => row.box.checked);

/** @param {Letter} letter @returns {Row} */
function buildRow(letter) {
  const box = Object.assign(make("input"), { type: "checkbox", ariaLabel: `Select dead letter ${letter.id}` });
  const opener = button(String(letter.id), () => openDetail(letter.id, consumer), "link");
  opener.ariaLabel = `Open dead letter ${letter.id}`;
  const lines = (/** @type {string} */ name) => make("td", name, make("span"), make("small"));
  const cells = [make("td", "pick", make("label", "", box)), make("td", "id", opener), make("td", "status", make("span", "badge"), make("small"))];
  const element = make("tr", "", ...cells, lines("where"), lines("why"), lines("when"));
  const row = { letter, element, box, opener };
  box.addEventListener("click", (event) => select(row, event.shiftKey));
  element.addEventListener("click", ({ target }) => {
    if (target instanceof Element && !target.closest(".pick, button") && getSelection()?.isCollapsed) {
      opener.focus();
      opener.click();
    }
  });
  return row;
}

/** @param {Row} row @param {Letter} letter */
function showRow(row, letter) {
  row.letter = letter;
  const isHeld = letter.status === "held";
  const retry = letter.status === "pending" && letter.next_retry_at && `retry ${relative(letter.next_retry_at)}`;
  const texts = [
    [letter.status, letter.held ? `holds ${count(letter.held)}` : ""],
    [letter.topic || "no topic", keyOf(letter) ?? `${letter.error_class === "resend" ? "resend of event" : "event"} ${letter.event_id ?? "without id"}`],
    isHeld ? [`Waits behind ${letter.held_behind ?? "an older one"}`, ""] : [letter.error_text ?? "", letter.error_code ?? ""],
    [letter.last_failed_at ? relative(letter.last_failed_at) : "", retry || (letter.first_failed_at && letter.attempts ? `retried ${plural(letter.attempts, "time")}` : "")],
  ];
  const cells = [...row.element.cells].slice(2);
  cells.forEach((cell, column) => texts[column].forEach((text, line) => setText(cell.children[line], cut(text, 300))));
  /** @type {HTMLElement} */ (cells[0].children[0]).dataset.status = letter.status;
  cells[3].title = moment(letter.last_failed_at);
  row.element.classList.toggle("is-held", isHeld);
}

/** Follows a change of the row's box. @param {Row} row @param {boolean} isRange */
function select(row, isRange) {
  if (isRange && anchor && rows.includes(anchor)) {
    const [from, to] = [rows.indexOf(anchor), rows.indexOf(row)].sort((a, b) => a - b);
    rows.slice(from, to + 1).forEach((other) => (other.box.checked = row.box.checked));
  }
  [anchor, matching] = [row, null];
  showToolbar();
}

/** @param {boolean} isChecked @param {Counts | null} all */
function selectAll(isChecked, all) {
  rows.forEach((row) => (row.box.checked = isChecked));
  matching = all;
  showToolbar();
}

function showToolbar() {
  const total = counts ? sum(counts, ALL) : 0;
  const chosen = matching ? sum(matching, ALL) : selected().length;
  const verbsShown = chosen > 0 && mayChange();
  let text = total ? `${plural(total, "dead letter")}, newest failure first` : "";
  if (chosen) text = matching ? `All ${count(chosen)} that match are selected` : `${count(chosen)} selected`;
  setText(byId("matches"), text);
  showText(byId("select-matching"), mayChange() && total > 1 && !matching ? `Select all that match (${count(total)})` : "");
  byId("select-none").hidden = !chosen;
  byId("replay-selected").hidden = byId("ignore-selected").hidden = !verbsShown;
  byId("toolbar").hidden = rows.length === 0;
  byId("toolbar").classList.toggle("has-selection", chosen > 0);
  selectPage.checked = rows.length > 0 && selected().length === rows.length;
  selectPage.indeterminate = chosen > 0 && !selectPage.checked;
  const first = (pageNumber() - 1) * PAGE;
  byId("pager").hidden = total <= PAGE;
  setText(byId("page-of"), `${count(first + 1)} to ${count(first + rows.length)} of ${count(total)}`);
  byId("previous", HTMLButtonElement).disabled = first === 0;
  byId("next", HTMLButtonElement).disabled = first + PAGE >= total;
}

function showEmpty() {
  const isFiltered = Object.keys(filters()).length > 1 || Boolean(parameter("status"));
  const done = consumer ? "the handler rejects" : "the broker refuses";
  const [title, text] = byId("letters-empty").children;
  setText(title, isFiltered ? "No dead letter matches" : "No open dead letters");
  setText(text, isFiltered ? "Filters compare whole values, and all of them must match." : `An event that ${done} appears here, with its error.`);
  byId("letters-empty").hidden = rows.length > 0;
  table.hidden = rows.length === 0;
}

/** @param {Letter[]} letters */
function replaceRows(letters) {
  const focused = rows.findIndex((row) => row.element.contains(document.activeElement));
  rows = letters.map((letter) => rows.find((row) => row.letter.id === letter.id) ?? buildRow(letter));
  tbody.replaceChildren(...rows.map((row) => row.element));
  showEmpty();
  if (focused >= 0) (rows[Math.min(focused, rows.length - 1)]?.opener ?? byId("letters")).focus();
}

/** Reads the list again. @param {boolean} [isAsked] by the operator: rows may move, and the selection ends */
export async function refreshLetters(isAsked = false) {
  const mine = ++newestRequest;
  if (isAsked) {
    selectAll(false, null);
    tbody.dataset.outdated = "true";
  }
  try {
    const found = await browse({ ...filters(), consumer, offset: String((pageNumber() - 1) * PAGE) });
    let letters = found.dead_letters;
    const isShown = (/** @type {Letter} */ letter) => rows.some((row) => row.letter.id === letter.id);
    const added = letters.filter((letter) => !isShown(letter)).length;
    const gone = rows.map((row) => row.letter.id).filter((id) => !letters.some((letter) => letter.id === id));
    const isHeld = () => !tbody.dataset.outdated && rows.length > 0 && (selected().length > 0 || isInUse(tbody) || Boolean(document.querySelector("dialog[open]")));
    if (isHeld() && gone.length) letters = [...letters, ...(await browse({ id: gone.join(","), consumer })).dead_letters];
    if (mine !== newestRequest) return;
    counts = found.counts;
    offers = found.actions;
    if (letters.length === 0 && pageNumber() > 1) return void navigate({});
    // Only after the id as it was typed has failed: one of type text may really look like that.
    const id = tidied(parameter("event_id"));
    if (isAsked && letters.length === 0 && id && id !== parameter("event_id")) {
      for (const input of inputs) if (input.name === "event_id") input.value = id;
      return void navigate({ event_id: id });
    }
    const isSame = String(found.dead_letters.map((letter) => letter.id)) === String(rows.map((row) => row.letter.id));
    const waits = isHeld() && !isSame;
    if (!waits && (!isSame || rows.length === 0)) replaceRows(found.dead_letters);
    delete tbody.dataset.outdated;
    rows.forEach((row) => showRow(row, letters.find((letter) => letter.id === row.letter.id) ?? row.letter));
    showText(byId("newer"), waits ? (added ? `${count(added)}${added === PAGE ? "+" : ""} new` : "Update list") : "");
    showText(byId("letters-error"), "");
  } catch (error) {
    if (mine !== newestRequest) return;
    showText(byId("letters-error"), joined("The list is not up to date", messageOf(error)));
    // Rows of other filters must not pass for the result of these.
    if (tbody.dataset.outdated) {
      counts = null;
      replaceRows([]);
    }
    byId("letters-empty").hidden = true;
  }
  showToolbar();
}

/** @param {Query} parameters */
function navigate(parameters) {
  setParameters({ page: "", consumer, ...parameters });
  showFilters();
  refreshLetters(true);
}

const tabs = TABS.map(([label, statuses]) => {
  const status = statuses === OPEN ? "" : statuses.join(",");
  const number = make("span", "count");
  const tab = button(capital(label), () => navigate({ status }));
  tab.append(number);
  byId("statuses").append(tab);
  return { tab, status, statuses, number };
});

function showFilters() {
  for (const { tab, status } of tabs) tab.ariaPressed = String(status === parameter("status"));
  byId("clear-filters").hidden = inputs.every((input) => !parameter(input.name));
}

/**
 * Shows which consumers there are, and the counts of the tabs.
 * @param {Process} process
 * @returns {Counts | null | undefined} those counts; `undefined` if the process has no consumer yet
 */
export function showBook(process) {
  let all = process.process === "publisher" ? process.dead_letters : undefined;
  if (process.process === "consumer") {
    const names = process.consumers.map((one) => one.consumer);
    const named = (/** @type {string} */ name) => process.consumers.find((one) => one.consumer === name);
    const troubled = process.consumers.find((one) => one.dead_letters && sum(one.dead_letters, OPEN) > 0);
    const chosen = named(consumer) ?? named(parameter("consumer")) ?? troubled ?? process.consumers.at(0);
    rebuild(consumers, names, () => names.map((name) => new Option(name, name)));
    consumers.hidden = names.length < 2;
    consumer = chosen?.consumer ?? "";
    if (consumers.value !== consumer) consumers.value = consumer;
    all = chosen?.dead_letters;
  }
  // The counts are of all dead letters, so they would contradict a filtered list.
  const isFiltered = Object.keys(filters()).length > 1;
  for (const { statuses, number } of tabs) {
    const total = all && !isFiltered ? sum(all, statuses) : 0;
    showText(number, total ? count(total) : "");
  }
  return all;
}

/** Opens a dead letter of any consumer of this process. @param {number} id @param {string} [of] */
export function openLetterOf(id, of = "") {
  if (of !== consumer) switchTo(of);
  openDetail(id, consumer);
}

/** @param {string} name */
function switchTo(name) {
  consumers.value = consumer = name;
  navigate({});
  refreshAuditLog(consumer);
}

const focusedRow = () => rows.find((row) => row.element.contains(document.activeElement));

/** Asks to apply the verb to the selection, or else to the row that has the focus. @param {"replay" | "ignore"} verb */
export function actOnList(verb) {
  const offer = offers.find((one) => one.verb === verb);
  const focused = focusedRow();
  const letters = (selected().length || !focused ? selected() : [focused]).map((row) => row.letter);
  if (!offer || letters.length === 0) return;
  if (matching) {
    const statuses = (offer.statuses ?? []).filter((status) => filters().status.toLowerCase().split(",").includes(status));
    const expect = sum(matching, statuses);
    const select = { ...filters(), status: statuses.join(",") };
    const held = statuses.includes("held") ? matching.held : 0;
    return askMany(offer, { select, expect, others: sum(matching, ALL) - expect, held }, letters[0]);
  }
  const own = letters[0].actions.find((one) => one.verb === verb);
  if (letters.length === 1 && own) return askOne(own, letters[0]);
  const fitting = letters.filter((letter) => letter.verbs_in_list.includes(verb));
  const { code } = filters();
  const select = { id: fitting.map((letter) => letter.id).join(","), ...(code ? { code } : {}) };
  const held = fitting.filter((letter) => letter.status === "held").length;
  askMany(offer, { select, expect: fitting.length, others: letters.length - fitting.length, held }, letters[0]);
}

/** @param {1 | -1} step */
export function moveFocus(step) {
  const focused = focusedRow();
  const row = rows[focused ? rows.indexOf(focused) + step : 0];
  row?.opener.focus({ preventScroll: true });
  row?.element.scrollIntoView({ block: "nearest" });
}

/** @param {boolean} isRange */
export function toggleFocused(isRange) {
  const row = focusedRow();
  if (!row || !mayChange()) return;
  row.box.checked = !row.box.checked;
  select(row, isRange);
}

export function focusFilters() {
  inputs[0].focus();
}

onSubmit(form, () => {
  navigate(Object.fromEntries(inputs.map((input) => [input.name, input.name === "key" ? input.value : input.value.trim()])));
  // Out of the field, so that the keys for the list work.
  byId("letters").focus({ preventScroll: true });
});
byId("clear-filters").addEventListener("click", () => {
  inputs.forEach((input) => (input.value = ""));
  form.requestSubmit();
});
consumers.addEventListener("change", () => switchTo(consumers.value));
selectPage.addEventListener("change", () => selectAll(selectPage.checked, null));
byId("select-matching").addEventListener("click", () => {
  selectAll(true, counts);
  byId("select-none").focus();
});
byId("select-none").addEventListener("click", () => {
  selectAll(false, null);
  selectPage.focus();
});
byId("newer").addEventListener("click", () => {
  refreshLetters(true);
  byId("letters").focus({ preventScroll: true });
});
byId("replay-selected").addEventListener("click", () => actOnList("replay"));
byId("ignore-selected").addEventListener("click", () => actOnList("ignore"));
byId("previous").addEventListener("click", () => navigate({ page: String(pageNumber() - 1) }));
byId("next").addEventListener("click", () => navigate({ page: String(pageNumber() + 1) }));
accessEvents.addEventListener("change", () => {
  // Locking hides the keys, also if the server does not answer.
  rows.forEach((row) => showRow(row, { ...row.letter, content: null }));
  selectAll(false, null);
  refreshLetters();
});

inputs.forEach((input) => (input.value = parameter(input.name)));
showFilters();
