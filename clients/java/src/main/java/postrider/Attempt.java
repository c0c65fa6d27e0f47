package postrider;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.Map;
import java.util.UUID;

/**
 * One attempt at an event. The page "Receive events" explains the marks.
 *
 * <p>Invariant: an event is handled if the inbox has its id, and no mark calls it unfinished.
 */
final class Attempt {
  /** A mark is a row of the inbox with a name of its own, and this id. */
  static final UUID MARK_ID = new UUID(0, 0);
  private static final String BUSY = "another handler has this event; try again";

  boolean hasBegun;
  /** Whether the handler has returned after it ended its transaction. */
  boolean hasEnded;
  /** Whether another attempt's handler has committed, and may be about to return. */
  boolean isWaiting;
  private boolean isKept;
  private final Outbox outbox;
  private final String consumer;
  private final UUID id;
  private final String unfinished;
  private final String own;
  private final Map<String, String> added = new HashMap<>();

  Attempt(Outbox outbox, String consumer, UUID id) {
    this.outbox = outbox;
    this.consumer = consumer;
    this.id = id;
    unfinished = nameRow("unfinished", consumer, id);
    own = nameRow("attempt", consumer, UUID.randomUUID());
  }

  static String nameRow(String kind, String consumer, Object detail) {
    try {
      return "postrider:" + kind + ":" + HexFormat.of().formatHex(
          MessageDigest.getInstance("SHA-256").digest((consumer + "\n" + detail).getBytes(UTF_8)));
    } catch (NoSuchAlgorithmException error) {
      throw new AssertionError("every Java platform has SHA-256", error);
    }
  }

  /** Returns whether the handler must run. Duplicates wait for this transaction. */
  boolean claim(Connection tx) throws SQLException {
    boolean isNew = outbox.firstTime(tx, consumer, id);
    boolean isUnmarked = addMark(tx, unfinished);
    isWaiting = !isUnmarked && !isWaiting;
    if (isWaiting) {
      throw new PostriderException("inbox.locked", BUSY);
    }
    // Writing an old mark anew locks it. A repeated event must leave no mark.
    if (!isNew || !isUnmarked) {
      boolean isRemoved = removeMark(tx, unfinished);
      if (isRemoved && isUnmarked) {
        return false;
      }
      if (!isRemoved || !addMark(tx, unfinished)) {
        throw new PostriderException("inbox.locked", BUSY);
      }
    }
    addMark(tx, own);
    hasBegun = true;
    // An adapter may run the whole transaction again after a conflict.
    isKept = false;
    return true;
  }

  boolean finish(Connection tx, Move move) throws SQLException {
    try {
      isKept = isKept || removeOwnMark(tx) && removeMark(tx, unfinished);
      if (isKept && move != null) {
        move.save(tx);
      }
    } catch (PostriderException error) {
      hasEnded = error.code().equals("inbox.transaction");
      throw error;
    }
    if (!isKept) {
      throw new PostriderException("inbox.transaction",
          "the handler's transaction was rolled back, or it committed and another attempt took"
          + " over; leave the transaction open, and let the database's errors escape");
    }
    return true;
  }

  boolean removeOwnMark(Connection tx) throws SQLException {
    return removeMark(tx, own);
  }

  private boolean addMark(Connection tx, String name) throws SQLException {
    added.put(name, outbox.addMark(tx, name));
    return !added.get(name).equals("false");
  }

  private boolean removeMark(Connection tx, String name) throws SQLException {
    return outbox.removeMark(tx, name, added.get(name));
  }
}
