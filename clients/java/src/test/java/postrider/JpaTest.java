package postrider;

import static org.junit.Assert.assertEquals;
import static org.junit.Assert.assertThrows;

import jakarta.persistence.Entity;
import jakarta.persistence.Id;
import java.util.List;
import java.util.function.BiConsumer;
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

  @Test
  public void anEventIsSavedOnlyWithItsEntity() {
    var source = PackageTest.openWithoutAutoCommit();
    var factory = new LocalContainerEntityManagerFactoryBean();
    factory.setDataSource(source);
    factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
    factory.setManagedTypes(PersistenceManagedTypes.of(Purchase.class.getName()));
    factory.afterPropertiesSet();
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
