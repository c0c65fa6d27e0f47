package postrider;

import static java.lang.System.Logger.Level.WARNING;

import java.sql.Connection;
import java.sql.SQLException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.UnexpectedRollbackException;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/**
 * Handles an event in the transaction of its caller, who commits later. That caller may acknowledge
 * the event first, so whatever in the handler's work would fail the commit must fail the call.
 */
record JoinedTransaction(JdbcTemplate jdbc, PlatformTransactionManager manager, Message event)
    implements Inbox.Transactions, TransactionSynchronization {
  // The rollback makes the constraints deferred again, for the rest of the caller's work.
  private static final String CHECK_DEFERRED = "SAVEPOINT postrider_check;"
      + " SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK TO postrider_check; RELEASE postrider_check";

  @Override
  public <T> T run(Inbox.Work<T> work) {
    return new TransactionTemplate(manager).execute(status -> {
      T result = SpringGuard.run(jdbc, "inbox.transaction", work);
      if (Boolean.TRUE.equals(result)) {
        if (status.isRollbackOnly()) {
          throw new UnexpectedRollbackException(
              "the handler has marked the transaction for a rollback; let its exceptions escape");
        }
        status.flush();
        jdbc.execute(JoinedTransaction::checkDeferredConstraints);
        TransactionSynchronizationManager.registerSynchronization(this);
      }
      return result;
    });
  }

  private static Object checkDeferredConstraints(Connection tx) throws SQLException {
    if (tx.getMetaData().getDatabaseProductName().equals("PostgreSQL")) {
      try (var statement = tx.createStatement()) {
        statement.execute(CHECK_DEFERRED);
      }
    }
    return null;
  }

  @Override
  public void afterCompletion(int outcome) {
    if (outcome != STATUS_COMMITTED) {
      Feed.LOG.log(WARNING, "event " + event.id() + " (key " + event.key() + ") was handled in a"
          + " transaction that did not commit; if its message is acknowledged, send it again");
    }
  }
}
