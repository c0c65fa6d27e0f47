package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import javax.sql.DataSource;

/**
 * Handles each event once: its id, the reader's cursor and the handler's changes are one commit.
 *
 * @param outbox names the schema
 * @param keep how long ids are remembered
 * @param onFailure is asked after a handler has failed; if it is null, the inbox stops
 */
public record Inbox(Transactions transactions, String consumer, Outbox outbox, Duration keep,
    FailureHook onFailure) {
  /** A retry follows a pause that grows. A skipped event stays unhandled. A stop throws. */
  public enum Decision { RETRY, SKIP, STOP }

  /**
   * What the hook decides about. {@code attempt} starts at 1 in each call. A handler's
   * {@link Error} is the cause of {@code error}.
   */
  public record Failure(Message event, String place, Exception error, int attempt) {
    @Override
    public String toString() {
      return "event %s (key %s, %s)".formatted(event.id(), event.key(), place);
    }
  }

  /** Runs outside the handler's transaction. */
  public interface FailureHook {
    /** Returns what the inbox does next. */
    Decision decide(Failure failure);
  }

  /** It must make its changes in the transaction, and let the database's errors escape. */
  public interface Handler {
    /** Handles an event that is new. */
    void handle(Connection tx, Message event) throws SQLException;
  }

  /** A handler that may also throw {@code E}, which then reaches the inbox's caller unchanged. */
  public interface ThrowingHandler<E extends Exception> extends Handler {
    /** Handles an event that is new. */
    void handleOrThrow(Connection tx, Message event) throws SQLException, E;

    @Override
    default void handle(Connection tx, Message event) throws SQLException {
      try {
        handleOrThrow(tx, event);
      } catch (Exception error) {
        throw Receiver.<SQLException>rethrow(error);
      }
    }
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

  /** A manager that knows whether the calling thread holds a connection already. */
  interface Joinable extends Transactions {
    /** Returns what runs in the caller's transaction, or null if there is none to join. */
    Transactions findCallers(Message event);
  }

  /** Makes an inbox without a hook. */
  public Inbox(Transactions transactions, String consumer, Outbox outbox, Duration keep) {
    this(transactions, consumer, outbox, keep, null);
  }

  /** Uses plain JDBC, and keeps ids for 14 days. With Spring, see {@link SpringOutbox#inbox}. */
  public Inbox(DataSource dataSource, String consumer) {
    this(new Transactions() {
      @Override
      public <T> T run(Work<T> work) throws SQLException {
        return Turns.take(dataSource, () -> {
          try (Connection tx = dataSource.getConnection()) {
            return commit(tx, work);
          }
        });
      }
    }, consumer, new Outbox(), Duration.ofDays(14));
  }

  /** Uses one connection in auto-commit mode, on which concurrent calls take turns. */
  public Inbox(Connection connection, String consumer) {
    this(new Transactions() {
      @Override
      public <T> T run(Work<T> work) throws SQLException {
        synchronized (connection) {
          if (!connection.getAutoCommit()) {
            throw new PostriderException("inbox.transaction",
                "a transaction is open already; turn auto-commit on, or call firstTime inside it");
          }
          try {
            return commit(connection, work);
          } finally {
            try {
              connection.setAutoCommit(true);
            } catch (SQLException lost) {
              // The next call reports it. Here it would hide the outcome of the work.
            }
          }
        }
      }
    }, consumer, new Outbox(), Duration.ofDays(14));
  }

  private static <T> T commit(Connection tx, Work<T> work) throws SQLException {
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

  /** Returns a copy for the schema of this outbox. */
  public Inbox withOutbox(Outbox outbox) {
    return new Inbox(transactions, consumer, outbox, keep, onFailure);
  }

  /** Returns a copy that remembers ids for this long. */
  public Inbox withKeep(Duration keep) {
    return new Inbox(transactions, consumer, outbox, keep, onFailure);
  }

  /** Returns a copy that asks this hook after a handler has failed. */
  public Inbox withOnFailure(FailureHook onFailure) {
    return new Inbox(transactions, consumer, outbox, keep, onFailure);
  }

  /** Runs the handler in a transaction, and commits. False for a repeated or skipped event. */
  public boolean handleOnce(Message event, Handler handler) throws SQLException {
    var joined = transactions instanceof Joinable manager ? manager.findCallers(event) : null;
    boolean isJoined = joined != null;
    return new Receiver(this, isJoined ? joined : transactions, handler, isJoined, false)
        .deliver(event, null);
  }

  /** The same for a lambda, which may throw any exception. */
  public <E extends Exception> boolean handleOnce(Message event, ThrowingHandler<E> handler)
      throws SQLException, E {
    return handleOnce(event, (Handler) handler);
  }

  /** Handles each event of the HTTP feed once, until an interrupt or a failure of the handler. */
  public void readFeed(Feed feed, Handler handler) throws SQLException, InterruptedException {
    try {
      follow(feed, new Receiver(this, transactions, handler, false, onFailure != null));
    } catch (SQLException | RuntimeException error) {
      // An interrupt also ends the pause before a retry.
      if (onFailure != null && Thread.interrupted()) {
        throw (InterruptedException) new InterruptedException().initCause(error);
      }
      throw error;
    }
  }

  /** The same for a lambda, which may throw any exception. */
  public <E extends Exception> void readFeed(Feed feed, ThrowingHandler<E> handler)
      throws SQLException, InterruptedException, E {
    readFeed(feed, (Handler) handler);
  }

  private void follow(Feed feed, Receiver receiver) throws SQLException, InterruptedException {
    var client = new Feed.Client();
    String filter = feed.readFilter();
    String name = receiver.transact(tx -> Move.findCursorName(outbox, tx, consumer, filter), null);
    while (true) {
      String cursor = receiver.transact(tx -> outbox.readCursor(tx, name), null);
      feed.acknowledge(client, cursor);
      var steps = feed.fetch(client, cursor);
      // A proxy may answer at once instead of waiting for an event.
      Thread.sleep(steps.isEmpty() ? 100 : 0);
      for (Feed.Step step : steps) {
        var move = new Move(outbox, name, cursor, step.cursor());
        if (step.event() == null) {
          receiver.transact(move::pass, null);
        } else {
          receiver.deliver(step.event(), move);
        }
        if (Thread.interrupted()) {
          throw new InterruptedException();
        }
        if (move.isOvertaken) {
          break;
        }
        cursor = step.cursor();
      }
    }
  }
}
