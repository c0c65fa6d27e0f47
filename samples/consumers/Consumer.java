import com.azure.core.amqp.AmqpRetryOptions;
import com.azure.messaging.servicebus.ServiceBusClientBuilder;
import com.azure.messaging.servicebus.ServiceBusReceiverClient;
import com.azure.messaging.servicebus.models.DeadLetterOptions;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Supplier;
import org.apache.kafka.clients.consumer.CommitFailedException;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.RebalanceInProgressException;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;
import org.postgresql.ds.PGPoolingDataSource;
import postrider.Inbox;
import postrider.Message;

/** Consumes events from the broker that $TRANSPORT names. README.md explains it. */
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

  final System.Logger log = System.getLogger("consumer");
  volatile boolean stopping;

  void stopAtShutdown(Thread loop) {
    Runtime.getRuntime().addShutdownHook(new Thread(() -> {
      stopping = true;
      try {
        loop.join(30_000);
      } catch (InterruptedException ignored) {
        // The JVM ends anyway.
      }
    }));
  }

  /** Returns null when the event is handled, or else the reason to set the message aside. */
  String handle(String place, Supplier<Message> decode, Runnable keepAlive)
      throws InterruptedException {
    var timer = Executors.newSingleThreadScheduledExecutor();
    timer.scheduleWithFixedDelay(() -> {
      try {
        keepAlive.run();
      } catch (RuntimeException error) {
        log.log(Level.WARNING, "cannot renew: " + error);
      }
    }, 1, 1, TimeUnit.SECONDS);
    try {
      return retry(place, decode);
    } finally {
      timer.shutdown();
    }
  }

  String retry(String place, Supplier<Message> decode) throws InterruptedException {
    var tries = new AtomicInteger();
    while (!stopping) {
      Message event = null;
      try {
        event = decode.get();
        inbox.handleOnce(event, (tx, one) -> {
          tries.incrementAndGet();
          ship.handle(tx, one);
        });
        return null;
      } catch (Exception error) {
        String name =
            event == null ? "the message" : "event " + event.id() + " of key " + event.key();
        String reason = name + " at " + place + ": " + error;
        if (event == null || tries.get() >= 10) {
          log.log(Level.ERROR, "gave up on " + reason);
          return reason;
        }
        log.log(Level.WARNING, "will retry " + reason);
      }
      for (int s = 0; s < Math.min(Math.pow(2, tries.get()), 30) && !stopping; s++) {
        Thread.sleep(1000);
      }
    }
    throw new InterruptedException();
  }

  void read(String transport) throws Exception {
    if (transport.equals("kafka")) {
      readKafka();
    } else {
      readServiceBus();
    }
  }

  void readKafka() throws Exception {
    stopAtShutdown(Thread.currentThread());
    try (var producer = new KafkaProducer<>(Map.of("bootstrap.servers", "localhost:9092"),
            new ByteArraySerializer(), new ByteArraySerializer());
        var consumer = new KafkaConsumer<>(Map.of("bootstrap.servers", "localhost:9092",
            "group.id", "shipping", "group.instance.id", "one", "auto.offset.reset", "earliest",
            "enable.auto.commit", false, "isolation.level", "read_committed",
            "max.poll.interval.ms", 1_800_000, "max.poll.records", 5),
            new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
      consumer.subscribe(List.of("orders"));
      while (!stopping) {
        for (var record : consumer.poll(Duration.ofSeconds(1))) {
          var headers = new HashMap<String, byte[]>();
          record.headers().forEach(header -> headers.put(header.key(), header.value()));
          String place = record.topic() + "[" + record.partition() + "]@" + record.offset();
          Supplier<Message> decode = () -> Message.fromKafka(record.key(), headers, record.value());
          if (handle(place, decode, () -> {}) != null) {
            producer.send(new ProducerRecord<>(
                "orders-dead", null, record.key(), record.value(), record.headers())).get();
          }
          try {
            consumer.commitSync(Map.of(
                new TopicPartition(record.topic(), record.partition()),
                new OffsetAndMetadata(record.offset() + 1)));
          } catch (CommitFailedException | RebalanceInProgressException error) {
            log.log(Level.WARNING, "cannot commit: " + error);
          }
        }
      }
    } catch (InterruptedException stopped) {
      // The next consumer begins at the unhandled record.
    }
  }

  void readServiceBus() {
    stopAtShutdown(Thread.currentThread());
    try (var client = new ServiceBusClientBuilder()
        .connectionString(System.getenv("SERVICEBUS_CONNECTION_STRING"))
        // This time-out bounds the wait for a session.
        .retryOptions(new AmqpRetryOptions().setTryTimeout(Duration.ofSeconds(10)))
        .sessionReceiver().queueName("orders").buildClient()) {
      while (!stopping) {
        ServiceBusReceiverClient session;
        try {
          session = client.acceptNextSession();
        } catch (IllegalStateException noSession) {
          continue;
        }
        try (session) {
          for (var m : session.receiveMessages(30, Duration.ofSeconds(1))) {
            Supplier<Message> decode = () -> Message.fromServiceBus(
                m.getMessageId(), m.getSessionId(), m.getSubject(), m.getContentType(),
                m.getApplicationProperties(), m.getBody().toBytes());
            String reason =
                handle("sequence " + m.getSequenceNumber(), decode, session::renewSessionLock);
            if (reason == null) {
              session.complete(m);
            } else {
              session.deadLetter(m, new DeadLetterOptions()
                  .setDeadLetterErrorDescription("%.1000s".formatted(reason)));
            }
          }
        }
      }
    } catch (InterruptedException stopped) {
      // Closing the session has released its unhandled messages.
    }
  }
}
