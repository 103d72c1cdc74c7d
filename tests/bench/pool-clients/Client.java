// A client of `bench failover --pools`: HikariCP with the PostgreSQL JDBC driver.
// The arguments and the output are described in src/failover/pools/client.rs.

import com.zaxxer.hikari.HikariDataSource;
import java.sql.SQLException;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;

public class Client {
    static final int SIZE = 4, RATE = 20;

    public static void main(String[] arguments) throws InterruptedException {
        String host = arguments[1], port = arguments[2], name = arguments[5];
        String sql = arguments[3].equals("write") ? "insert into requests values (?, ?)" : "select ?::text, ?::int";
        var pool = new HikariDataSource();
        pool.setJdbcUrl("jdbc:postgresql://" + host + ":" + port + "/postgres?user=postgres&sslmode=disable");
        pool.setMaximumPoolSize(SIZE);
        if (arguments[4].equals("recommended")) {
            System.setProperty("com.zaxxer.hikari.aliveBypassWindowMs", "0");
            pool.setConnectionTimeout(60_000);
            pool.addDataSourceProperty("connectTimeout", "60");
        }
        var workers = Executors.newFixedThreadPool(SIZE);
        long next = System.nanoTime();
        for (int count = 0; ; count++) {
            next -= (long) (Math.log(1 - Math.random()) * 1e9 / RATE);
            TimeUnit.NANOSECONDS.sleep(next - System.nanoTime());
            int number = count;
            long due = next;
            workers.execute(() -> {
                String outcome = "ok";
                try (var connection = pool.getConnection(); var statement = connection.prepareStatement(sql)) {
                    statement.setString(1, name);
                    statement.setInt(2, number);
                    statement.execute();
                } catch (SQLException | RuntimeException error) {
                    outcome = "failed " + error.toString().replaceAll("\\s+", " ");
                }
                long milliseconds = Math.max(0, System.nanoTime() - due) / 1_000_000;
                System.out.println(arguments[3] + " " + number + " " + milliseconds + " " + outcome);
            });
        }
    }
}
