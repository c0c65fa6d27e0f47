package postrider;

import static java.lang.System.Logger.Level.WARNING;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.concurrent.ThreadLocalRandom;
import postrider.Inbox.Decision;
import postrider.Inbox.Failure;

/**
 * One call of an inbox.
 *
 * @param isJoined whether it runs in its caller's transaction, which any failure dooms
 */
record Receiver(Inbox inbox, Inbox.Transactions transactions, Inbox.Handler handler,
    boolean isJoined, boolean outlastsOutages) {
  // Each try discards one dead connection, and a usual pool has fewer than this.
  private static final int TRIES = 20;
  private static final long RETRY_NANOS = 5_000_000_000L;

  /** Names the event in the stack trace of an exception, which keeps its own type. */
  private static final class Note extends Exception {
    private static final long serialVersionUID = 1;

    Note(String text) {
      super(text, null, false, false);
    }
  }

  /** Takes an {@link Error} or a checked exception through any manager of transactions. */
  private static final class Carrier extends RuntimeException {
    private static final long serialVersionUID = 1;

    Carrier(Throwable thrown) {
      super(thrown);
    }
  }

  /** Throws what the handler has thrown, which the overloads of {@link Inbox} declare. */
  @SuppressWarnings("unchecked")
  static <E extends Throwable> E rethrow(Throwable thrown) throws E {
    throw (E) thrown;
  }

  boolean deliver(Message event, Move move) throws SQLException {
    for (int number = 1; ; number++) {
      var attempt = new Attempt(inbox.outbox(), inbox.consumer(), event.id());
      attempt.isWaiting = isJoined;
      try {
        boolean isNew = run(attempt, event, move);
        pruneSometimes();
        return isNew;
      } catch (Exception caught) {
        Throwable thrown = caught instanceof Carrier ? caught.getCause() : caught;
        Exception error = thrown instanceof Exception own ? own : caught;
        String place = "topic " + event.topic() + (move == null ? "" : ", cursor " + move.after);
        Decision decision = decide(attempt, new Failure(event, place, error, number), thrown);
        if (decision == Decision.SKIP) {
          if (move != null) {
            transact(move::pass, null);
          }
          return false;
        }
        if (decision != Decision.RETRY || !pause(50L << Math.min(number, 9))) {
          throw Receiver.<SQLException>rethrow(thrown);
        }
      }
    }
  }

  private Decision decide(Attempt attempt, Failure failure, Throwable thrown) {
    boolean canGoOn = attempt.hasBegun && !isJoined;
    String note = failure + " failed";
    try {
      if (canGoOn && transactions.run(attempt::removeOwnMark)) {
        note += "; its handler has committed some work, which a retry repeats";
      }
    } catch (SQLException | RuntimeException error) {
      // A mark of a past attempt does no harm.
    }
    thrown.addSuppressed(new Note(note));
    boolean isInterrupted =
        thrown instanceof InterruptedException || Thread.currentThread().isInterrupted();
    if (!canGoOn || inbox.onFailure() == null || isInterrupted) {
      return Decision.STOP;
    }
    Decision decision = inbox.onFailure().decide(failure);
    Feed.LOG.log(WARNING, note + "; the inbox will " + decision + ": " + failure.error());
    return decision;
  }

  private boolean run(Attempt attempt, Message event, Move move) throws SQLException {
    try {
      return transact(tx -> {
        if (move != null && !move.lock(tx)) {
          return false;
        }
        if (!attempt.claim(tx)) {
          if (move != null) {
            move.save(tx);
          }
          return false;
        }
        if (inbox.onFailure() != null && "postrider.malformed".equals(event.type())) {
          throw new PostriderException(
              "message.invalid", "the sender cannot read this row of its outbox");
        }
        handle(tx, event);
        return attempt.finish(tx, move);
      }, attempt);
    } catch (SQLException | RuntimeException error) {
      if (!attempt.hasEnded) {
        throw error;
      }
    }
    // The handler has ended its transaction. The marks show whether it committed.
    return transactions.run(tx -> attempt.finish(tx, move));
  }

  private void handle(Connection tx, Message event) throws SQLException {
    try (var loan = new Loan()) {
      handler.handle(loan.lend(tx), event);
    } catch (SQLException | RuntimeException error) {
      throw error;
    } catch (Throwable other) {
      throw new Carrier(other);
    }
  }

  /** Until a handler has begun, a retry repeats nothing but the inbox's own statements. */
  <T> T transact(Inbox.Work<T> work, Attempt attempt) throws SQLException {
    long firstFailure = 0;
    for (int tries = 1; ; tries++) {
      try {
        return transactions.run(work);
      } catch (SQLException | RuntimeException error) {
        firstFailure = tries == 1 ? System.nanoTime() : firstFailure;
        boolean isOutage = tries >= TRIES || System.nanoTime() - firstFailure > RETRY_NANOS;
        if (isJoined || attempt != null && attempt.hasBegun || isOutage && !outlastsOutages
            || error instanceof PostriderException ours && !ours.code().equals("inbox.locked")) {
          throw error;
        }
        if (isOutage) {
          Feed.LOG.log(WARNING, "cannot use the inbox's database; retrying: " + error);
        }
        boolean isSlow = isOutage || attempt != null && attempt.isWaiting;
        if (!pause(isSlow ? 1000 : ThreadLocalRandom.current().nextInt(10 * tries))) {
          throw error;
        }
      }
    }
  }

  /** Returns false after an interrupt, and keeps that for the caller. */
  private static boolean pause(long millis) {
    try {
      Thread.sleep(millis);
      return true;
    } catch (InterruptedException stop) {
      Thread.currentThread().interrupt();
      return false;
    }
  }

  // Chance needs no state, so short processes prune too. Once the event is committed, a failure
  // here must not reach the caller.
  private void pruneSometimes() throws SQLException {
    try {
      if (ThreadLocalRandom.current().nextInt(100) == 0) {
        transactions.run(tx -> inbox.outbox().pruneInbox(tx, inbox.consumer(), inbox.keep()));
      }
    } catch (SQLException | RuntimeException error) {
      if (isJoined) {
        throw error;
      }
      Feed.LOG.log(WARNING, "cannot prune the inbox", error);
    }
  }
}
