import java.sql.*;
import javax.sql.DataSource;

class Payments {
  interface Rollback extends AutoCloseable { void close() throws SQLException; }

  static String pay(DataSource pool, String paymentId, String orderId, int cents, String traceparent)
      throws SQLException {
    try (Connection db = pool.getConnection(); Rollback unlessCommitted = db::rollback) {
      db.setAutoCommit(false);
      try (var payment = prepare(db, "INSERT INTO payments VALUES (?, ?, ?) ON CONFLICT (id) DO NOTHING",
          paymentId, orderId, cents)) {
        if (payment.executeUpdate() == 0) return "repeated";
      }
      try (var update = prepare(db, """
          UPDATE orders SET due = due - ?, version = version + 1
          WHERE id = ? AND due >= ? RETURNING version, due""", cents, orderId, cents)) {
        ResultSet order = update.executeQuery();
        if (!order.next()) return "refused";
        try (var event = prepare(db, """
            INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload, headers)
            VALUES ('order', ?, ?, 'PaymentReceived', jsonb_build_object('payment', ?, 'due', ?),
              jsonb_strip_nulls(jsonb_build_object('traceparent', ?::text)))""",
            orderId, order.getLong("version"), paymentId, order.getInt("due"), traceparent)) {
          event.executeUpdate();
        }
      }
      db.commit();
      return "paid";
    }
  }

  static PreparedStatement prepare(Connection db, String sql, Object... values) throws SQLException {
    PreparedStatement statement = db.prepareStatement(sql);
    for (int i = 0; i < values.length; i++) statement.setObject(i + 1, values[i]);
    return statement;
  }
}
