// The HTTP API and its types. URLs are relative, so that a proxy may serve the page under a prefix.

/**
 * @typedef {"pending" | "replaying" | "held" | "dead" | "resolved" | "ignored"} LetterStatus
 * @typedef {Record<LetterStatus, number>} Counts
 * @typedef {Record<string, string>} Query
 *
 * @typedef {object} Lag
 * @property {"shrinks" | "stands" | "grows" | null} trend
 * @property {number | null} seconds_left
 * @property {string | null} cause
 * @property {string[]} ignored_standbys
 *
 * @typedef {object} PublisherStatus
 * @property {string} slot
 * @property {"publisher" | "standby" | "none"} role
 * @property {boolean} ready
 * @property {string | null} reason
 * @property {string} version
 * @property {string} started_at
 * @property {{version: string} | null} server
 * @property {{pid: number, client: string | null} | null} holder
 * @property {number | null} events_per_second
 * @property {number | null} confirmed_lag_bytes
 * @property {number | null} oldest_unpublished_seconds
 * @property {Lag} lag
 * @property {number | null} retained_bytes
 * @property {string | null} wal_status
 * @property {Record<"rate_bytes_per_second" | "limit_bytes" | "seconds_until_limit", number | null> & {cause: string | null, seconds_until_idle_timeout?: number}} wal
 * @property {{rows: number, bytes: number} | null} in_flight
 * @property {{topic: string, reason: string, rows: number, since: string, fix?: string}[] | null} waiting_topics
 * @property {Counts | null} dead_letters
 * @property {number | null} held_keys
 * @property {{outbox: string} | null} backfill
 * @property {{table: string, overdue_seconds: number, failed_rows: number, next_due_at: string | null, error: string | null}[]} [delayed]
 * @property {{at: string, cause: "invalidation" | "promotion"}[]} [auto_recoveries] newest first
 * @property {string} [pause_note] what `auto_recover` does about a pause
 * @property {string | null} last_error
 * @property {string | null} last_error_at
 *
 * @typedef {object} PublisherOverview
 * @property {"publisher"} process
 * @property {string | null} shard
 * @property {string} group empty for the default group
 * @property {string | null} database null while PostgreSQL does not answer
 * @property {string} broker
 * @property {string | null} broker_error
 * @property {string | null} not_ready_reason the label of metric walpost_not_ready
 * @property {{rows: number, bytes: number}} in_flight_limit
 * @property {number} warn_before_seconds
 * @property {({table: string, cleaned_at: string | null} & Record<"rows" | "bytes" | "keep_seconds", number | null>)[]} tables
 * @property {{slot: string, plugin: string | null, active: boolean, retained_bytes: number | null}[] | null} other_slots
 *
 * @typedef {object} OneConsumerStatus
 * @property {string} consumer
 * @property {string} topic
 * @property {string} [queue]
 * @property {boolean} ready
 * @property {string | null} reason
 * @property {{partition: number, lag: number | null}[]} partitions
 * @property {{trend: "grows" | "stands"} | {trend: "shrinks", seconds_left: number} | null} backlog
 * @property {number | null} oldest_unapplied_seconds null if the process knows of no event that waits
 * @property {Counts | null} dead_letters
 *
 * @typedef {object} OneConsumerOverview
 * @property {string} consumer
 * @property {number} applied
 * @property {number} duplicates
 * @property {number} stale
 * @property {boolean} is_broker_failing
 * @property {boolean} is_database_failing
 *
 * @typedef {OneConsumerStatus & Partial<OneConsumerOverview>} Consumer a new one may not be in the overview yet
 * @typedef {{ready: boolean, reason: string | null, consumers: Consumer[]}} ConsumerStatus
 *
 * @typedef {object} ConsumerOverview
 * @property {"consumer"} process
 * @property {string} broker
 * @property {string} version
 * @property {string} started_at
 *
 * @typedef {object} CommonOverview
 * @property {boolean} has_token_file
 * @property {boolean} finds_keys its configuration has an outbox table with keys
 * @property {string | null} command_options such as " --config FILE"; null for a client that may not see errors
 *
 * @typedef {PublisherStatus & PublisherOverview & CommonOverview} Publisher
 * @typedef {ConsumerStatus & ConsumerOverview & CommonOverview} Consumers
 * @typedef {Publisher | Consumers} Process
 *
 * @typedef {{step_seconds: number, until: string, series: Record<string, (number | null)[]>}} History
 *
 * @typedef {object} Content
 * @property {string | null} key
 * @property {boolean} is_key_cut
 * @property {[string, string | null | {base64: string}][] | null} headers
 * @property {number | null} payload_bytes
 *
 * @typedef {object} Offer an action that the server allows
 * @property {string} verb
 * @property {boolean} [from_table]
 * @property {LetterStatus[]} [statuses] for a selection, those that allow it
 * @property {string} consequence
 *
 * @typedef {object} Letter
 * @property {number} id
 * @property {LetterStatus} status
 * @property {string} [slot]
 * @property {string} [consumer]
 * @property {string} [outbox]
 * @property {string | null} event_id
 * @property {string} topic
 * @property {number | null} partition
 * @property {number} [offset]
 * @property {string | null} [position_lsn]
 * @property {number | null} [position_ordinal]
 * @property {string | null} [committed_at]
 * @property {string | null} [record_at]
 * @property {string | null} error_class
 * @property {string | null} error_code
 * @property {string | null} error_text
 * @property {number} attempts
 * @property {string | null} first_failed_at
 * @property {string | null} last_failed_at
 * @property {string | null} next_retry_at
 * @property {string | null} acted_at
 * @property {number | null} held_behind
 * @property {number | null} resent_as
 * @property {string} meaning
 * @property {Offer[]} actions
 * @property {string[]} verbs_in_list those that include it if it is ticked with others
 * @property {string} outcome of its last attempt
 * @property {number} held events that wait behind it
 * @property {Content | null} content null without the token
 *
 * @typedef {Pick<Letter, "status" | "verbs_in_list">} Member what decides whether an action includes a dead letter
 *
 * @typedef {object} Browsed one page of a selection
 * @property {Counts} counts
 * @property {Letter[]} dead_letters
 * @property {Offer[]} actions
 * @property {(Member & {ids: number[]})[] | null} members all of the selection, unless they are more than were asked for
 * @property {number | null} last_id the highest of the selection
 * @property {string | null} since
 * @property {string | null} until
 *
 * @typedef {object} AuditEntry
 * @property {number} id
 * @property {string} at
 * @property {string} who
 * @property {string} verb
 * @property {number | null} dead_letter_id
 * @property {Record<string, unknown> | null} detail
 */

const TOKEN = "walpost.token";

/** Longer than the server's own limit for the database, in milliseconds. */
const TIMEOUT = 25_000;

/** @type {LetterStatus[]} */
export const OPEN = ["dead", "pending", "replaying", "held"];

/** An answer other than 200, or none: then `status` is 0. */
export class Refused extends Error {
  /** @param {number} status @param {Record<string, any>} body */
  constructor(status, body) {
    // The server's text for a missing token explains a header, which the operator cannot send.
    super(status === 401 && body.error ? "This needs the token: enter it with Unlock" : (body.error ?? `HTTP status ${status}`));
    this.status = status;
    this.body = body;
  }
}

/** The admin token of this tab. */
export const token = {
  get: () => sessionStorage.getItem(TOKEN),
  /** @param {string} value */
  set: (value) => sessionStorage.setItem(TOKEN, value),
  forget: () => sessionStorage.removeItem(TOKEN),
};

/**
 * Sends a GET, or with a body a POST. Empty parameters are left out.
 * @param {string} path below /api
 * @param {{query?: Query, body?: object, bearer?: string | null, timeout?: number}} [options]
 * @returns {Promise<any>}
 */
export async function request(path, { query = {}, body, bearer = token.get(), timeout = TIMEOUT } = {}) {
  const parameters = String(new URLSearchParams(Object.entries(query).filter(([, value]) => value)));
  const response = await fetch(`api/${path}${parameters && `?${parameters}`}`, {
    method: body ? "POST" : "GET",
    headers: { ...(bearer && { Authorization: `Bearer ${bearer}` }), ...(body && { "Content-Type": "application/json" }) },
    body: body && JSON.stringify(body),
    cache: "no-store",
    signal: AbortSignal.timeout(timeout),
  }).catch(() => null);
  if (!response) throw new Refused(0, { error: "walpost does not answer" });
  // A proxy answers with HTML: its error, or its login page.
  const answer = await response.json().catch(() => null);
  if (!response.ok || !answer) throw new Refused(response.status, answer ?? {});
  return answer;
}

/** @returns {Promise<Process>} */
export async function readProcess() {
  const [status, overview] = await Promise.all(["status", "overview"].map((path) => request(path, { timeout: 6000 })));
  // The connection may have ended between the two answers, and the status then has no figures of the server.
  if (overview.process === "publisher") return { ...status, ...overview, ...(!status.server && { database: null }) };
  const overviews = new Map(overview.consumers.map((/** @type {OneConsumerOverview} */ one) => [one.consumer, one]));
  /** A process with one consumer answers with that consumer alone. @type {OneConsumerStatus[]} */
  const consumers = status.consumers ?? [status];
  return { ...status, ...overview, consumers: consumers.map((one) => withoutOutdated({ ...one, ...overviews.get(one.consumer) })) };
}

/** Removes the figures that a failing server gave before it failed. @param {Consumer} one @returns {Consumer} */
function withoutOutdated(one) {
  const withoutLag = { partitions: one.partitions.map((partition) => ({ ...partition, lag: null })), backlog: null };
  return { ...one, ...(one.is_broker_failing && withoutLag), ...(one.is_database_failing && { dead_letters: null }) };
}

/** @param {Query} query @returns {Promise<Browsed>} */
export function browse(query) {
  return request("dead-letters/browse", { query });
}

/** @param {number} id @param {string} consumer @returns {Promise<Letter | undefined>} */
export async function readLetter(id, consumer) {
  return (await browse({ id: String(id), consumer })).dead_letters[0];
}

/** Returns `null` if they are too many. @param {string} consumer @returns {Promise<{id: number, held_behind: number}[] | null>} */
export async function readHeld(consumer) {
  return (await request("dead-letters/held", { query: { consumer } })).events;
}

/** @param {Query} query @returns {Promise<AuditEntry[]>} */
export function readAuditLog(query) {
  return request("audit-log", { query });
}

/** @param {Counts} counts @param {LetterStatus[]} statuses */
export function sum(counts, statuses) {
  return statuses.reduce((total, status) => total + counts[status], 0);
}

/** @param {unknown} error */
export function messageOf(error) {
  return error instanceof Error ? error.message : String(error);
}
