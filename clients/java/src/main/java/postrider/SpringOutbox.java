package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import javax.sql.DataSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionTemplate;

/**
 * An outbox that joins Spring's current transaction. It needs spring-jdbc. All its exceptions are
 * unchecked, because {@code @Transactional} would commit after an {@code SQLException}.
 */
public final class SpringOutbox {
  private final JdbcTemplate jdbc;
  private final Outbox outbox;

  /** Uses the default outbox. Pass the data source that your transactions use. */
  public SpringOutbox(DataSource dataSource) {
    this(dataSource, new Outbox());
  }

  /** Uses the given outbox. */
  public SpringOutbox(DataSource dataSource, Outbox outbox) {
    this.jdbc = new JdbcTemplate(dataSource);
    this.outbox = outbox;
  }

  /** See {@link Outbox#append}. */
  public UUID append(Event event) {
    return appendAll(List.of(event)).get(0);
  }

  /** See {@link Outbox#appendAll}. */
  public List<UUID> appendAll(List<Event> events) {
    return SpringGuard.run(jdbc, "append.transaction", tx -> outbox.appendAll(tx, events));
  }

  /** See {@link Outbox#cancel}. */
  public boolean cancel(UUID id) {
    return SpringGuard.run(jdbc, "append.transaction", tx -> outbox.cancel(tx, id));
  }

  /** See {@link Outbox#firstTime}. */
  public boolean firstTime(String consumer, UUID id) {
    return SpringGuard.run(jdbc, "inbox.transaction", tx -> outbox.firstTime(tx, consumer, id));
  }

  /** See {@link Outbox#pruneInbox}. */
  public int pruneInbox(String consumer, Duration olderThan) {
    return jdbc.execute((Connection tx) -> outbox.pruneInbox(tx, consumer, olderThan));
  }

  /** See {@link Outbox#appended}. */
  public List<Event> appended() {
    return jdbc.execute(outbox::appended);
  }

  /** See {@link Outbox#committed}. */
  public List<Event> committed() {
    return jdbc.execute(outbox::committed);
  }

  /** See {@link Outbox#reset}. */
  public void reset() {
    jdbc.execute((Connection tx) -> {
      outbox.reset(tx);
      return null;
    });
  }

  /**
   * Returns a consumer's inbox. Each handler runs in a new transaction of this manager. But inside
   * {@code @Transactional}, {@code handleOnce} joins that transaction, because a second connection
   * could exhaust the pool. It flushes and checks the constraints before it returns, but the commit
   * can still fail. So acknowledge the event only after that transaction has committed.
   */
  public Inbox inbox(String consumer, PlatformTransactionManager manager) {
    return new Inbox(new Managed(jdbc, manager), consumer, outbox, Duration.ofDays(14));
  }

  private record Managed(JdbcTemplate jdbc, PlatformTransactionManager manager)
      implements Inbox.Joinable {
    @Override
    public <T> T run(Inbox.Work<T> work) throws SQLException {
      var template = new TransactionTemplate(manager);
      template.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
      return Turns.take(jdbc.getDataSource(),
          () -> template.execute(status -> SpringGuard.run(jdbc, "inbox.transaction", work)));
    }

    @Override
    public Inbox.Transactions findCallers(Message event) {
      return SpringGuard.canJoin(jdbc) ? new JoinedTransaction(jdbc, manager, event) : null;
    }
  }
}
