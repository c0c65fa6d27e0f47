package postrider;

import static org.junit.Assert.assertEquals;
import static org.junit.Assert.assertThrows;

import jakarta.persistence.Entity;
import jakarta.persistence.Id;
import java.sql.SQLException;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.function.BiConsumer;
import javax.sql.DataSource;
import org.junit.Test;
import org.springframework.dao.DataIntegrityViolationException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.SharedEntityManagerCreator;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.transaction.support.TransactionTemplate;

/** The outbox in a transaction of Hibernate, which writes its entities only at the commit. */
public class JpaTest {
  @Entity(name = "purchase")
  static class Purchase {
    @Id int id;
  }

  @Entity(name = "parcel")
  static class Parcel {
    @Id int id;
  }

  private static LocalContainerEntityManagerFactoryBean startHibernate(DataSource source) {
    var factory = new LocalContainerEntityManagerFactoryBean();
    factory.setDataSource(source);
    factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
    factory.setManagedTypes(
        PersistenceManagedTypes.of(Purchase.class.getName(), Parcel.class.getName()));
    factory.afterPropertiesSet();
    return factory;
  }

  @Test
  public void whatWouldFailTheCallersCommitFailsTheInboxsCall() throws SQLException {
    var source = PackageTest.openWithoutAutoCommit();
    var factory = startHibernate(source);
    var entities = SharedEntityManagerCreator.createSharedEntityManager(factory.getObject());
    var manager = new JpaTransactionManager(factory.getObject());
    var transactions = new TransactionTemplate(manager);
    var sql = new JdbcTemplate(source);
    transactions.executeWithoutResult(status -> sql.execute(
        "CREATE TABLE parcel (id int CHECK (id > 0));"
        + "CREATE TABLE label (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)"));
    var inbox = new SpringOutbox(source).inbox("listener", manager);
    var event = new Message(new UUID(3, 4), "k", "t", "T", null, "", Map.of(), new byte[0]);
    List<Inbox.Handler> handlers = List.of(
        (tx, one) -> entities.persist(new Parcel()),
        (tx, one) -> sql.execute("INSERT INTO label VALUES (1), (1)"),
        (tx, one) -> transactions.executeWithoutResult(status -> status.setRollbackOnly()));
    for (var handler : handlers) {
      var caller = manager.getTransaction(null);
      assertThrows(RuntimeException.class, () -> inbox.handleOnce(event, handler));
      manager.rollback(caller);
    }
    // The caller's own constraints stay deferred.
    var caller = manager.getTransaction(null);
    assertEquals(true, inbox.handleOnce(event, (tx, one) -> {}));
    sql.execute("INSERT INTO label VALUES (1), (1); DELETE FROM label");
    manager.commit(caller);
    factory.destroy();
  }

  @Test
  public void anEventIsSavedOnlyWithItsEntity() {
    var source = PackageTest.openWithoutAutoCommit();
    var factory = startHibernate(source);
    var entities = SharedEntityManagerCreator.createSharedEntityManager(factory.getObject());
    var transactions = new TransactionTemplate(new JpaTransactionManager(factory.getObject()));
    var sql = new JdbcTemplate(source);
    transactions.executeWithoutResult(
        status -> sql.execute("CREATE TABLE purchase (id int PRIMARY KEY)"));
    BiConsumer<Integer, String> save = (id, key) -> transactions.executeWithoutResult(status -> {
      var purchase = new Purchase();
      purchase.id = id;
      entities.persist(purchase);
      new SpringOutbox(source).append(Event.json(key, "purchases", "Placed", "{}"));
      if (key.equals("rolled back")) {
        status.setRollbackOnly();
      }
    });
    save.accept(1, "saved");
    save.accept(2, "rolled back");
    assertThrows(DataIntegrityViolationException.class, () -> save.accept(1, "refused"));
    assertEquals(List.of(1), sql.queryForList("SELECT id FROM purchase", Integer.class));
    assertEquals(List.of("saved"), sql.queryForList(
        "SELECT key FROM postrider.outbox WHERE topic = 'purchases'", String.class));
    factory.destroy();
  }
}
