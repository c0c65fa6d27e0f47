package postrider;

import java.sql.Connection;
import java.sql.SQLException;

/** A reader's step from one cursor to the next. */
final class Move {
  boolean isOvertaken;
  final String after;
  private final Outbox outbox;
  private final String name;
  private final String before;
  private int tries;

  Move(Outbox outbox, String name, String before, String after) {
    this.outbox = outbox;
    this.name = name;
    this.before = before;
    this.after = after;
  }

  /** The first filter keeps the consumer's own row, whose stored cursor names no filter. */
  static String findCursorName(Outbox outbox, Connection tx, String consumer, String filter)
      throws SQLException {
    String owner = Attempt.nameRow("filter", consumer, "");
    return outbox.saveCursor(tx, owner, filter, "") || outbox.readCursor(tx, owner).equals(filter)
        ? consumer : Attempt.nameRow("cursor", consumer, filter);
  }

  /** A retry looks first, since under REPEATABLE READ it would lose to a busy reader again. */
  boolean lock(Connection tx) throws SQLException {
    isOvertaken = tries++ > 0 && !outbox.readCursor(tx, name).equals(before)
        || !outbox.saveCursor(tx, name, before, before);
    return !isOvertaken;
  }

  boolean save(Connection tx) throws SQLException {
    return outbox.saveCursor(tx, name, after, before);
  }

  boolean pass(Connection tx) throws SQLException {
    return lock(tx) && save(tx);
  }
}
