import com.azure.messaging.servicebus.ServiceBusClientBuilder;
import com.azure.messaging.servicebus.ServiceBusReceiverClient;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.postgresql.ds.PGPoolingDataSource;
import postrider.Feed;
import postrider.Inbox;
import postrider.Message;

/** The application around the pages' consumers. Each block goes below its name. */
final class Consumer {
  @SuppressWarnings("deprecation") // The driver's own pool saves a dependency.
  public static void main(String[] args) throws Exception {
    var env = System.getenv();
    var pool = new PGPoolingDataSource();
    pool.setUrl("jdbc:postgresql://%s:%s/%s?user=%s".formatted(
        env.get("PGHOST"), env.get("PGPORT"), env.get("PGDATABASE"), env.get("PGUSER")));
    var inbox = new Inbox(pool, "shipping");
    Inbox.Handler ship = (tx, event) -> {
      try (var insert = tx.prepareStatement("INSERT INTO shipments (details) VALUES (?)")) {
        insert.setString(1, event.text());
        insert.execute();
      }
    };
    if (env.get("TRANSPORT").equals("feed")) {
      // block: feed
    } else if (env.get("TRANSPORT").equals("kafka")) {
      // block: kafka
    } else {
      // block: servicebus
    }
  }
}
