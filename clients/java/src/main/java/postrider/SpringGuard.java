package postrider;

import static org.springframework.transaction.support.TransactionSynchronizationManager.getResource;
import static org.springframework.transaction.support.TransactionSynchronizationManager.getSynchronizations;
import static org.springframework.transaction.support.TransactionSynchronizationManager.isActualTransactionActive;
import static org.springframework.transaction.support.TransactionSynchronizationManager.isCurrentTransactionReadOnly;
import static org.springframework.transaction.support.TransactionSynchronizationManager.isSynchronizationActive;
import static org.springframework.transaction.support.TransactionSynchronizationManager.registerSynchronization;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.List;
import javax.sql.DataSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.transaction.support.TransactionSynchronization;

/**
 * Checks that Spring will still commit what is written to a data source. A pool without
 * auto-commit passes the check of {@link Outbox} even if nobody will.
 */
final class SpringGuard {
  private static final String ENDED =
      "the transaction has ended; give the listener the phase BEFORE_COMMIT, or use REQUIRES_NEW";
  private static final StackWalker STACK =
      StackWalker.getInstance(StackWalker.Option.RETAIN_CLASS_REFERENCE);

  private SpringGuard() {}

  static <T> T run(JdbcTemplate jdbc, String code, Inbox.Work<T> work) {
    if (!isActualTransactionActive()) {
      throw new PostriderException(code, "no transaction is open; add @Transactional");
    }
    var callbacks = listCallbacks();
    ConnectionHolder holder = new Manager(jdbc.getDataSource()).findHolder();
    // A method that joins a transaction with this mark ends without a commit, and without an error.
    boolean isDoomed = holder != null && holder.isRollbackOnly();
    if (!isSynchronizationActive() || callbacks.stream().anyMatch(
        running -> isDoomed || getSynchronizations().stream().anyMatch(running::isInstance))) {
      throw new PostriderException(code, ENDED);
    }
    return jdbc.execute((Connection tx) -> {
      // JTA binds no data source, but JDBC forbids savepoints in its transactions.
      if (holder == null && succeeds(tx::setSavepoint)) {
        throw new PostriderException(code,
            "the transaction is not on this data source; use its own transaction manager");
      }
      if (holder != null && !callbacks.isEmpty()) {
        // A proxy would be closed by then.
        Connection own = DataSourceUtils.getTargetConnection(tx);
        registerSynchronization(new CommitCheck(own, own.setSavepoint(), code));
      }
      return work.run(tx);
    });
  }

  /** Returns whether this thread has a transaction on the data source that can still write. */
  static boolean canJoin(JdbcTemplate jdbc) {
    ConnectionHolder holder = new Manager(jdbc.getDataSource()).findHolder();
    return isActualTransactionActive() && isSynchronizationActive() && holder != null
        && !holder.isRollbackOnly() && !isCurrentTransactionReadOnly() && listCallbacks().isEmpty();
  }

  /** Spring reports a transaction during the callbacks after its end. Only the stack tells. */
  private static List<Class<?>> listCallbacks() {
    return STACK.walk(frames -> frames
        .filter(one -> TransactionSynchronization.class.isAssignableFrom(one.getDeclaringClass())
            && one.getMethodName().startsWith("afterCom"))
        .<Class<?>>map(StackWalker.StackFrame::getDeclaringClass).toList());
  }

  private static boolean succeeds(Attempt attempt) {
    try {
      attempt.run();
      return true;
    } catch (SQLException failure) {
      return false;
    }
  }

  private interface Attempt {
    void run() throws SQLException;
  }

  /**
   * Within a callback, {@code @Transactional} may begin a transaction or join the ended one, and
   * both look alike. A savepoint outlives only the commit that did not happen.
   */
  private record CommitCheck(Connection tx, Savepoint mark, String code)
      implements TransactionSynchronization {
    @Override
    public int getOrder() {
      return HIGHEST_PRECEDENCE;
    }

    @Override
    public void afterCommit() {
      if (succeeds(() -> tx.rollback(mark))) {
        throw new PostriderException(code, ENDED);
      }
      // On PostgreSQL, the attempt has begun a transaction of its own.
      succeeds(tx::rollback);
    }
  }

  /** It unwraps proxies, and only a manager sees whether a connection's transaction is its own. */
  private static final class Manager extends DataSourceTransactionManager {
    private static final long serialVersionUID = 1;

    Manager(DataSource source) {
      super(source);
    }

    /** Returns null for a connection that a query has only borrowed for the transaction. */
    ConnectionHolder findHolder() {
      return getResource(getDataSource()) instanceof ConnectionHolder holder
          && (!holder.isSynchronizedWithTransaction() || isExistingTransaction(doGetTransaction()))
          ? holder : null;
    }
  }
}
