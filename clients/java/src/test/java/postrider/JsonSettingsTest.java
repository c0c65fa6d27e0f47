package postrider;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.Assert.assertEquals;

import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.PropertyNamingStrategies;
import java.util.Map;
import javax.sql.DataSource;
import org.junit.Test;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.sqlite.SQLiteDataSource;

/** Tests how an event type gets the JSON settings of a Spring application. */
public class JsonSettingsTest {
  record Order(int orderId) {}

  @Test
  public void anEventTypeUsesTheApplicationsMapperOnlyWhenAsked() {
    try (var context = new AnnotationConfigApplicationContext()) {
      context.registerBean(DataSource.class, () -> new SQLiteDataSource());
      context.registerBean(ObjectMapper.class,
          () -> new ObjectMapper().setPropertyNamingStrategy(PropertyNamingStrategies.SNAKE_CASE));
      context.register(PostriderAutoConfiguration.class);
      context.refresh();
      var asked = new EventType<>("t", "T", Order.class, context.getBean(EventType.Codec.class));
      String json = "{\"order_id\":7}";
      assertEquals(json, asked.create(1, new Order(7)).text());
      assertEquals(new Order(7),
          asked.read(new Message(null, "1", "t", "T", null, "", Map.of(), json.getBytes(UTF_8))));
      var plain = new EventType<>("t", "T", Order.class);
      assertEquals("{\"orderId\":7}", plain.create(1, new Order(7)).text());
    }
  }
}
