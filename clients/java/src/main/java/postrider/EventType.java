package postrider;

import java.lang.reflect.InvocationTargetException;
import java.util.List;
import java.util.Map;
import java.util.regex.Pattern;

/**
 * Ties a topic and a name to the class of a payload.
 *
 * @param json makes and reads the payload's JSON
 */
public record EventType<T>(String topic, String name, Class<T> payloadClass, Codec json) {
  private static final Pattern POSITION = Pattern.compile("line: \\d+, column: \\d+");

  /** Converts between objects and JSON, as your application's mapper does. */
  public interface Codec {
    /** Returns the payload's JSON. */
    String write(Object payload) throws Exception;

    /** Reads a payload. */
    <T> T read(String json, Class<T> type) throws Exception;

    /** Adapts an {@code ObjectMapper} of Jackson 2 or 3. */
    static Codec jackson(Object mapper) {
      return new Codec() {
        @Override
        public String write(Object payload) throws Exception {
          var method = mapper.getClass().getMethod("writeValueAsString", Object.class);
          return (String) method.invoke(mapper, payload);
        }

        @Override
        public <T> T read(String json, Class<T> type) throws Exception {
          var method = mapper.getClass().getMethod("readValue", String.class, Class.class);
          return type.cast(method.invoke(mapper, json, type));
        }
      };
    }
  }

  /**
   * Uses its own mapper of Jackson, which must be on the class path. That mapper ignores
   * {@code spring.jackson.*}. For those settings, pass Spring Boot's bean of type {@link Codec}.
   */
  public EventType(String topic, String name, Class<T> payloadClass) {
    this(topic, name, payloadClass, findJackson());
  }

  /** Returns an event to append. The key may be a string, an integer or a UUID. */
  public Event create(Object key, T payload) {
    try {
      return Event.json(key.toString(), topic, name, json.write(payload));
    } catch (Exception error) {
      throw refuse("append.invalid", "cannot encode a " + name, error);
    }
  }

  /** Returns whether the event has this topic and name. */
  public boolean matches(Message event) {
    return topic.equals(event.topic()) && name.equals(event.type());
  }

  /** Decodes the payload of an event that matches. */
  public T read(Message event) {
    if (!matches(event)) {
      throw new PostriderException("message.invalid", "the event is no " + name);
    }
    try {
      return json.read(event.text(), payloadClass);
    } catch (Exception error) {
      throw refuse("message.invalid", "cannot decode a " + name, hidePayload(error));
    }
  }

  /** A mapper's message quotes values, so only its class, position and stack trace are kept. */
  private static Exception hidePayload(Exception error) {
    Throwable cause = error instanceof InvocationTargetException ? error.getCause() : error;
    var position = POSITION.matcher(String.valueOf(cause.getMessage()));
    var hidden = new IllegalArgumentException(
        cause.getClass().getName() + (position.find() ? " at " + position.group() : ""));
    hidden.setStackTrace(cause.getStackTrace());
    return hidden;
  }

  private static PostriderException refuse(String code, String what, Exception error) {
    Throwable cause = error instanceof InvocationTargetException ? error.getCause() : error;
    return new PostriderException(code, what + ": " + cause.getMessage(), cause);
  }

  // By default, Jackson 3 writes {} for a class whose fields it cannot see, and Jackson 2 writes a
  // time as a number.
  private static Codec findJackson() {
    for (String root : List.of("tools.jackson.databind.", "com.fasterxml.jackson.databind.")) {
      try {
        Object builder = Class.forName(root + "json.JsonMapper").getMethod("builder").invoke(null);
        builder.getClass().getMethod("findAndAddModules").invoke(builder);
        var features = Map.of("FAIL_ON_EMPTY_BEANS", true, "WRITE_DATES_AS_TIMESTAMPS", false,
            "FAIL_ON_UNKNOWN_PROPERTIES", false);
        for (String kind : List.of("SerializationFeature", "DeserializationFeature")) {
          var configure =
              builder.getClass().getMethod("configure", Class.forName(root + kind), boolean.class);
          for (Object feature : Class.forName(root + kind).getEnumConstants()) {
            if (features.containsKey(feature.toString())) {
              configure.invoke(builder, feature, features.get(feature.toString()));
            }
          }
        }
        return Codec.jackson(builder.getClass().getMethod("build").invoke(builder));
      } catch (ReflectiveOperationException absent) {
        continue;
      }
    }
    throw new IllegalStateException("add jackson-databind to your dependencies, or pass a Codec");
  }
}
