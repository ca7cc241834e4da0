import java.nio.charset.StandardCharsets;
import java.sql.SQLException;
import java.util.Scanner;
import org.postgresql.ds.PGSimpleDataSource;

/** Calls the manual's example for each line of standard input; examples.py describes the lines. */
class Writer {
  public static void main(String[] arguments) {
    var server = new PGSimpleDataSource();
    server.setServerNames(new String[] {System.getenv("PGHOST")});
    server.setPortNumbers(new int[] {Integer.parseInt(System.getenv("PGPORT"))});
    server.setDatabaseName(System.getenv("PGDATABASE"));
    server.setUser(System.getenv("PGUSER"));
    server.setPassword(System.getenv("PGPASSWORD"));
    var input = new Scanner(System.in, StandardCharsets.UTF_8);
    while (input.hasNextLine()) {
      String[] call = input.nextLine().split("\t", -1);
      try {
        System.out.println(Payments.pay(server, call[0], call[1], Integer.parseInt(call[2]), call[3].isEmpty() ? null : call[3]));
      } catch (SQLException error) {
        System.out.println("error " + error.getSQLState());
      }
    }
  }
}
