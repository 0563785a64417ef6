// The same as app.py, with JDBC and HikariCP: java App.java JDBC-URL
import com.zaxxer.hikari.HikariDataSource;
import java.sql.SQLException;

public class App {
    public static void main(String[] arguments) throws InterruptedException {
        var pool = new HikariDataSource();
        pool.setJdbcUrl(arguments[0]);
        for (long number = 1; ; number++) {
            String result = "ok";
            try (var connection = pool.getConnection();
                    var insert = connection.prepareStatement("insert into told values ('jdbc', ?)")) {
                connection.setAutoCommit(false);
                insert.setLong(1, number);
                insert.executeUpdate();
                connection.commit();
            } catch (SQLException error) {
                result = error.getSQLState() == null ? "closed" : error.getSQLState();
            }
            System.out.println(System.currentTimeMillis() + " " + number + " " + result);
            Thread.sleep(10);
        }
    }
}
