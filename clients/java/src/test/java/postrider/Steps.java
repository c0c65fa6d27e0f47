package postrider;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import javax.sql.DataSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionTemplate;
import postrider.Request.Given;
import postrider.Request.Step;

/** Runs a request's steps in a transaction of JDBC or of Spring. */
record Steps(DataSource source, Outbox outbox) {
  private interface Action<E extends Exception> {
    Object run(Step step, Outbox chosen) throws E;
  }

  List<Object> runWithJdbc(List<Step> steps, String end) throws SQLException {
    try (var tx = source.getConnection()) {
      tx.setAutoCommit(end.equals("none"));
      var results = runEach(steps, (step, chosen) -> runJdbcStep(tx, step, chosen));
      if (end.equals("commit")) {
        tx.commit();
      } else if (end.equals("rollback")) {
        tx.rollback();
      }
      return results;
    }
  }

  List<Object> runWithSpring(List<Step> steps, String end) {
    var template = new TransactionTemplate(new DataSourceTransactionManager(source));
    template.setPropagationBehavior(end.equals("none")
        ? TransactionDefinition.PROPAGATION_NEVER : TransactionDefinition.PROPAGATION_NESTED);
    return template.execute(status -> {
      if (end.equals("rollback")) {
        status.setRollbackOnly();
      }
      return runEach(steps, (step, one) -> runSpringStep(step, new SpringOutbox(source, one)));
    });
  }

  private <E extends Exception> List<Object> runEach(List<Step> steps, Action<E> action) throws E {
    List<Object> results = new ArrayList<>();
    for (Step step : steps) {
      try {
        results.add(action.run(step, step.ignore() ? outbox.ignoringDuplicates() : outbox));
      } catch (PostriderException error) {
        if (!step.isCaught()) {
          throw error;
        }
        results.add(error.code());
      }
    }
    return results;
  }

  private Object runJdbcStep(Connection tx, Step step, Outbox chosen) throws SQLException {
    switch (step.action()) {
      case "append":
        return chosen.append(tx, step.event().toEvent());
      case "appendAll":
        return chosen.appendAll(tx, step.events().stream().map(Given::toEvent).toList());
      case "cancel":
        return chosen.cancel(tx, Request.parseId(step.id(), "append.invalid"));
      case "firstTime":
        return chosen.firstTime(tx, step.consumer(), Request.parseId(step.id(), "inbox.invalid"));
      case "pruneInbox":
        return chosen.pruneInbox(tx, step.consumer(), Duration.ofSeconds(step.seconds()));
      case "appended":
        return chosen.appended(tx);
      case "reset":
        chosen.reset(tx);
        return null;
      case "sql":
        try (var statement = tx.createStatement()) {
          statement.execute(step.text());
        }
        return null;
      case "savepoint":
        var savepoint = tx.setSavepoint();
        var results = runEach(step.steps(), (inner, one) -> runJdbcStep(tx, inner, one));
        if (step.end().equals("rollback")) {
          tx.rollback(savepoint);
        }
        return results;
      default:
        throw new IllegalArgumentException(step.action());
    }
  }

  private Object runSpringStep(Step step, SpringOutbox chosen) {
    switch (step.action()) {
      case "append":
        return chosen.append(step.event().toEvent());
      case "appendAll":
        return chosen.appendAll(step.events().stream().map(Given::toEvent).toList());
      case "cancel":
        return chosen.cancel(Request.parseId(step.id(), "append.invalid"));
      case "firstTime":
        return chosen.firstTime(step.consumer(), Request.parseId(step.id(), "inbox.invalid"));
      case "pruneInbox":
        return chosen.pruneInbox(step.consumer(), Duration.ofSeconds(step.seconds()));
      case "appended":
        return chosen.appended();
      case "reset":
        chosen.reset();
        return null;
      case "sql":
        new JdbcTemplate(source).execute(step.text());
        return null;
      case "savepoint":
        return runWithSpring(step.steps(), step.end());
      default:
        throw new IllegalArgumentException(step.action());
    }
  }
}
