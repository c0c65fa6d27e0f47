package postrider;

import java.util.List;
import javax.sql.DataSource;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnSingleCandidate;
import org.springframework.context.ApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.util.ClassUtils;
import org.springframework.util.function.SingletonSupplier;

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

  // It finds the mapper at its first use, so an application without a mapper still starts.
  @Bean
  @ConditionalOnMissingBean
  EventType.Codec postriderCodec(ApplicationContext context) {
    var codec = SingletonSupplier.of(() -> EventType.Codec.jackson(findMapper(context)));
    return new EventType.Codec() {
      @Override
      public String write(Object payload) throws Exception {
        return codec.obtain().write(payload);
      }

      @Override
      public <T> T read(String json, Class<T> type) throws Exception {
        return codec.obtain().read(json, type);
      }
    };
  }

  private static Object findMapper(ApplicationContext context) {
    ClassLoader loader = context.getClassLoader();
    for (String root : List.of("tools.jackson", "com.fasterxml.jackson")) {
      String name = root + ".databind.ObjectMapper";
      Object mapper = ClassUtils.isPresent(name, loader)
          ? context.getBeanProvider(ClassUtils.resolveClassName(name, loader)).getIfAvailable()
          : null;
      if (mapper != null) {
        return mapper;
      }
    }
    throw new IllegalStateException("the application has no bean of Jackson's ObjectMapper");
  }
}
