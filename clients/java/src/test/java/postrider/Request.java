package postrider;

import com.google.gson.JsonElement;
import com.google.gson.JsonPrimitive;
import com.google.gson.annotations.SerializedName;
import java.time.Instant;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import javax.sql.DataSource;
import org.springframework.jdbc.datasource.DriverManagerDataSource;

/** A request of clients/kit. Each operation fills only its own fields. */
record Request(String op, String driver, Database db, String end, List<Step> steps, String schema,
    String outbox, String traceparent, int copies, String[] keys, Map<String, String> headers,
    String base64, Given event, int count, List<Step> after, Once once, String transport, String id,
    String key, String type, String contentType) {

  record Once(String consumer, UUID id, Address feed, List<String> hook, List<Step> deliveries,
      int workers, boolean single) {}

  record Address(String url, String token, boolean restart) {}

  record Step(@SerializedName("do") String action, Given event, List<Given> events, boolean ignore,
      @SerializedName("catch") boolean isCaught, List<Step> steps, String end, String text,
      String consumer, String id, long seconds, String on, boolean own, boolean panic,
      List<Step> unawaited, boolean joins, List<Step> after) {}

  record Database(String kind, String server,
      String host, int port, String user, String password, String name, String path) {
    DataSource open() {
      String url = switch (kind) {
        case "postgres" -> "postgresql://%s:%d/%s?sslmode=disable".formatted(host, port, name);
        case "mysql" -> "%s://%s:%d/%s?useSSL=false".formatted(server, host, port, name);
        case "sqlite" -> "sqlite:" + path + "?transaction_mode=IMMEDIATE&busy_timeout=30000";
        default -> "sqlserver://%s:%d;databaseName=%s;encrypt=false".formatted(host, port, name);
      };
      return new DriverManagerDataSource("jdbc:" + url, user, password);
    }
  }

  record Given(JsonPrimitive key, String topic, String type, JsonElement json, String base64,
      String contentType, Map<String, String> headers, String id, String notBefore) {
    Event toEvent() {
      Event event;
      if (base64 != null) {
        event = Event.bytes(key.getAsString(), topic, type, Base64.getDecoder().decode(base64));
      } else if (key.isNumber()) {
        event = Event.json(key.getAsLong(), topic, type, String.valueOf(json));
      } else {
        event = Event.json(key.getAsString(), topic, type, String.valueOf(json));
      }
      // First, so that each later copy must keep it.
      event = notBefore == null ? event : event.withNotBefore(Instant.parse(notBefore));
      if (headers != null) {
        for (var header : headers.entrySet()) {
          event = event.withHeader(header.getKey(), header.getValue());
        }
      }
      event = contentType == null ? event : event.withContentType(contentType);
      return id == null ? event : event.withId(parseId(id, "append.invalid"));
    }
  }

  // The API takes a UUID, so an invalid id cannot reach the package.
  static UUID parseId(String id, String code) {
    try {
      return UUID.fromString(id);
    } catch (IllegalArgumentException error) {
      throw new PostriderException(code, "id is not a UUID", error);
    }
  }
}
