// The figures, and the tables of waiting topics, outbox tables, other slots and consumers.

import { OPEN, sum } from "./api.js";
import { byId, fillTable, make, resize, setText } from "./dom.js";
import { UNKNOWN, bytes, count, duration, joined, plural, rate, relative } from "./format.js";
import { isBehind, isNearLimit, lagOf, lettersOf, oldestOf, outlookOf, sumOfAll } from "./state.js";

/**
 * @import { Consumers, Counts, History, Process, Publisher } from "./api.js"
 * @typedef {object} Figure
 * @property {string} name
 * @property {string} value
 * @property {string} note
 * @property {number} [share] of its limit, for a meter
 * @property {boolean} [isAlarming]
 */

/** @param {string} id */
const table = (id) => byId(id, HTMLTableElement);

/** The last point of a series in the last hour. @param {History | null} hour @param {string} name */
const newest = (hour, name) => hour?.series[name]?.at(-1);

/** @param {Counts | null} letters @param {number | null} [heldKeys] @returns {Figure} */
function lettersFigure(letters, heldKeys) {
  const open = letters && sum(letters, OPEN);
  const parts = OPEN.map((status) => letters?.[status] && `${count(letters[status])}\u00a0${status}`);
  const keys = heldKeys && `${plural(heldKeys, "key")} held`.replaceAll(" ", "\u00a0");
  const note = open === 0 ? "no key is held" : [...parts, keys].filter(Boolean).join(", ");
  return { name: "Open dead letters", value: count(open), note, isAlarming: Boolean(open) };
}

/** @param {Publisher} process @returns {Figure} */
function limitFigure(process) {
  const { wal } = process;
  const name = "Until the WAL limit";
  if (process.database === null) return { name, value: UNKNOWN, note: "" };
  if (process.wal_status === "lost") return { name, value: "Slot lost", note: "its WAL is removed", isAlarming: true };
  const idle = wal.seconds_until_idle_timeout;
  if (idle !== undefined && idle < (wal.seconds_until_limit ?? Infinity)) {
    return { name: "Until the idle timeout", value: duration(idle), note: "unless the slot is read", isAlarming: true };
  }
  if (wal.limit_bytes === null) return { name, value: "No limit set", note: "WAL can fill the disk" };
  if (wal.seconds_until_limit !== null) {
    return { name, value: duration(wal.seconds_until_limit), note: "at the present rate", isAlarming: isNearLimit(process) };
  }
  if (wal.rate_bytes_per_second === null) return { name, value: UNKNOWN, note: "no forecast yet" };
  return { name, value: "Not approaching", note: `${bytes(wal.rate_bytes_per_second)}/s of WAL written` };
}

/** @param {Publisher} process @param {History | null} hour @returns {Figure[]} */
function publisherFigures(process, hour) {
  const { in_flight: flight, in_flight_limit: most, retained_bytes: retained, wal } = process;
  const p99 = newest(hour, "latency_p99_seconds");
  const lag = process.confirmed_lag_bytes;
  return [
    { name: "Events a second", value: rate(process.events_per_second), note: p99 == null ? "" : `99 % within ${duration(p99)}` },
    { name: "Lag", value: duration(process.oldest_unpublished_seconds), note: lag === null ? "" : `${bytes(lag)} not confirmed` },
    {
      name: "Retained WAL",
      value: bytes(retained),
      note: wal.cause ?? (wal.limit_bytes === null ? "" : `of ${bytes(wal.limit_bytes)}`),
      share: wal.limit_bytes && retained !== null ? retained / wal.limit_bytes : undefined,
    },
    limitFigure(process),
    {
      name: "Rows in flight",
      value: count(flight?.rows),
      note: joined(`of ${count(most.rows)}`, flight && `${bytes(flight.bytes)} of ${bytes(most.bytes)}`.replaceAll(" ", "\u00a0")),
      share: flight ? Math.max(flight.rows / most.rows, flight.bytes / most.bytes) : undefined,
    },
    lettersFigure(process.dead_letters, process.held_keys),
    ...(process.auto_recoveries ?? []).slice(0, 1).map(({ at, cause }) => ({
      name: "Slot recovered",
      value: relative(at),
      note: `automatically, after ${cause === "promotion" ? "a promotion" : "its invalidation"}`,
    })),
  ];
}

/** @param {Consumers} process @param {History | null} hour @returns {Figure[]} */
function consumerFigures(process, hour) {
  const partitions = process.consumers.flatMap((consumer) => consumer.partitions);
  const hasQueues = process.consumers.some((consumer) => consumer.queue);
  /** @param {"applied" | "duplicates" | "stale"} name */
  const total = (name) => process.consumers.reduce((all, one) => all + (one[name] ?? 0), 0);
  const ages = process.consumers.map(oldestOf);
  const oldest = sumOfAll(ages) === null ? null : Math.max(...ages.map(Number));
  const isAlarming = process.consumers.some(isBehind);
  return [
    { name: "Events a second", value: rate(newest(hour, "events_per_second")), note: "applied" },
    { name: "Lag", value: count(lagOf(partitions)), note: `events in ${plural(partitions.length, hasQueues ? "queue" : "partition")}`, isAlarming },
    { name: "Oldest unapplied", value: duration(oldest), note: "has waited in this process", isAlarming },
    { name: "Applied", value: count(total("applied")), note: "since the start" },
    { name: "Passed over", value: count(total("duplicates") + total("stale")), note: joined(plural(total("duplicates"), "duplicate"), `${count(total("stale"))} stale`) },
    lettersFigure(process.consumers.every((one) => one.dead_letters) ? lettersOf(process) : null),
  ];
}

/** @param {Figure[]} figures */
function showTiles(figures) {
  const build = () => make("div", "", make("dt"), make("dd", "value"), make("dd", "meter", make("span")), make("dd", "note"));
  resize(byId("figures"), figures.length, build).forEach((tile, index) => {
    const { name, value, note, share, isAlarming = false } = figures[index];
    const [nameBox, valueBox, meter, noteBox] = /** @type {HTMLElement[]} */ ([...tile.children]);
    setText(nameBox, name);
    setText(valueBox, value);
    setText(noteBox, note);
    noteBox.title = note;
    valueBox.classList.toggle("words", !/\d/.test(value));
    tile.classList.toggle("alarming", isAlarming || (share ?? 0) >= 0.8);
    meter.classList.toggle("unused", share === undefined);
    meter.style.setProperty("--share", String(Math.min(share ?? 0, 1)));
  });
}

/** @param {Publisher} process */
function showPublisherTables(process) {
  const waiting = (process.waiting_topics ?? []).map((one) => [one.topic, one.reason, count(one.rows), relative(one.since)]);
  byId("waiting").hidden = waiting.length === 0;
  fillTable(table("waiting-table"), waiting, "");
  const tables = process.tables.map((one) => [
    one.table,
    count(one.rows),
    bytes(one.bytes),
    one.keep_seconds === null ? "unlimited" : duration(one.keep_seconds),
    one.keep_seconds === null ? "clean-up is off" : relative(one.cleaned_at),
  ]);
  fillTable(table("tables-table"), tables, "");
  const slots = (process.other_slots ?? []).map((one) => [
    one.slot,
    one.plugin ?? "physical",
    one.active ? "active" : "inactive",
    bytes(one.retained_bytes),
  ]);
  fillTable(table("slots-table"), slots, process.other_slots ? "No other slot keeps WAL." : "Not known without PostgreSQL.");
}

/** @param {Consumers} process */
function showConsumers(process) {
  const rows = process.consumers.map((one) => {
    const [slowest] = one.partitions.toSorted((a, b) => (b.lag ?? 0) - (a.lag ?? 0));
    return [
      one.consumer,
      one.topic,
      one.ready ? (isBehind(one) ? "behind" : "ready") : `not ready: ${one.reason}`,
      count(lagOf(one.partitions)),
      slowest?.lag && !one.queue ? `${count(slowest.lag)} in partition ${slowest.partition}` : UNKNOWN,
      one.backlog ? outlookOf(one.backlog) : UNKNOWN,
      count(one.applied),
      count(one.duplicates),
      count(one.dead_letters && sum(one.dead_letters, OPEN)),
    ];
  });
  fillTable(table("consumers-table"), rows, "No topic matches the pattern yet.");
}

/** @param {Process} process @param {History | null} hour */
export function showFigures(process, hour) {
  const isPublisher = process.process === "publisher";
  byId("storage").hidden = !isPublisher;
  byId("consumers").hidden = isPublisher;
  showTiles(isPublisher ? publisherFigures(process, hour) : consumerFigures(process, hour));
  if (isPublisher) showPublisherTables(process);
  else showConsumers(process);
}
