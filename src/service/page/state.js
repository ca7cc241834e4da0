// The state line: one verdict, the path of an event, and the reason with its commands.

import { OPEN, sum } from "./api.js";
import { byId, command, make, prose, rebuild, resize, setProse, setText } from "./dom.js";
import { capital, clock, count, duration, joined, moment, plural, relative } from "./format.js";

/**
 * @import { Consumer, Consumers, Counts, Process, Publisher } from "./api.js"
 * @typedef {"good" | "warn" | "bad" | "idle"} Tone
 * @typedef {{tone: Tone, headline: string, summary: string, reason?: string | null}} Verdict
 * @typedef {{tone: Tone, name: string, text: string}} Stop one part of the path
 */

/** A process whose oldest event has waited for this many seconds is behind. */
const BEHIND = 30;

/** A consumer with a lasting backlog is behind after this many. The server judges a slot's lag by the same time. */
const BEHIND_WITH_BACKLOG = 5;

/** A delayed event that has been due for this many seconds is held up. */
const OVERDUE = 10;

const TRENDS = { shrinks: "is catching up", stands: "is behind, and is not catching up", grows: "is falling further behind" };

/** The dead letters of all consumers together. @param {Process} process @returns {Counts | null} */
export function lettersOf(process) {
  if (process.process === "publisher") return process.dead_letters;
  const known = process.consumers.flatMap((consumer) => consumer.dead_letters ?? []);
  /** @param {Counts} a @param {Counts} b */
  const add = (a, b) => ({ ...a, ...Object.fromEntries(OPEN.map((status) => [status, a[status] + b[status]])) });
  return known.length ? known.reduce(add) : null;
}

/** @param {Publisher} process */
export function isNearLimit({ wal, warn_before_seconds }) {
  return wal.seconds_until_limit !== null && wal.seconds_until_limit < warn_before_seconds;
}

/** @param {Process} process @param {string} doing @param {string} done @returns {Verdict | undefined} */
function judgeLetters(process, doing, done) {
  const letters = lettersOf(process);
  const open = letters ? sum(letters, OPEN) : 0;
  if (!letters || !open) return undefined;
  const failed = letters.dead + letters.pending;
  const parts = [
    failed && `${count(failed)} failed${process.process === "consumer" && letters.pending ? " or waiting for a version" : ""}`,
    letters.replaying && `${count(letters.replaying)} being replayed`,
    letters.held && `${count(letters.held)} held back to keep the order`,
  ];
  const headline = `${doing}, but ${plural(open, "event")} ${open === 1 ? "is" : "are"} not ${done}`;
  return { tone: "warn", headline, summary: `${parts.filter(Boolean).join(", ")}.` };
}

/** The first table whose delayed events are held up. @param {Publisher} process */
function heldUp({ delayed = [] }) {
  return delayed.find((one) => one.error ?? (one.failed_rows > 0 || one.overdue_seconds >= OVERDUE));
}

/** The line for delayed events, which shows beside any verdict. @param {Publisher} process */
function describeDelayed(process) {
  const stuck = heldUp(process);
  if (!stuck) {
    const times = (process.delayed ?? []).flatMap((one) => one.next_due_at ?? []);
    return times.length ? `The next delayed event is due at ${moment(Math.min(...times.map(Date.parse)))}.` : "";
  }
  const parts = [
    stuck.overdue_seconds >= OVERDUE && `the oldest has been due for ${duration(Math.round(stuck.overdue_seconds))}`,
    stuck.failed_rows && `the outbox refused ${plural(stuck.failed_rows, "row")}`,
  ].filter(Boolean);
  return `Delayed events are held up in ${stuck.table}${parts.length ? ": " : ""}${parts.join(", and ")}.`;
}

/** The line for the slot's lag, which shows beside any verdict. @param {Publisher} process @param {Verdict} verdict */
function describeLag({ lag }, { reason }) {
  const isShown = reason && lag.cause?.includes(reason);
  const sentences = [
    lag.trend && `The slot ${TRENDS[lag.trend]}${lag.seconds_left === null ? "" : `, and needs about ${duration(lag.seconds_left)} more`}.`,
    lag.cause && !isShown && `Why the slot is behind: ${lag.cause}.`,
    ...lag.ignored_standbys.map((slot) => `The standby of physical slot ${slot} is ignored until it catches up.`),
  ];
  return sentences.filter(Boolean).join(" ");
}

/** @param {NonNullable<Publisher["waiting_topics"]>} topics @returns {Verdict} */
function judgeTopics(topics) {
  const [{ topic, reason, fix }] = topics;
  const isOne = topics.length === 1;
  // A fix may have words around its command, so it gets no button.
  const repairs = [fix && `Fix: \`${fix}\``, !(isOne && fix) && "`walpost check` prints each repair."];
  return {
    tone: "bad",
    headline: `Not ready: ${plural(topics.length, "topic")} ${isOne ? "accepts" : "accept"} no records`,
    summary: `${isOne ? "Its" : "Their"} events follow after the repair.`,
    reason: `Topic ${topic}: ${reason}. ${joined(...repairs)}`,
  };
}

/**
 * Whether it is between two steps of its work, and nothing has failed. The status and the overview are of two moments, so
 * one of them may already say that it is ready.
 * @param {Publisher} process
 */
function isStarting({ ready, role, backfill, not_ready_reason: cause }) {
  if (ready || role === "standby") return false;
  // After a backfill, the process is ready only once it has checked the slot again.
  return cause === null || cause === "starting" || (cause === "backfill" && role === "publisher" && !backfill);
}

/** Whether `auto_recover` is at work, by the rule of observe/pause_note.rs. @param {Publisher} process */
function isRecovering({ pause_note: note, broker_error }) {
  return Boolean(note && !broker_error && !/^`auto_recover` (leaves this|has failed)/.test(note));
}

/** @param {Publisher} process @returns {Verdict} */
function judgePublisher(process) {
  const { broker, reason, wal } = process;
  const kept = "New events wait in the slot.";
  if (process.database === null) {
    return { tone: "bad", headline: "No connection to PostgreSQL", summary: "walpost keeps trying.", reason };
  }
  if (process.not_ready_reason === "two_primaries") {
    return { tone: "bad", headline: "Two primaries", summary: "The events of one are not published.", reason };
  }
  if (isRecovering(process)) {
    return { tone: "warn", headline: "Recovering the slot", summary: "No event is sent until walpost has done that by itself.", reason };
  }
  if (process.wal_status === "lost") {
    return { tone: "bad", headline: "Not publishing", summary: "The slot is lost.", reason };
  }
  if (isStarting(process) && !process.broker_error && !process.backfill) {
    return { tone: "warn", headline: "Starting to publish", summary: kept, reason };
  }
  if (process.role === "none" && !isStarting(process)) {
    return { tone: "bad", headline: "Not publishing", summary: "No event is sent at the moment.", reason };
  }
  if (process.broker_error) {
    const tone = process.ready ? "warn" : "bad";
    return { tone, headline: `${broker} is unavailable`, summary: kept, reason: reason ?? process.broker_error };
  }
  if (process.role === "standby") {
    return { tone: "idle", headline: "Standby", summary: "It takes over when the publisher stops.", reason };
  }
  if (process.backfill) {
    return { tone: "warn", headline: `Backfill of ${process.backfill.outbox}`, summary: kept, reason };
  }
  if (process.waiting_topics?.length) return judgeTopics(process.waiting_topics);
  if (!process.ready) return { tone: "bad", headline: "Not ready", summary: "", reason };
  if (isNearLimit(process)) {
    const headline = `The slot is lost in about ${duration(wal.seconds_until_limit)}`;
    const summary = "Its retained WAL approaches max_slot_wal_keep_size.";
    return { tone: "bad", headline, summary, reason: wal.cause ?? "The cause is not known." };
  }
  const oldest = process.oldest_unpublished_seconds ?? 0;
  if (oldest >= BEHIND) {
    return { tone: "warn", headline: `Publishing, ${duration(Math.round(oldest))} behind`, summary: "" };
  }
  const resting = process.in_flight?.rows ? `Events wait for ${broker} to acknowledge them.` : "No event is waiting.";
  const summary = process.events_per_second ? `Events flow to ${broker}.` : resting;
  const letters = judgeLetters(process, "Publishing", "published");
  const stuck = heldUp(process);
  if (!stuck && process.lag.cause && process.lag.trend) {
    return letters ?? { tone: "warn", headline: "Publishing, but the slot is behind", summary };
  }
  if (!stuck) return letters ?? { tone: "good", headline: "Publishing", summary };
  return { tone: "warn", headline: "Publishing, but delayed events are held up", summary: "", ...letters, reason: stuck.error };
}

/** The sum of some figures, which is unknown if one of them is. @param {(number | null | undefined)[]} figures */
export function sumOfAll(figures) {
  const known = figures.flatMap((figure) => figure ?? []);
  return known.length && known.length === figures.length ? known.reduce((a, b) => a + b) : null;
}

/** @param {Consumer["partitions"]} partitions */
export const lagOf = (partitions) => sumOfAll(partitions.map((partition) => partition.lag));

/** How long a consumer's oldest unapplied event has waited. It is unknown while the broker may have one that the process has not seen. @param {Consumer} one */
export function oldestOf(one) {
  return one.oldest_unapplied_seconds ?? (one.ready && one.partitions.every((partition) => partition.lag === 0) ? 0 : null);
}

/** @param {Consumer} one */
export function isBehind(one) {
  const oldest = oldestOf(one);
  if (one.backlog) return oldest === null || oldest >= BEHIND_WITH_BACKLOG;
  return (oldest ?? 0) >= BEHIND;
}

/** @param {Consumer["backlog"] & {}} backlog */
export function outlookOf(backlog) {
  if (backlog.trend === "shrinks") return `gone in ${duration(backlog.seconds_left)}`;
  return backlog.trend === "grows" ? "grows" : "does not shrink";
}

/** Describes the consumer that is furthest behind, if any is. @param {Consumer[]} consumers @returns {Verdict | undefined} */
function judgeBacklog(consumers) {
  const behind = consumers.filter(isBehind).sort((a, b) => (oldestOf(b) ?? 0) - (oldestOf(a) ?? 0));
  if (behind.length === 0) return undefined;
  const [worst] = behind;
  const oldest = oldestOf(worst);
  const lag = lagOf(worst.partitions);
  const sentences = [
    consumers.length > 1 && `This concerns ${behind.length} of ${consumers.length} consumers, most of all ${worst.consumer}.`,
    lag && `${plural(lag, "event")} ${lag === 1 ? "waits" : "wait"}.`,
    worst.backlog && `The backlog ${worst.backlog.trend === "shrinks" ? "is " : ""}${outlookOf(worst.backlog)}.`,
  ];
  const headline = `Consuming, ${oldest === null ? "but" : duration(Math.round(oldest))} behind`;
  return { tone: "warn", headline, summary: sentences.filter(Boolean).join(" ") };
}

/**
 * Whether it is too early to say that a consumer keeps up. After a start its lag is unknown, and then has no trend for
 * some seconds. A backlog that is smaller than its work so far is gone in less time than that has taken.
 * @param {Consumer} one
 */
function isUnproven({ partitions, applied = 0, duplicates = 0, stale = 0 }) {
  return partitions.length > 0 && (lagOf(partitions) ?? Infinity) > applied + duplicates + stale;
}

/** @type {Verdict} */
const MEASURING = { tone: "idle", headline: "Measuring the lag", summary: "It is not known yet whether the consumer keeps up." };

/** @param {Consumers} process @returns {Verdict} */
function judgeConsumers(process) {
  const { consumers, reason } = process;
  if (!process.ready) {
    const failing = consumers.filter((consumer) => !consumer.ready).length;
    const summary = consumers.length > 1 ? `This concerns ${failing} of ${consumers.length} consumers.` : "";
    return { tone: "bad", headline: "Not ready", summary, reason };
  }
  const hasWork = consumers.some((consumer) => consumer.partitions.length > 0);
  /** @type {Verdict} */
  const fine = hasWork
    ? { tone: "good", headline: "Consuming", summary: `Events are applied as they come from ${process.broker}.` }
    : { tone: "idle", headline: "Standby", summary: "This process has nothing to read at the moment." };
  return judgeBacklog(consumers) ?? judgeLetters(process, fine.headline, "applied") ?? (consumers.some(isUnproven) ? MEASURING : fine);
}

/** A server is green only while events can pass it. @param {Consumers} process @returns {Stop[]} */
function pathOfConsumers({ consumers, broker, ready }) {
  const sources = consumers.length === 1 ? consumers[0].topic : plural(consumers.length, consumers.some((one) => one.queue) ? "queue" : "topic");
  const isInUse = ready && consumers.some((one) => one.partitions.length > 0);
  const failing = consumers.filter((one) => !one.ready);
  const waitsForServer = failing.length > 0 && failing.every((one) => one.is_broker_failing || one.is_database_failing);
  /** @type {Tone} */
  const usual = isInUse ? "good" : "idle";
  return [
    failing.some((one) => one.is_broker_failing) ? { tone: "bad", name: broker, text: "unavailable" } : { tone: usual, name: broker, text: sources },
    waitsForServer
      ? { tone: "idle", name: "walpost", text: "waits" }
      : { tone: ready ? "good" : "bad", name: "walpost", text: ready ? "consumer" : "not ready" },
    failing.some((one) => one.is_database_failing)
      ? { tone: "bad", name: "PostgreSQL", text: "fails" }
      : { tone: usual, name: "PostgreSQL", text: "inbox" },
  ];
}

/** @param {Process} process @returns {Stop[]} */
function pathOf(process) {
  if (process.process === "consumer") return pathOfConsumers(process);
  const hasDatabase = process.database !== null;
  /** @type {Record<Publisher["role"], Tone>} */
  const tones = { publisher: "good", standby: "idle", none: isStarting(process) ? "idle" : "bad" };
  const isIdle = process.role !== "publisher";
  return [
    {
      tone: hasDatabase ? "good" : "bad",
      name: "PostgreSQL",
      text: hasDatabase ? joined(process.database, process.server?.version.split(" ")[0]) : "no connection",
    },
    { tone: tones[process.role], name: "walpost", text: process.role === "none" ? "no stream" : process.role },
    process.broker_error
      ? { tone: "bad", name: process.broker, text: "unavailable" }
      : { tone: isIdle ? "idle" : "good", name: process.broker, text: isIdle ? "not in use" : "connected" },
  ];
}

/** The options with which a command finds this process's configuration. They are kept for when it no longer answers. */
let commandOptions = "";

/** Returns the commands that a reason names, ready to be pasted. @param {string} reason */
function commandsOf(reason) {
  // Errors quote users' text, so only plain commands get a button.
  const named = [...reason.matchAll(/`((?:walpost|ALTER PUBLICATION) [\w ./:=,"'()-]+)`/g)].map((match) => match[1]);
  // The process that serves this page is `walpost run`, and it continues by itself after a repair.
  const commands = new Set([...named.filter((text) => text !== "walpost run"), "walpost status"]);
  const needsOptions = (/** @type {string} */ text) => /^walpost (?!docs )/.test(text) && !/ --(config|shard) /.test(text);
  return [...commands].map((text) => (needsOptions(text) ? text + commandOptions : text));
}

/** @param {Stop[]} path */
function showPath(path) {
  resize(byId("path"), path.length, () => make("li", "", make("b"), make("span"))).forEach((item, index) => {
    item.dataset.tone = path[index].tone;
    setText(item.children[0], path[index].name);
    setText(item.children[1], path[index].text);
  });
}

/** @param {Verdict} verdict */
function showVerdict({ tone, headline, summary, reason }) {
  byId("state").dataset.tone = tone;
  setText(byId("headline"), headline);
  setText(byId("summary"), summary);
  byId("banner").hidden = !reason;
  if (!reason) return;
  rebuild(byId("reason"), reason, () => prose(/^(walpost|\S*[_.`])/.test(reason) ? reason : capital(reason)));
  const commands = commandsOf(reason);
  rebuild(byId("commands"), commands, () => commands.map(command));
}

/** @param {Process} process */
function nameOf(process) {
  if (process.process === "publisher") {
    return joined(`slot ${process.slot}`, process.group && `group ${process.group}`, process.shard && `shard ${process.shard}`);
  }
  const { consumers } = process;
  return consumers.length === 1 ? `consumer ${consumers[0].consumer}` : plural(consumers.length, "consumer");
}

/** @param {Process} process @param {number} answeredAt */
export function showState(process, answeredAt) {
  const verdict = process.process === "publisher" ? judgePublisher(process) : judgeConsumers(process);
  commandOptions = process.command_options ?? "";
  showVerdict(verdict);
  const lag = process.process === "publisher" ? describeLag(process, verdict) : "";
  setProse(byId("lag"), lag);
  byId("lag").hidden = !lag;
  const delayed = process.process === "publisher" ? describeDelayed(process) : "";
  setText(byId("delayed"), delayed);
  byId("delayed").hidden = !delayed;
  document.body.classList.remove("is-stale");
  document.title = joined(verdict.headline, nameOf(process), "walpost");
  setText(byId("identity"), nameOf(process));
  setText(byId("answered"), `Updated ${clock(answeredAt)}`);
  const letters = lettersOf(process);
  byId("to-letters").hidden = !letters || sum(letters, OPEN) === 0;
  showPath(pathOf(process));
  const lastError = process.process === "publisher" && process.last_error_at && process.last_error;
  setProse(
    byId("footer"),
    joined(
      ["walpost", process.version].join(" "),
      `started ${moment(process.started_at)}`,
      lastError && `last error ${relative(process.last_error_at)}: ${lastError}`,
    ),
  );
}

/** Greys out what is shown. It is kept, because the last figures help to find the cause. @param {number} answeredAt */
export function showStale(answeredAt) {
  document.body.classList.add("is-stale");
  document.title = "walpost";
  setText(byId("answered"), answeredAt ? `Stale since ${clock(answeredAt)}` : "");
}

/** @param {number} answeredAt 0 if it never has @param {number} status of HTTP, 0 without an answer */
export function showLost(answeredAt, status) {
  showStale(answeredAt);
  document.title = "No answer · walpost";
  byId("lag").hidden = true;
  const names = [...byId("path").querySelectorAll("b")].map((name) => name.textContent);
  showPath(names.map((name) => (name === "walpost" ? { tone: "bad", name, text: "no answer" } : { tone: "idle", name, text: "not known" })));
  showVerdict({
    tone: "bad",
    headline: "walpost does not answer",
    summary: answeredAt ? `The figures below are of ${clock(answeredAt)}. This page keeps trying.` : "This page keeps trying.",
    reason: status ? `The answer has HTTP status ${status}, and no state.` : "The process has ended, or the network to it is down.",
  });
}
