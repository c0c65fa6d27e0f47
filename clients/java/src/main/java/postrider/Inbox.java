package postrider;

import java.net.http.HttpClient;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.concurrent.ThreadLocalRandom;
import javax.sql.DataSource;

/**
 * Handles each event once: its id, the reader's cursor and the handler's changes are one commit.
 *
 * @param outbox names the schema
 * @param keep how long ids are remembered
 */
public record Inbox(Transactions transactions, String consumer, Outbox outbox, Duration keep) {
  /** It must make its changes in the transaction, and let the database's errors escape. */
  public interface Handler {
    /** Handles an event that is new. */
    void handle(Connection tx, Message event) throws SQLException;
  }

  /** Runs in a transaction. */
  public interface Work<T> {
    /** Returns the transaction's result. */
    T run(Connection tx) throws SQLException;
  }

  /** Adapts a manager of transactions. */
  public interface Transactions {
    /** Begins a new transaction, and commits it unless the work throws. */
    <T> T run(Work<T> work) throws SQLException;
  }

  /** Uses plain JDBC, and keeps ids for 14 days. With Spring, see {@link SpringOutbox#inbox}. */
  public Inbox(DataSource dataSource, String consumer) {
    this(new Transactions() {
      @Override
      public <T> T run(Work<T> work) throws SQLException {
        try (Connection tx = dataSource.getConnection()) {
          tx.setAutoCommit(false);
          try {
            T result = work.run(tx);
            tx.commit();
            return result;
          } catch (Throwable error) {
            try {
              tx.rollback();
            } catch (SQLException ended) {
              error.addSuppressed(ended);
            }
            throw error;
          }
        }
      }
    }, consumer, new Outbox(), Duration.ofDays(14));
  }

  /** Returns a copy for the schema of this outbox. */
  public Inbox withOutbox(Outbox outbox) {
    return new Inbox(transactions, consumer, outbox, keep);
  }

  /** Returns a copy that remembers ids for this long. */
  public Inbox withKeep(Duration keep) {
    return new Inbox(transactions, consumer, outbox, keep);
  }

  /** Runs the handler in a transaction, and commits. Returns false for a repeated event. */
  public boolean handleOnce(Message event, Handler handler) throws SQLException {
    boolean isNew = transactions.run(tx -> handle(tx, event, handler));
    pruneSometimes();
    return isNew;
  }

  /** Handles each event of the HTTP feed once, until an interrupt or a failure of the handler. */
  public void readFeed(Feed feed, Handler handler) throws SQLException, InterruptedException {
    var http = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    while (true) {
      String cursor = transactions.run(tx -> outbox.readCursor(tx, consumer));
      var steps = feed.fetch(http, cursor);
      // A proxy may answer at once instead of waiting for an event.
      Thread.sleep(steps.isEmpty() ? 100 : 0);
      for (Feed.Step step : steps) {
        if (Thread.currentThread().isInterrupted() || !follow(cursor, step, handler)) {
          break;
        }
        cursor = step.cursor();
        pruneSometimes();
      }
    }
  }

  /** Returns false if another reader of this consumer has moved the cursor. */
  private boolean follow(String cursor, Feed.Step step, Handler handler) throws SQLException {
    return transactions.run(tx -> {
      boolean isSaved = outbox.saveCursor(tx, consumer, step.cursor(), cursor);
      if (isSaved && step.event() != null) {
        handle(tx, step.event(), handler);
      }
      return isSaved;
    });
  }

  private boolean handle(Connection tx, Message event, Handler handler) throws SQLException {
    if (!outbox.firstTime(tx, consumer, event.id())) {
      return false;
    }
    handler.handle(tx, event);
    // A handler that swallowed a database's error may have lost the transaction.
    if (outbox.firstTime(tx, consumer, event.id())) {
      throw new PostriderException("inbox.transaction",
          "the handler's transaction was rolled back; let the database's errors escape");
    }
    return true;
  }

  // Chance needs no state, so short processes prune too. The event is already handled, so a
  // failure here must not reach the caller.
  private void pruneSometimes() {
    try {
      if (ThreadLocalRandom.current().nextInt(100) == 0) {
        transactions.run(tx -> outbox.pruneInbox(tx, consumer, keep));
      }
    } catch (SQLException | RuntimeException error) {
      Feed.LOG.log(System.Logger.Level.WARNING, "cannot prune the inbox", error);
    }
  }
}
