package postrider;

import java.net.URI;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.Executors;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import javax.sql.DataSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;
import postrider.Request.Given;
import postrider.Request.Step;

/** Runs a request's steps in a transaction of JDBC or of Spring. */
record Steps(DataSource source, Outbox outbox) {
  private interface Action<E extends Exception> {
    Object run(Step step, Outbox chosen) throws E;
  }

  /** Stands for a pool without auto-commit, on which nothing commits unless Spring does. */
  static final class ManualSource extends DelegatingDataSource {
    ManualSource(DataSource target) {
      super(target);
    }

    @Override
    public Connection getConnection() throws SQLException {
      Connection connection = super.getConnection();
      connection.setAutoCommit(false);
      return connection;
    }
  }

  private static final class Stop extends RuntimeException {
    private static final long serialVersionUID = 1;
  }

  List<Object> run(Request request) throws SQLException, InterruptedException {
    boolean isSpring = request.driver().equals("spring");
    if (request.once() != null) {
      return request.once().deliveries() != null && request.db().kind().equals("postgres")
          ? useInboxOnPool(request, isSpring) : useInbox(request, isSpring);
    }
    return isSpring
        ? new Steps(request.after() == null ? source : new ManualSource(source), outbox)
            .runWithSpring(request.steps(), request.end(), request.after())
        : runWithJdbc(request.steps(), request.end());
  }

  @SuppressWarnings("deprecation") // The driver's own pool saves a dependency.
  private List<Object> useInboxOnPool(Request request, boolean isSpring)
      throws SQLException, InterruptedException {
    var pool = new org.postgresql.ds.PGPoolingDataSource();
    pool.setDataSourceName(UUID.randomUUID().toString());
    pool.setUrl(((DriverManagerDataSource) source).getUrl());
    pool.setUser(request.db().user());
    pool.setMaxConnections(10);
    pool.initialize();
    try {
      return new Steps(pool, outbox).useInbox(request, isSpring);
    } finally {
      pool.close();
    }
  }

  private List<Object> useInbox(Request request, boolean isSpring)
      throws SQLException, InterruptedException {
    var once = request.once();
    var manager = new DataSourceTransactionManager(source);
    Inbox inbox = isSpring ? new SpringOutbox(source, outbox).inbox(once.consumer(), manager)
        : new Inbox(source, once.consumer()).withOutbox(outbox);
    List<Object> seen = new ArrayList<>();
    if (once.hook() != null) {
      inbox = inbox.withOnFailure(failure -> {
        String code = failure.error() instanceof PostriderException ours ? ours.code() : "other";
        seen.add(failure + " " + code);
        String decision = once.hook().get(failure.attempt() - 1);
        return Inbox.Decision.valueOf(decision.toUpperCase(Locale.ROOT));
      });
    }
    if (once.deliveries() != null) {
      try (var one = once.single() && !isSpring ? source.getConnection() : null) {
        return deliverAll(once, one == null ? inbox : new Inbox(one, once.consumer()), isSpring);
      }
    }
    Inbox.Handler handler = (tx, event) -> {
      handle(tx, request.steps(), isSpring);
      if (request.end().equals("rollback") || event.type().equals("Stop")) {
        throw new Stop();
      }
      seen.add(event.id());
    };
    if (once.feed() == null) {
      var event = new Message(once.id(), "k", "t", "T", null, "", Map.of(), new byte[0]);
      return List.of(inbox.handleOnce(event, handler));
    }
    var feed = new Feed(URI.create(once.feed().url()), once.feed().token(), once.feed().restart());
    try {
      inbox.readFeed(feed, handler);
    } catch (Stop stop) {
      return seen;
    }
    throw new IllegalStateException("the reader ended by itself");
  }

  private void handle(Connection tx, List<Step> steps, boolean isSpring) throws SQLException {
    runEach(steps, (step, one) -> isSpring && !step.own() && step.on() == null
        ? runSpringStep(step, one) : runJdbcStep(tx, step, one));
  }

  private List<Object> deliverAll(Request.Once once, Inbox inbox, boolean isSpring)
      throws InterruptedException {
    var results = new Object[once.deliveries().size()];
    var workers = Executors.newFixedThreadPool(once.workers());
    for (int next = 0; next < results.length; next++) {
      int at = next;
      Step delivery = once.deliveries().get(at);
      workers.execute(() -> results[at] = deliver(inbox, delivery, isSpring));
    }
    workers.shutdown();
    workers.awaitTermination(1, TimeUnit.HOURS);
    return List.of(results);
  }

  private Object deliver(Inbox inbox, Step delivery, boolean isSpring) {
    var id = UUID.fromString(delivery.id());
    var event = new Message(id, "k", "t", "T", null, "", Map.of(), new byte[0]);
    List<Connection> lent = new ArrayList<>();
    var parallel = new FutureTask<Object>(() -> {
      handle(lent.get(0), delivery.unawaited(), false);
      return null;
    });
    var thread = new Thread(parallel);
    try {
      return inbox.handleOnce(event, (tx, one) -> {
        lent.add(tx);
        if (delivery.unawaited() != null) {
          thread.start();
        }
        handle(tx, delivery.steps(), isSpring);
        if (delivery.joins()) {
          parallel.get();
        }
        if (delivery.panic()) {
          throw new StackOverflowError();
        } else if (delivery.end().equals("rollback")) {
          throw new Stop();
        }
      });
    } catch (Exception | StackOverflowError error) {
      return (error instanceof Stop ? "own" : error) + " " + Arrays.toString(error.getSuppressed());
    } finally {
      try {
        thread.join();
        if (delivery.after() != null && !lent.isEmpty()) {
          handle(lent.get(0), delivery.after(), false);
        }
      } catch (SQLException | InterruptedException refused) {
        // The kit judges by the effects.
      }
    }
  }

  private List<Object> runWithJdbc(List<Step> steps, String end) throws SQLException {
    try (var tx = source.getConnection()) {
      tx.setAutoCommit(end.equals("none"));
      var results = runEach(steps, (step, chosen) -> runJdbcStep(tx, step, chosen));
      if (end.equals("commit")) {
        tx.commit();
      } else if (end.equals("rollback")) {
        tx.rollback();
      }
      return results;
    }
  }

  private List<Object> runWithSpring(List<Step> steps, String end, List<Step> after) {
    var template = new TransactionTemplate(new DataSourceTransactionManager(source));
    template.setPropagationBehavior(end.equals("none")
        ? TransactionDefinition.PROPAGATION_NEVER : TransactionDefinition.PROPAGATION_NESTED);
    // Spring only logs what afterCompletion throws.
    List<RuntimeException> refusals = new ArrayList<>();
    List<Object> results = template.execute(status -> {
      if (after != null) {
        TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
          @Override
          public void afterCommit() {
            afterCompletion(STATUS_COMMITTED);
          }

          @Override
          public void afterCompletion(int outcome) {
            try {
              runEach(after, Steps.this::runSpringStep);
            } catch (PostriderException refusal) {
              refusals.add(refusal);
            }
          }
        });
      }
      if (end.equals("rollback")) {
        status.setRollbackOnly();
      }
      return runEach(steps, this::runSpringStep);
    });
    if (refusals.size() == (end.equals("commit") ? 2 : 1)) {
      throw refusals.get(0);
    }
    return results;
  }

  private <E extends Exception> List<Object> runEach(List<Step> steps, Action<E> action) throws E {
    List<Object> results = new ArrayList<>();
    for (Step step : steps) {
      try {
        results.add(action.run(step, step.ignore() ? outbox.ignoringDuplicates() : outbox));
      } catch (Exception error) {
        if (!step.isCaught()) {
          throw error;
        }
        results.add(error instanceof PostriderException ours ? ours.code() : null);
      }
    }
    return results;
  }

  private Object runJdbcStep(Connection tx, Step step, Outbox chosen) throws SQLException {
    if (step.on() != null && !tx.getAutoCommit()) {
      try (var second = source.getConnection()) {
        return runJdbcStep(second, step, chosen);
      }
    }
    switch (step.own() ? step.text() : step.action()) {
      case "COMMIT":
        tx.commit();
        return null;
      case "ROLLBACK":
        tx.rollback();
        return null;
      case "append":
        return chosen.append(tx, step.event().toEvent());
      case "appendAll":
        return chosen.appendAll(tx, step.events().stream().map(Given::toEvent).toList());
      case "cancel":
        return chosen.cancel(tx, Request.parseId(step.id(), "append.invalid"));
      case "firstTime":
        return chosen.firstTime(tx, step.consumer(), Request.parseId(step.id(), "inbox.invalid"));
      case "pruneInbox":
        return chosen.pruneInbox(tx, step.consumer(), Duration.ofSeconds(step.seconds()));
      case "appended":
        return chosen.appended(tx);
      case "committed":
        return chosen.committed(tx);
      case "reset":
        chosen.reset(tx);
        return null;
      case "sql":
        try (var statement = tx.createStatement()) {
          statement.execute(step.text());
        }
        return null;
      case "savepoint":
        var savepoint = tx.setSavepoint();
        var results = runEach(step.steps(), (inner, one) -> runJdbcStep(tx, inner, one));
        if (step.end().equals("rollback")) {
          tx.rollback(savepoint);
        }
        return results;
      default:
        throw new IllegalArgumentException(step.action());
    }
  }

  /** On the same SQLite file, a second connection would wait for the first before any append. */
  private DataSource openSecondSource() {
    boolean isSqlite = source instanceof DriverManagerDataSource plain
        && plain.getUrl().startsWith("jdbc:sqlite:");
    return new ManualSource(
        isSqlite ? new DriverManagerDataSource("jdbc:sqlite::memory:") : source);
  }

  private Object runSpringStep(Step step, Outbox one) {
    var chosen = new SpringOutbox(step.on() == null ? source : openSecondSource(), one);
    switch (step.action()) {
      case "append":
        return chosen.append(step.event().toEvent());
      case "appendAll":
        return chosen.appendAll(step.events().stream().map(Given::toEvent).toList());
      case "cancel":
        return chosen.cancel(Request.parseId(step.id(), "append.invalid"));
      case "firstTime":
        return chosen.firstTime(step.consumer(), Request.parseId(step.id(), "inbox.invalid"));
      case "pruneInbox":
        return chosen.pruneInbox(step.consumer(), Duration.ofSeconds(step.seconds()));
      case "appended":
        return chosen.appended();
      case "committed":
        return chosen.committed();
      case "reset":
        chosen.reset();
        return null;
      case "sql":
        new JdbcTemplate(source).execute(step.text());
        return null;
      case "savepoint":
        return runWithSpring(step.steps(), step.end(), null);
      default:
        throw new IllegalArgumentException(step.action());
    }
  }
}
