// Calls the manual's example for each line of standard input; examples.py describes the lines.
import { createInterface } from "node:readline";
import pg from "pg";
import { pay } from "./payments.js";

const pool = new pg.Pool();
for await (const line of createInterface({ input: process.stdin })) {
  const [payment, order, cents, traceparent] = line.split("\t");
  try {
    console.log(await pay(pool, payment, order, Number(cents), traceparent || undefined));
  } catch (error) {
    if (!(error instanceof pg.DatabaseError)) throw error;
    console.log(`error ${error.code}`);
  }
}
await pool.end();
