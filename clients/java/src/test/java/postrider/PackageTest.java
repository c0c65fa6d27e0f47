package postrider;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.Assert.assertEquals;
import static org.junit.Assert.assertThrows;

import com.standardwebhooks.Webhook;
import java.io.IOException;
import java.net.URI;
import java.sql.SQLException;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.function.BiConsumer;
import javax.sql.DataSource;
import org.junit.Test;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Configuration;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.datasource.SingleConnectionDataSource;
import org.springframework.jdbc.datasource.TransactionAwareDataSourceProxy;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** What is special to Java. The kit has the behaviour that all packages share. */
public class PackageTest {
  private static final UUID ID = new UUID(1, 2);
  private static final Event EVENT = Event.json(ID, "orders", "Placed", "{}").withId(ID);

  @Test
  public void springNeedsItsOwnTransactionEvenWithoutAutoCommit() {
    try (var source = new SingleConnectionDataSource("jdbc:sqlite::memory:", true)) {
      source.setAutoCommit(false);
      var outbox = new SpringOutbox(source);
      var error = assertThrows(PostriderException.class, () -> outbox.append(EVENT));
      assertEquals("append.transaction", error.code());
    }
  }

  static DataSource openWithoutAutoCommit() {
    var url = URI.create(System.getenv("DATABASE_URL"));
    return new Steps.ManualSource(new DriverManagerDataSource(
        "jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath(),
        "postgres", ""));
  }

  @Test
  public void springRefusesTransactionsOfOtherResources() {
    var source = openWithoutAutoCommit();
    var other = new DataSourceTransactionManager(openWithoutAutoCommit());
    new TransactionTemplate(other).executeWithoutResult(status -> {
      new JdbcTemplate(source).execute("SELECT 1");
      assertThrows(PostriderException.class, () -> new SpringOutbox(source).append(EVENT));
    });
    var event = new Message(ID, "k", "t", "T", null, "", Map.of(), new byte[0]);
    assertThrows(PostriderException.class,
        () -> new SpringOutbox(source).inbox("c", other).handleOnce(event, (tx, one) -> {}));
  }

  @Test
  public void handlersKeepTheirCastsAndCallbacks() throws SQLException {
    var source = openWithoutAutoCommit();
    var event = new Message(ID, "k", "t", "T", null, "", Map.of(), new byte[0]);
    assertEquals(true, new Inbox(source, "casts").handleOnce(event,
        (tx, one) -> ((org.postgresql.jdbc.PgConnection) tx).getBackendPID()));
    var inbox = new SpringOutbox(source).inbox("calls", new DataSourceTransactionManager(source));
    assertEquals(true, inbox.handleOnce(event, (tx, one) ->
        TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
          @Override
          public void beforeCommit(boolean isReadOnly) {
            var target = ((org.springframework.jdbc.datasource.ConnectionProxy) tx);
            assertEquals(true, target.getTargetConnection() instanceof org.postgresql.PGConnection);
          }
        })));
  }

  @Test
  public void springsInboxCommitsAndRollsBackWithItsCaller() throws Exception {
    var source = openWithoutAutoCommit();
    var manager = new DataSourceTransactionManager(source);
    var inbox = new SpringOutbox(source).inbox("joined", manager);
    var event = new Message(ID, "k", "t", "T", null, "", Map.of(), new byte[0]);
    var caller = manager.getTransaction(null);
    assertEquals(true, inbox.handleOnce(event, (tx, one) -> {}));
    manager.rollback(caller);
    caller = manager.getTransaction(null);
    assertEquals(true, inbox.handleOnce(event, (tx, one) -> {}));
    manager.commit(caller);
    assertEquals(false, inbox.handleOnce(event, (tx, one) -> {}));
  }

  @Test
  public void checkedExceptionsOfHandlersReachTheHookAndTheCallerUnchanged() {
    var source = openWithoutAutoCommit();
    var event = new Message(ID, "k", "t", "T", null, "", Map.of(), new byte[0]);
    var manager = new DataSourceTransactionManager(source);
    var managed = new SpringOutbox(source).inbox("a", manager);
    for (var plain : List.of(new Inbox(source, "a"), managed)) {
      List<Exception> seen = new ArrayList<>();
      var inbox = plain.withOnFailure(failure -> {
        seen.add(failure.error());
        return Inbox.Decision.STOP;
      });
      try {
        inbox.handleOnce(event, (tx, one) -> {
          throw new IOException();
        });
      } catch (IOException | SQLException error) {
        seen.add(error);
      }
      assertEquals(List.of(IOException.class, IOException.class),
          seen.stream().map(Object::getClass).toList());
    }
  }

  @Test
  public void anErrorDoesNotQuoteThePayload() {
    byte[] payload = "{\"id\": \"secret\"}".getBytes(UTF_8);
    var event = new Message(ID, "1", "orders", "Placed", null, "", Map.of(), payload);
    var placed = new EventType<>("orders", "Placed", Order.class);
    var error = assertThrows(PostriderException.class, () -> placed.read(event));
    assertEquals(false, (error + " " + error.getCause()).contains("secret"));
  }

  @Test
  public void aroundTheCommitSpringFailsExactlyWhatIsNotSaved() {
    var source = openWithoutAutoCommit();
    var outbox = new SpringOutbox(new TransactionAwareDataSourceProxy(source));
    var joining = new TransactionTemplate(new DataSourceTransactionManager(source));
    var separate = new TransactionTemplate(joining.getTransactionManager());
    separate.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
    List<String> accepted = new ArrayList<>();
    BiConsumer<TransactionTemplate, String> append = (template, key) -> {
      try {
        template.execute(status -> outbox.append(Event.json(key, "edges", "T", "{}")));
        accepted.add(key);
      } catch (PostriderException refusal) {
        assertEquals("append.transaction", refusal.code());
      }
    };
    joining.executeWithoutResult(status ->
        TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
          @Override
          public void beforeCommit(boolean isReadOnly) {
            append.accept(joining, "1 before");
          }

          @Override
          public void afterCommit() {
            append.accept(joining, "joined");
            append.accept(separate, "2 separate");
          }

          @Override
          public void afterCompletion(int outcome) {
            append.accept(joining, "joined later");
            append.accept(separate, "3 separate later");
          }
        }));
    // No earlier refusal has marked this one for a rollback.
    joining.executeWithoutResult(status ->
        TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
          @Override
          public void afterCompletion(int outcome) {
            append.accept(joining, "joined first");
          }
        }));
    assertEquals(List.of("1 before", "2 separate", "3 separate later"), accepted);
    assertEquals(accepted, new JdbcTemplate(source).queryForList(
        "SELECT key FROM postrider.outbox WHERE topic = 'edges' ORDER BY key", String.class));
  }

  @Test
  public void bootMakesTheBeanOnlyForOneDataSource() {
    for (int sources = 0; sources < 3; sources++) {
      try (var context = new AnnotationConfigApplicationContext()) {
        for (int at = 0; at < sources; at++) {
          context.registerBean("source" + at, DataSource.class,
              () -> new DriverManagerDataSource());
        }
        context.register(Application.class);
        context.refresh();
        assertEquals(sources == 1 ? 1 : 0, context.getBeansOfType(SpringOutbox.class).size());
      }
    }
  }

  @Configuration
  @EnableAutoConfiguration
  static class Application {}

  record Order(int id) {}

  @Test
  public void anObjectBecomesJsonAndItsToStringIsRefused() {
    var placed = new EventType<>("orders", "Placed", Order.class);
    Event event = placed.create(1, new Order(1));
    assertEquals("{\"id\":1}", event.text());
    byte[] newer = "{\"id\":1,\"added\":2}".getBytes(UTF_8);
    assertEquals(new Order(1),
        placed.read(new Message(ID, "1", "orders", "Placed", null, "", Map.of(), newer)));
    String loneSurrogate = "\"" + Character.MIN_HIGH_SURROGATE + "\"";
    for (String text : List.of(new Order(1).toString(), "{id=1}", loneSurrogate)) {
      assertThrows(PostriderException.class,
          () -> EventJson.encode(List.of(Event.json(1, "t", "T", text)), null));
    }
    var empty = new EventType<>("t", "T", Object.class);
    assertThrows(PostriderException.class, () -> empty.create(1, new Object()));
  }

  @Test
  public void headersMayLookLikeTheJsonAroundThem() {
    String row = "{\"id\": \"" + ID + "\", \"key\": \"" + ID + "\", \"topic\": \"orders\","
        + " \"type\": \"Placed\", \"content_type\": \"application\\/json\", \"headers\": %s,"
        + " \"hex\": \"7B7d\"}";
    String headers = "{\"key\": \"\\\"},{\\\\\", \"hex\": \"\\t\\u00e9\", \"empty\": \"\"}";
    Event first = EVENT.withHeader("key", "\"},{\\").withHeader("hex", "\té");
    assertEquals(List.of(first.withHeader("empty", ""), EVENT),
        EventJson.decode("[" + row.formatted(headers) + ",\n" + row.formatted("null") + "]"));
  }

  @Test
  public void signaturesOfTheStandardLibraryAreAccepted() throws Exception {
    String key = "whsec_" + "A".repeat(32);
    long now = Instant.now().getEpochSecond();
    var headers = Map.of(
        "Webhook-Id", List.of(ID.toString()),
        "Webhook-Timestamp", List.of(Long.toString(now)),
        "Webhook-Signature", List.of(new Webhook(key).sign(ID.toString(), now, EVENT.text())));
    assertEquals(ID, new WebhookVerifier(key).verify(headers, EVENT.payload()).id());
  }
}
