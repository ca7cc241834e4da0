// The filters of the list of dead letters. The page's address has those that apply, and the form shows them.

import { OPEN } from "./api.js";
import { byId, parameter, rebuild } from "./dom.js";
import { moment } from "./format.js";

/** @import { Browsed, Query } from "./api.js" */

export const form = byId("filters", HTMLFormElement);
const inputs = [...form.querySelectorAll("input")];

/** The filters in the page's address, as parameters of the API. @returns {Query} */
export function filters() {
  const given = inputs.map((input) => [input.name, parameter(input.name)]).filter(([, value]) => value);
  return { status: parameter("status") || OPEN.join(","), ...Object.fromEntries(given) };
}

/** Whether any filter of the form applies. */
export function isFiltered() {
  return inputs.some((input) => parameter(input.name));
}

/** The value of each field. Only a key may begin or end with a blank. @returns {Query} */
export function typedFilters() {
  return Object.fromEntries(inputs.map((input) => [input.name, input.name === "key" ? input.value : input.value.trim()]));
}

/** Whether the form has something else than the address. */
export function isEdited() {
  return Object.entries(typedFilters()).some(([name, value]) => value !== parameter(name));
}

/** Writes the address's filters into the form. */
export function fillForm() {
  for (const input of inputs) {
    if (input.value !== parameter(input.name)) input.value = parameter(input.name);
    const label = input.closest("label");
    if (label?.classList.contains("rare")) label.hidden = !input.value;
  }
  byId("clear-filters").hidden = !isFiltered();
}

/** The most topics that are suggested. */
const MOST_TOPICS = 200;

/** @type {Set<string>} */
const topics = new Set();

/** Adds topics to the suggestions. They stay, because a list that is filtered by one has no others. @param {string[]} seen */
export function suggestTopics(seen) {
  for (const topic of seen) if (topic && topics.size < MOST_TOPICS) topics.add(topic);
  const sorted = [...topics].sort();
  rebuild(byId("topics"), sorted, () => sorted.map((topic) => new Option(topic)));
}

export function focusFilters() {
  inputs[0].focus();
}

/**
 * Names each filter of a list. An age also gets the time that it meant when the list was read.
 * @param {Query} query @param {Browsed} found
 * @returns {[string, string][]}
 */
export function describeFilters(query, { since, until }) {
  /** @type {Query} */
  const times = { since: moment(since), until: moment(until) };
  const given = inputs.filter((input) => query[input.name]).map((input) => {
    const [typed, time] = [query[input.name], times[input.name]];
    const label = String(input.closest("label")?.firstChild?.textContent);
    return /** @type {[string, string]} */ ([label, time ? (time.startsWith(typed) ? time : `${time} (${typed})`) : typed]);
  });
  return [["Status", query.status.replaceAll(",", ", ")], ...(given.length ? given : [/** @type {[string, string]} */ (["Filters", "none"])])];
}
