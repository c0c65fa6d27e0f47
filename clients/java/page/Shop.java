import static org.junit.Assert.assertEquals;

import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.Map;
import javax.sql.DataSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.transaction.support.TransactionTemplate;
import postrider.Event;
import postrider.EventType;
import postrider.Inbox;
import postrider.Message;
import postrider.Outbox;
import postrider.PostriderException;
import postrider.SpringOutbox;
import postrider.WebhookVerifier;

/** The application around the blocks of docs/languages/java.md. Each goes below its name. */
final class Shop {
  final Map<String, String> env = System.getenv();
  final DataSource dataSource = new DriverManagerDataSource(
      "jdbc:postgresql://" + env.get("PGHOST") + ":" + env.get("PGPORT") + "/"
          + env.get("PGDATABASE"), env.get("PGUSER"), env.get("PGPASSWORD"));
  final JdbcTemplate jdbc = new JdbcTemplate(dataSource);
  final DataSourceTransactionManager transactionManager =
      new DataSourceTransactionManager(dataSource);
  final TransactionTemplate transactions = new TransactionTemplate(transactionManager);

  public static void main(String[] args) throws Exception {
    var shop = new Shop();
    if (args[0].equals("append")) {
      shop.test();
      shop.append();
      shop.appendWithSpring();
      return;
    }
    int port = Integer.parseInt(shop.env.get("PORT"));
    var server = HttpServer.create(new InetSocketAddress("127.0.0.1", port), 0);
    server.createContext("/events", exchange -> {
      try (exchange) {
        byte[] body = exchange.getRequestBody().readAllBytes();
        int status = 500;
        try {
          status = shop.receive(exchange.getRequestHeaders(), body);
        } catch (SQLException | RuntimeException error) {
          error.printStackTrace();
        }
        exchange.sendResponseHeaders(status, -1);
      }
    });
    server.start();
  }

  void append() throws SQLException {
    // block: append
  }

  void appendWithSpring() {
    // block: spring
  }

  void test() throws SQLException {
    // block: test
  }

  // block: receive
}
