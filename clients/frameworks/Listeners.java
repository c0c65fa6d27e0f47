import io.agroal.api.AgroalDataSource;
import io.agroal.api.configuration.supplier.AgroalDataSourceConfigurationSupplier;
import io.agroal.narayana.NarayanaTransactionIntegration;
import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.Id;
import jakarta.persistence.PersistenceContext;
import jakarta.transaction.Transactional;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.HashMap;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicBoolean;
import javax.sql.DataSource;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.kafka.annotation.EnableKafka;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.config.ConcurrentKafkaListenerContainerFactory;
import org.springframework.kafka.core.DefaultKafkaConsumerFactory;
import org.springframework.kafka.listener.DefaultErrorHandler;
import org.springframework.kafka.support.Acknowledgment;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.stereotype.Component;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.jta.JtaTransactionManager;
import org.springframework.util.backoff.FixedBackOff;
import postrider.Inbox;
import postrider.Message;
import postrider.Outbox;
import postrider.SpringOutbox;

/** Runs the nested application that its argument names. Each block goes below its name. */
@EnableKafka
@EnableTransactionManagement
public class Listeners {
  static final String URL = System.getenv("JDBC_URL");
  static final DataSource SOURCE = new DriverManagerDataSource(URL);
  static final AtomicBoolean IS_FIRST = new AtomicBoolean(true);
  // By default, a container commits after a checked exception. So the first attempt throws one.
  static final Inbox.Handler ship = (tx, event) -> {
    if (IS_FIRST.getAndSet(false)) {
      throw new SQLException("the handler fails");
    }
    try (var insert = tx.prepareStatement("INSERT INTO shipments (details) VALUES (?)")) {
      insert.setString(1, event.text());
      insert.execute();
    }
  };

  public static void main(String[] arguments) throws ClassNotFoundException {
    var application = Class.forName("Listeners$" + arguments[0]);
    new AnnotationConfigApplicationContext(Listeners.class, application);
  }

  /** Like Spring Boot, it gives the listeners the application's error handler. */
  @Bean
  ConcurrentKafkaListenerContainerFactory<byte[], byte[]> kafkaListenerContainerFactory(
      DefaultErrorHandler handler) {
    var factory = new ConcurrentKafkaListenerContainerFactory<byte[], byte[]>();
    factory.setConsumerFactory(new DefaultKafkaConsumerFactory<>(
        Map.of("bootstrap.servers", System.getenv("BROKERS"), "auto.offset.reset", "earliest"),
        new ByteArrayDeserializer(), new ByteArrayDeserializer()));
    factory.setCommonErrorHandler(handler);
    return factory;
  }

  static Message decode(ConsumerRecord<byte[], byte[]> record) {
    var headers = new HashMap<String, Object>();
    record.headers().forEach(header -> headers.put(header.key(), header.value()));
    return Message.fromKafka(record.key(), headers, record.value());
  }

  static class Retries {
    @Bean
    DefaultErrorHandler retry() {
      return new DefaultErrorHandler(new FixedBackOff(0, FixedBackOff.UNLIMITED_ATTEMPTS));
    }
  }

  /** Has the beans that Spring Boot would create. As in `ship`, the first attempt fails. */
  @Import(ShippingListener.class)
  static class Spring {
    @Bean
    SpringOutbox outbox() {
      return new SpringOutbox(SOURCE);
    }

    @Bean
    PlatformTransactionManager transactionManager() {
      return new DataSourceTransactionManager(SOURCE);
    }

    @Bean
    JdbcTemplate jdbc() {
      return new JdbcTemplate(SOURCE) {
        @Override
        public int update(String sql, Object... values) {
          int rows = super.update(sql, values);
          if (IS_FIRST.getAndSet(false)) {
            throw new IllegalStateException("the handler fails");
          }
          return rows;
        }
      };
    }
  }

  static class Shipping {
    @Autowired DataSource dataSource;

    // block: JTA
  }

  /** Narayana and Agroal are the manager and the pool of Quarkus. Spring reads the annotation. */
  @Import({Retries.class, Shipping.class})
  static class Jta {
    @Autowired Shipping shipping;

    @Bean
    static JtaTransactionManager transactionManager() {
      return new JtaTransactionManager(com.arjuna.ats.jta.TransactionManager.transactionManager());
    }

    @Bean
    static DataSource dataSource(JtaTransactionManager jta) throws SQLException {
      var integration = new NarayanaTransactionIntegration(
          jta.getTransactionManager(),
          com.arjuna.ats.jta.common.jtaPropertyManager.getJTAEnvironmentBean()
              .getTransactionSynchronizationRegistry());
      return AgroalDataSource.from(new AgroalDataSourceConfigurationSupplier()
          .connectionPoolConfiguration(pool -> pool.maxSize(2).transactionIntegration(integration)
              .connectionFactoryConfiguration(connections -> connections.jdbcUrl(URL))));
    }

    @KafkaListener(topics = "orders", groupId = "shipping")
    void receive(ConsumerRecord<byte[], byte[]> record) throws SQLException {
      shipping.handle(decode(record));
    }
  }

  @Entity(name = "shipments")
  static class Shipment {
    @Id UUID id;
    String details;
  }

  /**
   * Acknowledges as soon as the call has returned, even in a transaction. Hibernate by itself would
   * write the entity only at the commit.
   */
  @Import(Retries.class)
  static class AcknowledgesInsideTransaction {
    @PersistenceContext EntityManager entities;
    @Autowired JpaTransactionManager manager;

    @Bean
    static LocalContainerEntityManagerFactoryBean entityManagerFactory() {
      var factory = new LocalContainerEntityManagerFactoryBean();
      factory.setDataSource(SOURCE);
      factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
      factory.setManagedTypes(PersistenceManagedTypes.of(Shipment.class.getName()));
      return factory;
    }

    @Bean
    static JpaTransactionManager transactionManager() {
      return new JpaTransactionManager();
    }

    @org.springframework.transaction.annotation.Transactional
    @KafkaListener(topics = "orders", groupId = "shipping", ackMode = "MANUAL_IMMEDIATE")
    void receive(ConsumerRecord<byte[], byte[]> record, Acknowledgment offset) throws SQLException {
      Inbox inbox = new SpringOutbox(SOURCE).inbox("shipping", manager);
      inbox.handleOnce(decode(record), (tx, event) -> {
        var shipment = new Shipment();
        shipment.id = UUID.randomUUID();
        shipment.details = event.text();
        entities.persist(shipment);
      });
      offset.acknowledge();
    }
  }
}

// block: Spring
