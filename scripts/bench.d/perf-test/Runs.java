import com.rabbitmq.perf.PerfTest;
import java.io.BufferedReader;
import java.io.InputStreamReader;

/** Runs PerfTest once for each line of arguments on standard input, so that all runs share one warm JVM. */
class Runs {
    public static void main(String[] ignored) throws Exception {
        var lines = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = lines.readLine()) != null; ) {
            PerfTest.main(line.split(" "), new PerfTest.PerfTestOptions().setSystemExiter(status -> {}));
            System.out.println("end of run");
        }
        System.exit(0);
    }
}
