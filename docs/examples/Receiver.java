import java.net.InetSocketAddress;
import java.sql.*;

class Receiver {
  static final String APPLY = """
    WITH new AS (INSERT INTO seen VALUES (?) ON CONFLICT DO NOTHING RETURNING id)
    INSERT INTO sold SELECT ?::jsonb->>'article', 1 FROM new ON CONFLICT (article) DO UPDATE SET count = sold.count + 1""";

  public static void main(String[] arguments) throws Exception {
    var db = DriverManager.getConnection(System.getenv("JDBC_URL"));
    var server = com.sun.net.httpserver.HttpServer.create(new InetSocketAddress("localhost", 8080), 1024); // calls that wait
    server.createContext("/events", call -> {
      var status = 204;
      try (var apply = db.prepareStatement(APPLY)) {
        apply.setString(1, call.getRequestHeaders().getFirst("Idempotency-Key"));
        apply.setString(2, new String(call.getRequestBody().readAllBytes(), "UTF-8"));
        if (!call.getRequestHeaders().containsKey("walpost-tombstone")) apply.execute();
      } catch (SQLException error) {
        status = 503; // It is sent again.
      }
      call.sendResponseHeaders(status, -1);
      call.close();
    });
    server.start();
  }
}
