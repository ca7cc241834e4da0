// Numbers and times for people. What is not known is a dash, never a zero.

/** @typedef {number | null | undefined} Amount */

export const UNKNOWN = "–";

const whole = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });

/** About three digits. @param {number} value */
function rounded(value) {
  return value >= 100 ? whole.format(value) : String(Number(value.toFixed(value >= 1 ? 1 : 2)));
}

/** @param {Amount} value */
export function count(value) {
  return value == null ? UNKNOWN : whole.format(value);
}

/** @param {Amount} value */
export function rate(value) {
  return value == null ? UNKNOWN : rounded(value);
}

/** @param {number} value @param {string} noun */
export function plural(value, noun) {
  return `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/** @param {Amount} value */
export function bytes(value) {
  if (value == null) return UNKNOWN;
  const power = Math.min(4, Math.floor(Math.log2(Math.max(value, 1)) / 10));
  return `${rounded(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {Amount} seconds */
export function duration(seconds) {
  if (seconds == null) return UNKNOWN;
  if (seconds > 0 && seconds < 1) return `${rounded(seconds * 1000)} ms`;
  if (seconds < 120) return `${rounded(seconds)} s`;
  if (seconds < 7200) return `${count(seconds / 60)} min`;
  return seconds < 172800 ? `${rounded(seconds / 3600)} h` : `${rounded(seconds / 86400)} days`;
}

/** The time from now, such as "3 min ago" or "in 20 s". @param {string | null | undefined} at */
export function relative(at) {
  if (!at) return UNKNOWN;
  const seconds = Math.round((Date.now() - Date.parse(at)) / 1000);
  if (Math.abs(seconds) < 5) return "just now";
  return seconds > 0 ? `${duration(seconds)} ago` : `in ${duration(-seconds)}`;
}

// All times are in UTC, as those of walpost's messages and commands are, and as a filter reads them.

/** The time of day. @param {string | number} at */
export function clock(at) {
  return `${new Date(at).toISOString().slice(-13, -5)} UTC`;
}

/** The date and time, or "". @param {string | number | null | undefined} at */
export function moment(at) {
  return at ? `${new Date(at).toISOString().slice(0, -14)} ${clock(at)}` : "";
}

/** @param {string} text @param {number} length */
export function cut(text, length) {
  return text.length > length ? `${text.slice(0, length)}…` : text;
}

/** Cuts a message. A command that does not fit is left out, because its start may name another id. @param {string} text @param {number} length */
export function cutMessage(text, length) {
  const parts = text.split(/(`walpost [^`]+`)/);
  const fitting = parts.reduce((before, part, index) => before + (index % 2 && before.length + part.length > length ? "(the command is too long to show)" : part));
  return cut(fitting, length);
}

/** A command of walpost, with each word quoted for the shell if it needs that. @param {...(string | number)} words */
export function commandLine(...words) {
  const quoted = words.map(String).map((word) => (/^[\w.=-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`));
  return ["walpost", ...quoted].join(" ");
}

/** Joins the parts that are not empty. @param {...(string | false | null | undefined | 0)} parts */
export function joined(...parts) {
  return parts.filter(Boolean).join(" · ");
}

/** @param {string} text */
export function capital(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}
