import java.sql.SQLException;
import java.util.HashMap;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.postgresql.ds.PGPoolingDataSource;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.kafka.annotation.EnableKafka;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.config.ConcurrentKafkaListenerContainerFactory;
import org.springframework.kafka.core.DefaultKafkaConsumerFactory;
import org.springframework.kafka.listener.DefaultErrorHandler;
import org.springframework.util.backoff.FixedBackOff;
import postrider.Feed;
import postrider.Inbox;
import postrider.Message;

/** The application around the pages' consumers. Each block goes below its name. */
final class Consumer {
  final Inbox inbox;
  final Inbox.Handler ship = (tx, event) -> {
    try (var insert = tx.prepareStatement("INSERT INTO shipments (details) VALUES (?)")) {
      insert.setString(1, event.text());
      insert.execute();
    }
  };

  Consumer(Inbox inbox) {
    this.inbox = inbox;
  }

  @SuppressWarnings("deprecation") // The driver's own pool saves a dependency.
  public static void main(String[] args) throws Exception {
    var env = System.getenv();
    var pool = new PGPoolingDataSource();
    pool.setUrl("jdbc:postgresql://%s:%s/%s?user=%s".formatted(
        env.get("PGHOST"), env.get("PGPORT"), env.get("PGDATABASE"), env.get("PGUSER")));
    new Consumer(new Inbox(pool, "shipping")).read(env.get("TRANSPORT"));
    // After a signal, the JVM's exit status does not show whether the loop has ended.
    System.out.println("the loop has ended");
  }

  void read(String transport) throws Exception {
    if (transport.equals("feed")) {
      // block: feed
    } else {
      var context = new AnnotationConfigApplicationContext();
      context.registerBean(Listener.class, () -> new Listener());
      context.refresh();
    }
  }

  @EnableKafka
  class Listener {
    // block: spring

    /** Like Spring Boot, it gives the listener the application's error handler. */
    @Bean
    ConcurrentKafkaListenerContainerFactory<byte[], byte[]> kafkaListenerContainerFactory(
        DefaultErrorHandler handler) {
      var factory = new ConcurrentKafkaListenerContainerFactory<byte[], byte[]>();
      factory.setConsumerFactory(new DefaultKafkaConsumerFactory<>(
          Map.of("bootstrap.servers", System.getenv("BROKERS")),
          new ByteArrayDeserializer(), new ByteArrayDeserializer()));
      factory.setCommonErrorHandler(handler);
      return factory;
    }
  }
}
