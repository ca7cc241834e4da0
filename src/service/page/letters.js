// The list of dead letters: filters, pages and the selection.
//
// A refresh never moves a row that the operator may be about to act on. While the list is in use,
// its rows change in place, and a button offers the new order.
//
// A selection is a set of ids that a list has had. It is never a filter, which could match others
// by the time of the action. It lasts through refreshes and pages, and ends when the filters change.

import { accessEvents, mayChange } from "./access.js";
import { askOne, eventIdOf, keyOf, report } from "./actions.js";
import { OPEN, browse, messageOf, sum } from "./api.js";
import { refreshAuditLog } from "./audit.js";
import { askMany } from "./bulk.js";
import { openDetail } from "./detail.js";
import { button, byId, isInUse, make, onSubmit, parameter, rebuild, setParameters, setProse, setText, showProse, showText } from "./dom.js";
import { describeFilters, fillForm, filters, form, isEdited, isFiltered, suggestTopics, typedFilters } from "./filters.js";
import { capital, count, cut, joined, moment, plural, relative } from "./format.js";

/**
 * @import { Browsed, Counts, Letter, LetterStatus, Member, Process, Query } from "./api.js"
 * @typedef {{letter: Letter, element: HTMLTableRowElement, box: HTMLInputElement, opener: HTMLButtonElement}} Row
 */

const PAGE = 50;

/** A list comes with the ids of all its pages up to this size. A longer one is read again, with its ids, to select it. */
const FEW_MEMBERS = 1000;
const MOST_MEMBERS = 200_000;

/** @type {LetterStatus[]} */
const ALL = [...OPEN, "resolved", "ignored"];

/** @type {[label: string, statuses: LetterStatus[]][]} */
const TABS = [["open", OPEN], ["dead", ["dead"]], ["pending", ["pending"]], ["held", ["held"]], ["resolved", ["resolved"]], ["ignored", ["ignored"]]];

const VERBS = ["replay", "resend", "ignore"];

const table = byId("letters-table", HTMLTableElement);
const tbody = table.tBodies[0];
const consumers = byId("consumer", HTMLSelectElement);
const selectPage = byId("select-page", HTMLInputElement);

/** @type {Row[]} */
let rows = [];
/** The answer that the rows are from, and its filters. @type {{found: Browsed, query: Query} | null} */
let list = null;
/** The filters and the consumer of the last request, as text. */
let requested = "";
let requestedPage = 1;
/** The selected dead letters by id, also those of other pages. @type {Map<number, Member>} */
const selection = new Map();
/** The answer whose dead letters are all selected. @type {Browsed | null} */
let wholeOf = null;
/** A long list that is to be selected. The next read asks for its ids. @type {Browsed | null} */
let wantedWhole = null;
/** How the selection differs from that list. */
let reread = "";
/** The size of the newest answer. It differs from that of `list` while the rows are kept in place. */
let newestTotal = 0;
/** Where a selection with Shift begins. @type {Row | null} */
let anchor = null;
let consumer = "";
let newestRequest = 0;

/** The consumer whose dead letters are shown; "" for a publisher. */
export function shownConsumer() {
  return consumer;
}

/** Without what a copy from a log or from JSON brings along, and a uuid as PostgreSQL writes it. @param {string} id */
function tidied(id) {
  const bare = id.replace(/^[\s"'`“”‘’]+|[\s"'`“”‘’,]+$/g, "");
  return /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i.test(bare) ? bare.toLowerCase() : bare;
}

const pageNumber = () => Math.max(1, Number.parseInt(parameter("page")) || 1);
const totalOf = (/** @type {Browsed | undefined} */ found) => (found ? sum(found.counts, ALL) : 0);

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

/** The error's code unless its text has it, and a hint if that text is only a summary. @param {Letter} letter */
function belowError({ error_code: code, error_text: text, content }) {
  return joined(code && !text?.includes(code) && code, text && !content && "Unlock shows more");
}

/** @param {Row} row @param {Letter} letter */
function showRow(row, letter) {
  row.letter = letter;
  const isHeld = letter.status === "held";
  const retry = letter.status === "pending" && letter.next_retry_at && `retry ${relative(letter.next_retry_at)}`;
  const retried = letter.first_failed_at && letter.attempts && `retried ${plural(letter.attempts, "time")}`;
  // This is the time that Since and Until compare.
  const occurred = letter.committed_at ?? letter.record_at;
  const at = letter.first_failed_at ?? occurred ?? letter.acted_at;
  const texts = [
    [letter.status, letter.held ? `holds ${count(letter.held)}` : ""],
    [letter.topic || "no topic", keyOf(letter) ?? `${letter.error_class === "resend" ? "resend of event" : "event"} ${eventIdOf(letter) ?? "without id"}`],
    isHeld ? [`Waits behind ${letter.held_behind ?? "an older one"}`, ""] : [letter.error_text ?? "", belowError(letter)],
    [moment(at), joined(at && `${letter.first_failed_at ? "" : occurred ? "occurred " : "requested "}${relative(at)}`, retry || retried)],
  ];
  const cells = [...row.element.cells].slice(2);
  cells.forEach((cell, column) => texts[column].forEach((text, line) => (cell.matches(".why") ? setProse : setText)(cell.children[line], cut(text, 300))));
  /** @type {HTMLElement} */ (cells[0].children[0]).dataset.status = letter.status;
  cells[3].title = letter.last_failed_at ? `Last failure: ${moment(letter.last_failed_at)}` : "";
  if (selection.has(letter.id)) selection.set(letter.id, letter);
  row.element.classList.toggle("is-held", isHeld);
}

/** Follows a change of the row's box. @param {Row} row @param {boolean} isRange */
function select(row, isRange) {
  const start = isRange && anchor && rows.includes(anchor) ? anchor : row;
  const [from, to] = [rows.indexOf(start), rows.indexOf(row)].sort((a, b) => a - b);
  anchor = row;
  tick(rows.slice(from, to + 1), row.box.checked);
}

/** Whether the rows are the answer to the form. If something else was typed, that is applied now. */
function isCurrent() {
  if (isEdited()) navigate({});
  return !tbody.dataset.outdated;
}

/** @param {Row[]} some @param {boolean} isChecked */
function tick(some, isChecked) {
  for (const { letter } of isCurrent() ? some : []) {
    if (isChecked) selection.set(letter.id, letter);
    else selection.delete(letter.id);
  }
  wholeOf = null;
  showToolbar();
}

export function clearSelection() {
  selection.clear();
  wholeOf = null;
  wantedWhole = null;
  reread = "";
  showToolbar();
}

/**
 * Selects the dead letters of all pages, as the answer has them that the rows are from.
 * @param {Browsed} shown that answer, or an earlier one without ids. Dead letters that came after it are left out
 */
function selectWhole(shown) {
  clearSelection();
  if (!list?.found.members) return;
  const wasListed = (/** @type {number} */ id) => id <= (shown.last_id ?? 0);
  for (const member of list.found.members) member.ids.filter(wasListed).forEach((id) => selection.set(id, member));
  for (const { letter } of rows) if (wasListed(letter.id)) selection.set(letter.id, letter);
  if (selection.size === totalOf(list.found)) wholeOf = list.found;
  if (selection.size !== totalOf(shown)) reread = `It showed ${count(totalOf(shown))}, but some have changed since`;
  showToolbar();
}

/** The row of the only selected dead letter, or without a selection the row that has the focus. */
function soleRow() {
  if (selection.size === 0) return focusedRow();
  return selection.size === 1 ? rows.find((row) => selection.has(row.letter.id)) : undefined;
}

/** One dead letter has two kinds of resend, so only its own sheet offers them. @param {string} verb */
function offerOfSoleRow(verb) {
  return verb === "resend" ? undefined : soleRow()?.letter.actions.find((offer) => offer.verb === verb);
}

/** The list's offer of a verb, if the status of a selected dead letter allows it. @param {string} verb */
function offerOf(verb) {
  const offer = list?.found.actions.find((one) => one.verb === verb);
  return [...selection.values()].some((member) => offer?.statuses?.includes(member.status)) ? offer : undefined;
}

function showToolbar() {
  const total = totalOf(list?.found);
  const chosen = selection.size;
  for (const row of rows) row.box.checked = selection.has(row.letter.id);
  const ticked = rows.filter((row) => row.box.checked).length;
  const isWhole = wholeOf !== null && wholeOf === list?.found;
  let text = newestTotal ? `${plural(newestTotal, "dead letter")}, newest first` : "No dead letter matches any more";
  if (chosen) text = `${count(chosen)} selected${chosen > ticked ? `, ${count(chosen - ticked)} of them not on this page` : ""}`;
  if (isWhole) text = `All ${count(chosen)} of this list are selected`;
  setText(byId("matches"), text);
  const maySelectAll = mayChange() && total > 1 && total <= Math.min(newestTotal, MOST_MEMBERS) && !isWhole;
  showText(byId("select-matching"), maySelectAll ? `Select all that match (${count(total)})` : "");
  byId("select-none").hidden = !chosen;
  for (const verb of VERBS) {
    const isAllowed = offerOfSoleRow(verb) || offerOf(verb);
    byId(`${verb}-selected`).hidden = !(chosen && isAllowed && mayChange());
  }
  byId("toolbar").hidden = rows.length === 0;
  byId("toolbar").classList.toggle("has-selection", chosen > 0);
  selectPage.checked = rows.length > 0 && ticked === rows.length;
  selectPage.indeterminate = ticked > 0 && !selectPage.checked;
  const first = (pageNumber() - 1) * PAGE;
  byId("pager").hidden = total <= PAGE;
  setText(byId("page-of"), `${count(first + 1)} to ${count(first + rows.length)} of ${count(total)}`);
  byId("previous", HTMLButtonElement).disabled = first === 0;
  byId("next", HTMLButtonElement).disabled = first + PAGE >= total;
}

function showEmpty() {
  const isNarrowed = isFiltered() || Boolean(parameter("status"));
  const done = consumer ? "the handler rejects" : "the broker refuses";
  const [title, text] = byId("letters-empty").children;
  setText(title, isNarrowed ? "No dead letter matches" : "No open dead letters");
  setText(text, isNarrowed ? "Filters compare whole values, and all of them must match." : `An event that ${done} appears here, with its error.`);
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

/** Counts the dead letters of all pages that an earlier answer lacks. @param {Browsed} found @param {Browsed} earlier */
function describeNewer(found, earlier) {
  const [ids, earlierIds] = [found, earlier].map(({ members }) => members && new Set(members.flatMap((member) => member.ids)));
  const isExact = ids && earlierIds;
  // Without ids only the growth is known, and others may have left the list.
  const added = isExact ? [...ids].filter((id) => !earlierIds.has(id)).length : totalOf(found) - totalOf(earlier);
  return added > 0 ? `${count(added)}${isExact ? "" : "+"} new` : "Update list";
}

/** Reads the list again. @param {boolean} [isAsked] by the operator, so that rows may move */
export async function refreshLetters(isAsked = false) {
  const mine = ++newestRequest;
  const query = filters();
  const wanted = JSON.stringify([query, consumer]);
  if (wanted !== requested) clearSelection();
  if (isAsked || wanted !== requested || pageNumber() !== requestedPage) tbody.dataset.outdated = "true";
  requested = wanted;
  requestedPage = pageNumber();
  try {
    const members = String(wantedWhole ? MOST_MEMBERS : FEW_MEMBERS);
    const found = await browse({ ...query, consumer, members, offset: String((pageNumber() - 1) * PAGE) });
    let letters = found.dead_letters;
    const gone = rows.map((row) => row.letter.id).filter((id) => !letters.some((letter) => letter.id === id));
    const isHeld = () => !tbody.dataset.outdated && rows.length > 0 && (selection.size > 0 || isInUse(tbody) || Boolean(document.querySelector("dialog[open]")));
    if (isHeld() && gone.length) letters = [...letters, ...(await browse({ id: gone.join(","), consumer })).dead_letters];
    if (mine !== newestRequest) return;
    if (letters.length === 0 && pageNumber() > 1) return void correct({});
    // Only after they have failed as they were typed: a key, or an id of type text, may really look like that.
    const tidy = { event_id: tidied(parameter("event_id")), key: parameter("key").trim() };
    const changed = Object.entries(tidy).filter(([name, value]) => value && value !== parameter(name));
    if (isAsked && letters.length === 0 && changed.length) return void correct(Object.fromEntries(changed));
    newestTotal = totalOf(found);
    suggestTopics(letters.map((letter) => letter.topic));
    const isSame = String(found.dead_letters.map((letter) => letter.id)) === String(rows.map((row) => row.letter.id));
    if (!isHeld() || (isSame && selection.size === 0)) {
      list = { found, query };
      if (!isSame || rows.length === 0) replaceRows(found.dead_letters);
    }
    const waits = list?.found !== found && (!isSame || totalOf(found) !== totalOf(list?.found));
    delete tbody.dataset.outdated;
    rows.forEach((row) => showRow(row, letters.find((letter) => letter.id === row.letter.id) ?? row.letter));
    showText(byId("newer"), waits && list ? describeNewer(found, list.found) : "");
    showProse(byId("letters-error"), "");
    if (wantedWhole) selectWhole(wantedWhole);
  } catch (error) {
    if (mine !== newestRequest) return;
    showProse(byId("letters-error"), joined("The list is not up to date", messageOf(error)));
    // Rows of other filters must not pass for the result of these.
    if (tbody.dataset.outdated) {
      list = null;
      wantedWhole = null;
      replaceRows([]);
    }
    byId("letters-empty").hidden = true;
  }
  showToolbar();
}

/** Applies these parameters, together with all that is typed in the form. @param {Query} parameters @param {boolean} [isStep] */
function navigate(parameters, isStep = true) {
  setParameters({ page: "", consumer, ...typedFilters(), ...parameters }, isStep);
  showFilters();
  refreshLetters(true);
}

/** Replaces an address that leads nowhere, so that Back does not return to it. @param {Query} parameters */
const correct = (parameters) => navigate(parameters, false);

/** Makes the form and the list agree with an address that the browser has changed. */
export function followAddress() {
  if (consumer && parameter("consumer")) consumers.value = consumer = parameter("consumer");
  // An entry of the browser's history may be from before Lock.
  if (!mayChange()) setParameters({ key: "" });
  showFilters();
  if (!requested) return;
  refreshLetters();
  refreshAuditLog(consumer);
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
  fillForm();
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
  for (const { statuses, number } of tabs) {
    const total = all && !isFiltered() ? sum(all, statuses) : 0;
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

/** Asks to apply the verb to the selection, or else to the row that has the focus. @param {string} verb */
export function actOnList(verb) {
  if (!mayChange() || !isCurrent() || !list || rows.length === 0) return;
  const { found, query } = list;
  const sole = soleRow()?.letter;
  const own = offerOfSoleRow(verb);
  if (sole && own) return askOne(own, sole, { isSelection: selection.size > 0 });
  const offer = offerOf(verb);
  if (!offer) return;
  const chosen = [...selection].filter(([, member]) => member.verbs_in_list.includes(verb));
  if (chosen.length === 0) return void report("warn", "Their replay has a risk. To accept it, filter by their error code, or replay them one by one.");
  const group = {
    ids: chosen.map(([id]) => id),
    others: selection.size - chosen.length,
    held: chosen.filter(([, member]) => member.status === "held").length,
    code: query.code,
    filters: describeFilters(query, found),
    reread,
  };
  askMany(offer, group, rows[0].letter);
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

onSubmit(form, () => {
  navigate({});
  // Out of the field, so that the keys for the list work.
  byId("letters").focus({ preventScroll: true });
});
// A filter that is typed and left would otherwise stand above a list to which it does not apply.
form.addEventListener("focusout", () => isEdited() && navigate({}));
byId("clear-filters").addEventListener("click", () => {
  form.reset();
  form.requestSubmit();
});
consumers.addEventListener("change", () => switchTo(consumers.value));
selectPage.addEventListener("change", () => tick(rows, selectPage.checked));
byId("select-matching").addEventListener("click", async () => {
  if (!isCurrent() || !list) return;
  selectWhole(list.found);
  if (!list.found.members) {
    wantedWhole = list.found;
    await refreshLetters(true);
  }
  byId("select-none").focus();
});
byId("select-none").addEventListener("click", () => {
  clearSelection();
  selectPage.focus();
});
byId("newer").addEventListener("click", () => {
  refreshLetters(true);
  byId("letters").focus({ preventScroll: true });
});
for (const verb of VERBS) byId(`${verb}-selected`).addEventListener("click", () => actOnList(verb));
byId("previous").addEventListener("click", () => navigate({ page: String(pageNumber() - 1) }));
byId("next").addEventListener("click", () => navigate({ page: String(pageNumber() + 1) }));
accessEvents.addEventListener("unlock", () => refreshLetters());

showFilters();
