package postrider;

import javax.sql.DataSource;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnSingleCandidate;
import org.springframework.context.annotation.Bean;

/** Gives Spring Boot 3 or 4 a {@link SpringOutbox}. A bean of type {@link Outbox} configures it. */
@AutoConfiguration(afterName = {
    "org.springframework.boot.autoconfigure.jdbc.DataSourceAutoConfiguration",
    "org.springframework.boot.jdbc.autoconfigure.DataSourceAutoConfiguration"})
@ConditionalOnClass(name = "org.springframework.jdbc.core.JdbcTemplate")
@ConditionalOnSingleCandidate(DataSource.class)
public class PostriderAutoConfiguration {
  @Bean
  @ConditionalOnMissingBean
  SpringOutbox postriderOutbox(DataSource dataSource, ObjectProvider<Outbox> outbox) {
    return new SpringOutbox(dataSource, outbox.getIfUnique(Outbox::new));
  }
}
