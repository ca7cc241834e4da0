import type { Pool } from "pg";

export async function pay(pool: Pool, paymentId: string, orderId: string, cents: number, traceparent?: string) {
  const db = await pool.connect(); // Not pool.query, which can use another connection for each statement.
  const ignore = () => {};
  db.on("error", ignore); // A lost connection fails the query. Without a listener it also ends the process.
  let committed = false;
  try {
    await db.query("BEGIN");
    const payment = await db.query("INSERT INTO payments VALUES ($1, $2, $3) ON CONFLICT (id) DO NOTHING",
      [paymentId, orderId, cents]);
    if (payment.rowCount === 0) return "repeated";
    // A bigint arrives as a string.
    const { rows: [order] } = await db.query<{ version: string; due: number }>(
      `UPDATE orders SET due = due - $2, version = version + 1
       WHERE id = $1 AND due >= $2 RETURNING version, due`, [orderId, cents]);
    if (!order) return "refused";
    await db.query(
      `INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload, headers)
       VALUES ('order', $1, $2, 'PaymentReceived', $3, $4)`,
      [orderId, order.version, JSON.stringify({ payment: paymentId, due: order.due }),
        JSON.stringify({ traceparent })]);
    await db.query("COMMIT");
    committed = true;
    return "paid";
  } finally {
    // A connection that cannot roll back must not return to the pool.
    const broken = !committed && await db.query("ROLLBACK").then(() => false, () => true);
    db.off("error", ignore).release(broken);
  }
}
