// A database, topics and walpost processes of one run's own, on the servers of the environment.

import { execFile, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { createTopic, deleteTopics } from "./kafka.js";

const run = promisify(execFile);

/** The longest wait for any condition, in milliseconds. Only a loaded machine comes near it. */
export const PATIENCE = 90_000;

/** Topics refuse larger records until the limit is raised. */
const MAX_BYTES = 16_384;

/** @param {string} name */
export function required(name) {
  const value = process.env[name];
  if (!value) throw new Error(`${name} is not set; see scripts/page --help`);
  return value;
}

/** @template T @param {string} what @param {() => Promise<T>} probe */
export async function until(what, probe) {
  for (const end = Date.now() + PATIENCE; Date.now() < end; await sleep(100)) {
    const value = await probe();
    if (value) return value;
  }
  throw new Error(`waited in vain for ${what}`);
}

/** @param {string} text */
export const literal = (text) => `'${text.replaceAll("'", "''")}'`;

/** The password goes by the environment: every user can read arguments. @param {string} url @param {string} text */
async function psql(url, text) {
  const address = new URL(url);
  const env = { ...process.env, ...(address.password && { PGPASSWORD: decodeURIComponent(address.password) }) };
  address.password = "";
  return (await run("psql", ["-XqAt", "-v", "ON_ERROR_STOP=1", address.href, "-c", text], { env })).stdout.trim();
}

/** @param {import("node:net").Server} server @param {number} [port] */
export async function listen(server, port = 0) {
  await once(server.listen(port, "127.0.0.1"), "listening");
  return /** @type {import("node:net").AddressInfo} */ (server.address()).port;
}

async function freePort() {
  const server = createServer();
  const port = await listen(server);
  await once(server.close(), "close");
  return port;
}

export class Walpost {
  /** @type {import("node:child_process").ChildProcess | null} */
  child = null;

  /** @param {string} file its configuration @param {number} port */
  constructor(file, port) {
    this.file = file;
    this.url = `http://127.0.0.1:${port}/`;
    // walpost refuses variables WALPOST_… that it does not know.
    this.env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("WALPOST_")));
  }

  /** @param {string[]} words */
  command(...words) {
    return run(required("WALPOST_BIN"), ["--config", this.file, ...words], { env: this.env });
  }

  /** Runs a line that the page offers to copy. @param {string} line */
  paste(line) {
    return run("sh", ["-c", line], { env: { ...this.env, PATH: `${dirname(required("WALPOST_BIN"))}:${this.env.PATH}` } });
  }

  log() {
    return readFileSync(`${this.file}.log`, "utf8");
  }

  /** Starts it, and waits until it is ready. @param {string[]} words */
  async start(...words) {
    const log = `${this.file}.log`;
    const child = spawn(required("WALPOST_BIN"), ["--config", this.file, ...words], { env: this.env, stdio: ["ignore", "ignore", openSync(log, "a")] });
    this.child = child;
    const isReady = async () => {
      if (child.exitCode !== null) throw new Error(`it ended with code ${child.exitCode}`);
      return (await fetch(`${this.url}ready`).catch(() => null))?.ok;
    };
    await until("readiness", isReady).catch((cause) => {
      throw new Error(`walpost did not become ready:\n${this.log()}`, { cause });
    });
  }

  async stop() {
    const { child } = this;
    if (!child || child.exitCode !== null || child.signalCode !== null) return;
    child.kill("SIGKILL");
    await once(child, "exit");
  }

  /** @param {string} path @returns {Promise<any>} */
  async get(path) {
    return (await fetch(this.url + path)).json();
  }
}

export class Scene {
  token = randomBytes(16).toString("hex");
  folder = mkdtempSync(join(tmpdir(), "walpost-page-"));
  /** @type {Walpost[]} */
  processes = [];
  /** @type {string[]} */
  topics = [];
  hasDatabase = false;
  /** @type {Promise<void> | null} */
  removal = null;

  /** @param {string} [name] of its database, slot and publication, and the start of its topics' names */
  constructor(name = `page${randomBytes(4).toString("hex")}`) {
    this.name = name;
    this.admin = process.env.WALPOST_TEST_PG_SUPERUSER_URL || required("DATABASE_URL");
    this.database = new URL(required("DATABASE_URL"));
    this.database.pathname = name;
    writeFileSync(join(this.folder, "token"), `${this.token}\n`, { mode: 0o600 });
    // A slot that stays behind would keep WAL for ever.
    for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => this.remove().finally(() => process.exit(1)));
  }

  /** Makes the database, the outbox and a topic for each kind of event. @param {string[]} kinds */
  async create(...kinds) {
    await psql(this.admin, `CREATE DATABASE ${this.name} OWNER "${decodeURIComponent(this.database.username)}"`);
    this.hasDatabase = true;
    for (const kind of kinds) await this.createTopic(kind);
    await (await this.publisher()).command("init", "--create-table");
  }

  /** @param {string} kind */
  async createTopic(kind) {
    await createTopic(`${this.name}.${kind}`, 2, MAX_BYTES);
    this.topics.push(`${this.name}.${kind}`);
  }

  /** @param {string} text */
  sql(text) {
    return psql(this.database.href, text);
  }

  /** @typedef {{http?: string, url?: string, brokers?: string}} Settings `http` has the keys of that section */

  /** @param {string} sections @param {Settings} settings */
  async configure(sections, { http = 'admin_token_file = "token"', url = this.database.href, brokers = required("KAFKA_BROKERS") }) {
    const port = await freePort();
    const file = join(this.folder, `${this.processes.length}.toml`);
    const text = `
      [postgres]
      url = "${url}"
      slot = "${this.name}"
      publication = "${this.name}"
      [kafka]
      brokers = "${brokers}"
      [dead_letters]
      retry_after = []
      [http]
      listen = "127.0.0.1:${port}"
      ${http}
      ${sections}`;
    writeFileSync(file, text, { mode: 0o600 });
    const walpost = new Walpost(file, port);
    this.processes.push(walpost);
    return walpost;
  }

  outbox() {
    return `[[outbox]]\ntable = "public.outbox"\ntopic = "${this.name}.{aggregate_type}"`;
  }

  /** @param {Settings} [settings] */
  publisher(settings = {}) {
    return this.configure(this.outbox(), settings);
  }

  /** Consumers NAME_KIND with the function public.handle. @param {string[]} kinds @param {Settings & {withOutbox?: boolean}} [settings] */
  consumers(kinds, settings = {}) {
    const sections = kinds.map(
      (kind) => `[[consumer]]\nname = "${this.name}_${kind}"\ntopic = "${this.name}.${kind}"\nfrom = "earliest"\nfunction = "public.handle"`,
    );
    return this.configure([...sections, settings.withOutbox ? this.outbox() : ""].join("\n"), settings);
  }

  /**
   * Inserts an event and returns its id. A large one does not fit into its topic, even if compressed.
   * @param {string} kind @param {string} key @param {{isLarge?: boolean, headers?: unknown, payload?: object}} [event]
   */
  insert(kind, key, { isLarge = false, headers = {}, payload = {} } = {}) {
    const value = { ...payload, ...(isLarge && { scan: randomBytes(2 * MAX_BYTES).toString("base64") }) };
    const values = [kind, key, "Changed", JSON.stringify(value), JSON.stringify(headers)].map(literal);
    return this.sql(`INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers) VALUES (${values}) RETURNING event_id`);
  }

  /** Waits for the dead letter of an event, and returns its id. @param {string} event @param {string} [table] */
  async letterOf(event, table = "dead_letter") {
    const letters = `FROM walpost.${table} WHERE event_id = '${event}'`;
    // The server waits: a psql and a backend for each look would take the processor from walpost.
    const id = await this.sql(`DO $$ BEGIN FOR look IN 1..${PATIENCE / 50} LOOP
      EXIT WHEN EXISTS (SELECT ${letters}); PERFORM pg_sleep(0.05); END LOOP; END $$; SELECT min(id) ${letters}`);
    if (!id) throw new Error("waited in vain for a dead letter");
    return id;
  }

  /** Makes a dead letter, and returns its id. @param {string} kind @param {string} key */
  async fail(kind, key) {
    return this.letterOf(await this.insert(kind, key, { isLarge: true }));
  }

  remove() {
    return (this.removal ??= this.removeNow());
  }

  async removeNow() {
    await Promise.all(this.processes.map((walpost) => walpost.stop()));
    rmSync(this.folder, { recursive: true });
    if (this.hasDatabase) {
      const active = `SELECT count(*) FROM pg_replication_slots WHERE database = '${this.name}' AND active`;
      await until("the slots to be free", async () => (await psql(this.admin, active)) === "0");
      // That drops its slots, too.
      await psql(this.admin, `DROP DATABASE ${this.name} WITH (FORCE)`);
    }
    if (this.topics.length) await deleteTopics(this.topics);
  }
}
