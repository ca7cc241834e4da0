// The charts of /api/history, with one crosshair, and the same numbers as tables.

import { byId, fillTable, isInUse, make, setText } from "./dom.js";
import { bytes, clock, count, duration, moment, rate } from "./format.js";

/**
 * @import { History } from "./api.js"
 * @import { Amount } from "./format.js"
 * @typedef {object} Kind
 * @property {string} title
 * @property {[series: string, label: string][]} lines
 * @property {(value: Amount) => string} format
 * @property {number} least the smallest top of the axis, so that noise stays flat
 * @property {number[]} [steps] between two ticks of the axis
 */

/** The series that the page adds for max_slot_wal_keep_size. */
const LIMIT = "limit_bytes";

/** The axis includes the limit once the WAL has reached this share of it. A distant limit would flatten the other lines. */
const NEAR_LIMIT = 0.25;

const HEIGHT = 132;

/** A young process is shown over at least this many steps, rather than as a sliver of the range. */
const FEWEST_STEPS = 60;

const WHOLE = Array.from({ length: 12 }, (_, power) => [1, 2, 5].map((digit) => digit * 10 ** power)).flat();
const BINARY = Array.from({ length: 50 }, (_, power) => 2 ** power);
const TIMES = [0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 43200, ...WHOLE.map((days) => days * 86400)];

/** A process gets those whose first series it has. @type {Kind[]} */
const KINDS = [
  { title: "Events a second", lines: [["events_per_second", ""]], format: rate, least: 2 },
  {
    title: "Latency from commit to broker",
    lines: [["latency_p50_seconds", "p50"], ["latency_p99_seconds", "p99"]],
    format: duration,
    least: 0.01,
    steps: TIMES,
  },
  {
    title: "WAL",
    lines: [["retained_bytes", "retained"], ["confirmed_lag_bytes", "lag"], [LIMIT, "limit"]],
    format: bytes,
    least: 2 ** 20,
    steps: BINARY,
  },
  { title: "Lag in events", lines: [["lag_records", ""]], format: count, least: 10, steps: WHOLE },
  { title: "Oldest unpublished", lines: [["oldest_unpublished_seconds", ""]], format: duration, least: 2, steps: TIMES },
  { title: "Oldest unapplied", lines: [["oldest_unapplied_seconds", ""]], format: duration, least: 2, steps: TIMES },
  { title: "Open dead letters", lines: [["dead_letters_open", ""]], format: count, least: 4, steps: WHOLE },
];

const note = byId("history-note");
const asTables = byId("as-table");

/** @type {Chart[]} */
let charts = [];
/** What the note says while there is no crosshair. */
let about = "";

/** The indexes of points between two gaps, which no line would show. @param {ArrayLike<Amount>} values */
function isolated(values) {
  const isKnown = (/** @type {number} */ index) => values[index] != null;
  return Array.from(values, (_, index) => index).filter((index) => isKnown(index) && !isKnown(index - 1) && !isKnown(index + 1));
}

class Chart {
  /** @param {Kind} kind */
  constructor(kind) {
    this.kind = kind;
    this.keys = kind.lines.map(([name, label], index) => {
      const swatch = make("i", name === LIMIT ? "line-limit" : `line-${index}`);
      const value = make("b");
      return { swatch, value, item: make("span", "", swatch, label, value) };
    });
    const headings = kind.lines.map(([, label]) => make("th", "number", label || "Value"));
    const head = make("thead", "", make("tr", "", make("th", "", "Time"), ...headings));
    this.table = make("table", "", make("caption", "", kind.title), head, make("tbody"));
    this.numbers = make("div", "scroll numbers", this.table);
    Object.assign(this.numbers, { tabIndex: 0, role: "group", ariaLabel: `${kind.title}, as a table` });
    this.blank = make("p", "blank muted", "No values in this time");
    this.canvas = make("div", "plot", this.blank);
    Object.assign(this.canvas, { role: "img", ariaLabel: `Chart: ${kind.title}. "As tables" shows its numbers.` });
    const legend = make("div", "legend", ...this.keys.map((key) => key.item));
    this.figure = make("figure", "", make("figcaption", "", make("h3", "", kind.title), legend), this.canvas, this.numbers);
    byId("charts").append(this.figure);
    this.plot = new uPlot(this.options(), [[], ...kind.lines.map(() => [])], this.canvas);
    const fit = () => this.canvas.clientWidth && this.plot.setSize({ width: this.canvas.clientWidth, height: HEIGHT });
    new ResizeObserver(fit).observe(this.canvas);
  }

  /** Colours are read from the style sheet at each draw. @returns {import("uplot").Options} */
  options() {
    const { lines, format, steps } = this.kind;
    const text = () => getComputedStyle(this.blank).color;
    const grid = { stroke: () => getComputedStyle(this.figure).outlineColor, width: 1 };
    const axis = { stroke: text, font: `11px ${getComputedStyle(document.body).fontFamily}`, ticks: { show: false }, gap: 6 };
    /** @type {import("uplot").Series[]} */
    const series = lines.map(([name], index) => {
      const stroke = () => getComputedStyle(this.keys[index].swatch).color;
      return {
        stroke,
        fill: index === 0 ? () => stroke().replace(")", ", 0.1)") : undefined,
        width: 1.5,
        auto: name !== LIMIT,
        // Lines differ by more than their colour.
        dash: name === LIMIT ? [8, 6] : index ? [3, 2] : undefined,
        points: { show: true, size: 4, fill: stroke, filter: (plot, line) => isolated(plot.data[line]) },
      };
    });
    return {
      width: this.canvas.clientWidth,
      height: HEIGHT,
      padding: [8, 16, 0, 0],
      legend: { show: false },
      tzDate: (at) => uPlot.tzDate(new Date(at * 1000), "Etc/UTC"),
      cursor: { y: false, points: { show: false }, drag: { x: false, y: false }, sync: { key: "history" } },
      scales: { y: { range: (plot, _low, high) => [0, this.topOfAxis(plot, high ?? 0)] } },
      axes: [
        { ...axis, size: 24, space: 72, grid: { show: false }, incrs: TIMES.filter((step) => step >= 60), values: (_plot, ticks) => ticks.map((at) => clock(at * 1000).slice(0, 5)) },
        { ...axis, size: 56, space: 28, grid, ...(steps && { incrs: steps }), values: (_plot, ticks) => ticks.map((tick) => (tick ? format(tick) : "0")) },
      ],
      series: [{}, ...series],
      hooks: { setCursor: [(plot) => this.showValues(plot)] },
    };
  }

  /** @param {import("uplot")} plot @param {number} high the highest value, without the limit */
  topOfAxis({ data }, high) {
    const line = this.kind.lines.findIndex(([name]) => name === LIMIT);
    const limit = line < 0 ? 0 : (data[line + 1][0] ?? 0);
    const top = high >= limit * NEAR_LIMIT ? Math.max(high, limit) : high;
    return Math.max(top * 1.1, this.kind.least);
  }

  /** Shows the values at the crosshair, or else the newest. @param {import("uplot")} plot */
  showValues({ cursor, data }) {
    const at = cursor.idx ?? data[0].length - 1;
    this.keys.forEach((key, index) => setText(key.value, this.kind.format(data[index + 1][at])));
    setText(note, cursor.idx == null ? about : `At ${moment(data[0][at] * 1000)}`);
  }

  /** @param {number[]} times in seconds @param {History["series"]} series */
  show(times, series) {
    const values = this.kind.lines.map(([name]) => series[name].slice(-times.length));
    this.keys.forEach((key, index) => (key.item.hidden = this.kind.lines[index][0] === LIMIT && values[index][0] === null));
    this.blank.hidden = values[0].some((value) => value !== null);
    this.plot.setData([times, ...values]);
    this.showValues(this.plot);
    if (!isInUse(this.numbers)) this.showNumbers();
  }

  showNumbers() {
    if (asTables.ariaPressed !== "true") return;
    const [times, ...values] = this.plot.data;
    const rows = Array.from(times, (at, index) => [moment(at * 1000), ...values.map((line) => this.kind.format(line[index]))]);
    fillTable(this.table, rows.filter((_, index) => values[0][index] != null).reverse(), "No values in this time");
  }
}

/** @param {History} history @param {number | null} limit of retained WAL, in bytes */
export function showHistory({ step_seconds: step, until, series }, limit) {
  if (!("uPlot" in window)) return setText(byId("history-note"), "The script for charts is missing: load the page again");
  if (!charts.length) charts = KINDS.filter((kind) => kind.lines[0][0] in series).map((kind) => new Chart(kind));
  const lines = Object.values(series);
  const points = lines[0].length;
  const first = lines[0].findIndex((_, index) => lines.some((line) => line[index] !== null));
  const known = first < 0 ? 0 : points - first;
  const length = Math.max(known, FEWEST_STEPS);
  const end = Date.parse(until) / 1000;
  const times = Array.from({ length }, (_, index) => end - (length - 1 - index) * step);
  if (known === 0) about = "No samples yet";
  else if (known === points) about = `One point every ${duration(step)}, times in UTC`;
  else about = `Recorded since ${clock(times[length - known] * 1000)}`;
  const all = { ...series, [LIMIT]: times.map(() => limit) };
  charts.forEach((chart) => chart.show(times, all));
}

export function redrawCharts() {
  charts.forEach((chart) => chart.plot.redraw());
}

asTables.addEventListener("click", () => {
  asTables.ariaPressed = String(byId("charts").classList.toggle("as-tables"));
  charts.forEach((chart) => chart.showNumbers());
});
