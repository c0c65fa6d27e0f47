package postrider;

import static org.springframework.transaction.support.TransactionSynchronizationManager.getResource;
import static org.springframework.transaction.support.TransactionSynchronizationManager.getResourceMap;
import static org.springframework.transaction.support.TransactionSynchronizationManager.getSynchronizations;
import static org.springframework.transaction.support.TransactionSynchronizationManager.isActualTransactionActive;
import static org.springframework.transaction.support.TransactionSynchronizationManager.isSynchronizationActive;

import javax.sql.DataSource;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;

/**
 * Checks that Spring will still commit what is written to a data source. A pool without
 * auto-commit passes the check of {@link Outbox} even if nobody will.
 */
final class SpringGuard {
  private static final StackWalker STACK =
      StackWalker.getInstance(StackWalker.Option.RETAIN_CLASS_REFERENCE);

  private SpringGuard() {}

  static void checkOpen(DataSource source, String code) {
    if (!isActualTransactionActive()) {
      throw new PostriderException(code, "no transaction is open; add @Transactional");
    }
    if (!isSynchronizationActive() || isInAfterCommit()) {
      throw new PostriderException(code,
          "the transaction has ended; give the listener the phase BEFORE_COMMIT");
    }
    // With JTA, no data source is bound, because the pool enlists its connections.
    if (!isBound(source) && getResourceMap().keySet().stream()
        .anyMatch(other -> other instanceof DataSource pool && isBound(pool))) {
      throw new PostriderException(code,
          "the transaction is on another data source; give that one to SpringOutbox");
    }
  }

  // Spring reports an active transaction during these callbacks, and only the stack tells.
  private static boolean isInAfterCommit() {
    var callbacks = getSynchronizations();
    return !callbacks.isEmpty() && STACK.walk(frames -> frames
        .filter(frame -> frame.getMethodName().equals("afterCommit"))
        .anyMatch(frame -> callbacks.stream().anyMatch(frame.getDeclaringClass()::isInstance)));
  }

  /** Tells a manager's connection from one that a query has borrowed until the transaction ends. */
  private static boolean isBound(DataSource source) {
    var manager = new Manager(source);
    return getResource(manager.getDataSource()) instanceof ConnectionHolder holder
        && (!holder.isSynchronizedWithTransaction() || manager.hasBegun());
  }

  /** It unwraps proxies, and only a manager can see whether a connection's transaction is its own. */
  private static final class Manager extends DataSourceTransactionManager {
    private static final long serialVersionUID = 1;

    Manager(DataSource source) {
      super(source);
    }

    boolean hasBegun() {
      return isExistingTransaction(doGetTransaction());
    }
  }
}
