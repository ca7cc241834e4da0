// Starts the page: the polls, which stop in a hidden tab, and the keys.

import { refreshAccess } from "./access.js";
import { actionEvents, askOne, closeConfirmation } from "./actions.js";
import { Refused, readProcess, request } from "./api.js";
import { refreshAuditLog } from "./audit.js";
import { redrawCharts, showHistory } from "./charts.js";
import { closeDetail, openLetter, refreshDetail } from "./detail.js";
import { byId, parameter, setParameters, setText } from "./dom.js";
import { showFigures } from "./figures.js";
import { focusFilters } from "./filters.js";
import { focusFind, offerKeySearch, startFind } from "./find.js";
import { actOnList, clearSelection, followAddress, moveFocus, openLetterOf, refreshLetters, showBook, shownConsumer, toggleFocused } from "./letters.js";
import { showLost, showStale, showState } from "./state.js";
import { startTheme } from "./theme.js";

/** @import { History, Process } from "./api.js" */

/** @type {Process | null} */
let process = null;
let answeredAt = 0;
/** @type {History | null} */
let hour = null;
/** The counts of dead letters when the list was last read, as text; "" while there is no list. */
let counted = "";

/**
 * Repeats a task while the tab is visible, never twice at once. Returns a function that runs it now.
 * @param {number} seconds @param {() => Promise<unknown>} task
 */
function poll(seconds, task) {
  let [timer, isRunning, isWanted] = [0, false, false];
  const run = async () => {
    clearTimeout(timer);
    isWanted = isRunning;
    if (isRunning || document.hidden) return;
    isRunning = true;
    try {
      await task();
    } finally {
      isRunning = false;
      timer = setTimeout(run, isWanted ? 0 : seconds * 1000);
    }
  };
  document.addEventListener("visibilitychange", run);
  return run;
}

const range = () => (parameter("range") === "24h" ? "24h" : "1h");

const pollHistory = poll(5, async () => {
  if (!process) return;
  const wanted = range();
  // The figures need the hour's last sample in either range. The state line reports a failure.
  const read = (/** @type {string} */ name) => request("history", { query: { range: name } }).catch(() => null);
  hour = (await read("1h")) ?? hour;
  const history = wanted === "1h" ? hour : await read(wanted);
  if (history && wanted === range()) showHistory(history, process.process === "publisher" ? process.wal.limit_bytes : null);
  showFigures(process, hour);
});

// These read the database, so they run seldom unless the counts of dead letters change.
const pollLetters = poll(10, async () => {
  if (!process) return;
  await refreshAccess(process.has_token_file);
  if (counted) await Promise.all([refreshLetters(), refreshDetail(), refreshAuditLog(shownConsumer())]);
});

const pollStatus = poll(2, async () => {
  const isFirst = !process;
  const wasLost = document.body.classList.contains("is-stale");
  try {
    process = await readProcess();
  } catch (error) {
    return showLost(answeredAt, error instanceof Refused ? error.status : 0);
  }
  answeredAt = Date.now();
  showState(process, answeredAt);
  offerKeySearch(process.finds_keys);
  showFigures(process, hour);
  const [before, counts] = [counted, showBook(process)];
  counted = counts === undefined ? "" : JSON.stringify([counts, process.ready]);
  if (isFirst || wasLost) pollHistory();
  if (isFirst || wasLost || counted !== before) pollLetters();
  if (counted && !before) showLetterOfAddress();
});

function showLetterOfAddress() {
  if (/^\d+$/.test(parameter("letter"))) openLetterOf(Number(parameter("letter")), shownConsumer());
  else closeDetail();
}

document.addEventListener("visibilitychange", () => document.hidden && showStale(answeredAt));

actionEvents.addEventListener("sent", () => {
  closeDetail();
  clearSelection();
  refreshLetters(true);
  refreshAuditLog(shownConsumer(), []);
  pollStatus();
});
actionEvents.addEventListener("settled", pollStatus);

const ranges = [...byId("ranges").querySelectorAll("button")];
const showRange = () => ranges.forEach((one) => (one.ariaPressed = String(one.value === range())));
for (const one of ranges) {
  one.addEventListener("click", () => {
    setParameters({ range: one.value === "1h" ? "" : one.value });
    showRange();
    pollHistory();
  });
}

// Back and Forward change the address without loading the page, and so does a link to one of its parts.
addEventListener("popstate", () => {
  closeConfirmation();
  followAddress();
  if (counted) showLetterOfAddress();
  showRange();
  pollHistory();
});

const help = byId("help", HTMLDialogElement);
byId("help-open").addEventListener("click", () => help.showModal());
for (const closer of document.querySelectorAll("[data-close]")) {
  closer.addEventListener("click", () => closer.closest("dialog")?.close());
}

/** @param {"replay" | "ignore"} verb */
function actOnDetail(verb) {
  const letter = openLetter();
  if (letter) askOne(letter.actions.find((offer) => offer.verb === verb), letter);
}

/** The keys, by the ids of the open dialogs. @type {Record<string, Record<string, () => void> | undefined>} */
const KEYS = {
  "": {
    "/": focusFilters,
    "?": () => help.showModal(),
    f: focusFind,
    j: () => moveFocus(1),
    k: () => moveFocus(-1),
    x: () => toggleFocused(false),
    X: () => toggleFocused(true),
    r: () => actOnList("replay"),
    i: () => actOnList("ignore"),
  },
  detail: { r: () => actOnDetail("replay"), i: () => actOnDetail("ignore") },
};

document.addEventListener("keydown", (event) => {
  const isTyping = event.target instanceof Element && event.target.matches("input:not([type=checkbox]), select");
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  const dialogs = [...document.querySelectorAll("dialog[open]")].map((dialog) => dialog.id);
  const handle = KEYS[dialogs.join(" ")]?.[event.key];
  if (!handle) return;
  event.preventDefault();
  handle();
});

byId("unloaded").remove();
setText(byId("headline"), "Connecting…");
startTheme(redrawCharts);
startFind({
  has: (consumer) => (process?.process === "consumer" ? process.consumers.some((one) => one.consumer === consumer) : !consumer),
  open: openLetterOf,
});
showRange();
pollStatus();
