package postrider;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayOutputStream;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.UUID;
import java.util.regex.Pattern;

/**
 * Names an outbox. It is immutable: each call runs on the connection that you pass, and never
 * commits or closes it. With Spring's transactions, use {@link SpringOutbox}.
 */
public final class Outbox {
  private static final Pattern CODE = Pattern.compile("\\[((?:append|inbox|reset)\\.[a-z-]+)]");
  private final Statements postgres;
  private final Statements sqlServer;
  private final String onDuplicate;

  /** Names the default outbox. */
  public Outbox() {
    this("postrider", "outbox");
  }

  /** Names another outbox. SQL Server uses only the schema, and MySQL and SQLite neither. */
  public Outbox(String schema, String name) {
    this(Statements.postgres(schema, name), Statements.sqlServer(schema), "fail");
  }

  private Outbox(Statements postgres, Statements sqlServer, String onDuplicate) {
    this.postgres = postgres;
    this.sqlServer = sqlServer;
    this.onDuplicate = onDuplicate;
  }

  /** Returns a copy that skips an event whose id was appended before, instead of refusing it. */
  public Outbox ignoringDuplicates() {
    return new Outbox(postgres, sqlServer, "ignore");
  }

  /** Appends an event, and returns its id. It is delivered only if the transaction commits. */
  public UUID append(Connection tx, Event event) throws SQLException {
    return appendAll(tx, List.of(event)).get(0);
  }

  /** Appends all events or none, in one statement. Returns their ids in the same order. */
  public List<UUID> appendAll(Connection tx, List<Event> events) throws SQLException {
    checkOpen(tx, "append.transaction");
    if (events.isEmpty()) {
      return List.of();
    }
    Statements sql = findStatements(tx);
    if (sql != Statements.SQLITE) {
      String json = EventJson.encode(events, null);
      if (sql == postgres && events.size() == 1) {
        json = EventJson.markIfUsual(json);
      }
      String ids = run(tx, sql.append(), json, onDuplicate);
      return Arrays.stream(ids.split(",")).map(UUID::fromString).toList();
    }
    // SQLite cannot return ids from a view.
    List<Event> all =
        events.stream().map(one -> one.id() == null ? one.withId(UUID.randomUUID()) : one).toList();
    var blob = new ByteArrayOutputStream();
    String json = EventJson.encode(all, blob);
    run(tx, sql.append(), json, blob.toByteArray(), onDuplicate);
    return all.stream().map(Event::id).toList();
  }

  /** Removes an event that waits for its time. False if none with this id still waits. */
  public boolean cancel(Connection tx, UUID id) throws SQLException {
    checkOpen(tx, "append.transaction");
    Statements sql = findStatements(tx);
    return sql == Statements.SQLITE
        ? run(tx, sql.cancel(), EventJson.toBytes(id)).equals("1")
        : run(tx, sql.cancel(), id.toString()).equals("true");
  }

  /** Records that a consumer handles an event in this transaction. False if it already has. */
  public boolean firstTime(Connection tx, String consumer, UUID id) throws SQLException {
    checkOpen(tx, "inbox.transaction");
    Statements sql = findStatements(tx);
    return sql == Statements.SQLITE
        ? run(tx, sql.firstTime(), checkConsumer(consumer), EventJson.toBytes(id)).equals("1")
        : run(tx, sql.firstTime(), checkConsumer(consumer), id.toString()).equals("true");
  }

  /** Forgets up to 10,000 old ids of a consumer, and returns how many. */
  public int pruneInbox(Connection tx, String consumer, Duration olderThan) throws SQLException {
    if (olderThan.isNegative()) {
      throw new PostriderException("inbox.invalid", "the age must be 0 or more");
    }
    String seconds = Long.toString(olderThan.toSeconds() + Integer.signum(olderThan.getNano()));
    return Integer.parseInt(
        run(tx, findStatements(tx).prune(), checkConsumer(consumer), seconds, "10000"));
  }

  /** For tests: lists what the transaction has appended. On SQLite, it lists the whole outbox. */
  public List<Event> appended(Connection tx) throws SQLException {
    return EventJson.decode(run(tx, findStatements(tx).appended()));
  }

  /** For tests: lists the whole outbox, whoever has committed it. Not on SQL Server. */
  public List<Event> committed(Connection tx) throws SQLException {
    Statements sql = findStatements(tx);
    String query = sql == Statements.SQLITE ? sql.appended() : sql.committed();
    if (query == null) {
      throw new SQLFeatureNotSupportedException(
          "committed does not work on SQL Server; call appended before the commit");
    }
    return EventJson.decode(run(tx, query));
  }

  /** For tests: empties outbox and inbox. The database's name must have the word "test". */
  public void reset(Connection tx) throws SQLException {
    run(tx, findStatements(tx).reset());
  }

  String addMark(Connection tx, String name) throws SQLException {
    String sql = findStatements(tx).addMark();
    return sql == null ? String.valueOf(firstTime(tx, name, Attempt.MARK_ID)) : run(tx, sql, name);
  }

  /** Under SERIALIZABLE, a search by name takes predicate locks that fail other handlers. */
  boolean removeMark(Connection tx, String name, String added) throws SQLException {
    checkOpen(tx, "inbox.transaction");
    if (added.startsWith("(")) {
      String setting = run(tx, postgres.disableSeqScan());
      return run(tx, postgres.removeMarkAt(), added, name, setting).equals("1");
    }
    return run(tx, findStatements(tx).removeMark(), name).equals("1");
  }

  String readCursor(Connection tx, String consumer) throws SQLException {
    return run(tx, findStatements(tx).readCursor(), checkConsumer(consumer));
  }

  boolean saveCursor(Connection tx, String consumer, String next, String old) throws SQLException {
    checkOpen(tx, "inbox.transaction");
    return run(tx, findStatements(tx).saveCursor(), consumer, next, old).matches("true|1");
  }

  private Statements findStatements(Connection tx) throws SQLException {
    String product = tx.getMetaData().getDatabaseProductName();
    return switch (product) {
      case "PostgreSQL" -> postgres;
      case "Microsoft SQL Server" -> sqlServer;
      case "MySQL", "MariaDB" -> Statements.MYSQL;
      case "SQLite" -> Statements.SQLITE;
      default -> throw new SQLFeatureNotSupportedException(
          product + " has no outbox; use PostgreSQL, MySQL, SQL Server or SQLite");
    };
  }

  /** Returns the statement's one value. For a write on SQLite, that is the count of rows. */
  private static String run(Connection tx, String sql, Object... values) throws SQLException {
    try (var statement = tx.prepareStatement(sql)) {
      for (int at = 0; at < values.length; at++) {
        statement.setObject(at + 1, values[at]);
      }
      if (sql.startsWith("INSERT") || sql.startsWith("DELETE")) {
        return Integer.toString(statement.executeUpdate());
      }
      try (var rows = statement.executeQuery()) {
        rows.next();
        return rows.getString(1);
      }
    } catch (SQLException error) {
      // Later lines have details, which can repeat users' text.
      String message = String.valueOf(error.getMessage());
      var code = CODE.matcher(message.split("\n", 2)[0]);
      if (code.find()) {
        throw new PostriderException(code.group(1), message, error);
      }
      throw error;
    }
  }

  private void checkOpen(Connection tx, String code) throws SQLException {
    if (tx.getAutoCommit() || findStatements(tx) == Statements.SQLITE && canBegin(tx)) {
      throw new PostriderException(code,
          "no transaction is open; pass the connection of the one that saves your own changes");
    }
  }

  // After some errors SQLite rolls back, unseen by its driver. It refuses BEGIN in a transaction.
  private static boolean canBegin(Connection tx) throws SQLException {
    try (var statement = tx.createStatement()) {
      try {
        statement.execute("BEGIN");
      } catch (SQLException isOpen) {
        return false;
      }
      statement.execute("ROLLBACK");
      return true;
    }
  }

  private static String checkConsumer(String consumer) {
    if (consumer.isEmpty() || consumer.getBytes(UTF_8).length > 255) {
      throw new PostriderException("inbox.invalid", "consumer must have 1 to 255 bytes");
    }
    return consumer;
  }
}
