package postrider;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.URLDecoder;
import java.time.Instant;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.StringJoiner;
import java.util.UUID;
import java.util.function.Supplier;

/**
 * A received event. The decoders take what a broker's client delivers, and refuse any other
 * message with {@code message.invalid}. A header's value may be text, bytes or a list of either.
 *
 * @param time when it was appended; null if the message does not say
 * @param headers have their names in lower case
 */
public record Message(UUID id, String key, String topic, String type, Instant time,
    String contentType, Map<String, String> headers, byte[] payload) {
  private static final String TRACE = "traceparent|tracestate";

  /** Returns the payload, decoded as UTF-8. */
  public String text() {
    return new String(payload, UTF_8);
  }

  /** Reads a record of Kafka. Its key may be text or bytes. */
  public static Message fromKafka(Object key, Map<String, ?> headers, byte[] value) {
    return decode(() -> {
      var all = readTexts(headers);
      all.put("postrider-content-type", all.remove("content-type"));
      return build(all, "(?!ce_).*", value, "key", toText(key)).unwrap();
    });
  }

  /** Reads a message of Azure Service Bus. Pass its application properties. */
  public static Message fromServiceBus(String id, String sessionId, String subject,
      String contentType, Map<String, ?> properties, byte[] body) {
    return decode(() -> build(readTexts(properties), "(?!cloudevents[:_]|diagnostic-id$).*", body,
        "id", id, "key", sessionId, "type", subject, "content-type", contentType).unwrap());
  }

  /** Reads a message of RabbitMQ's queues or streams. */
  public static Message fromRabbitMq(
      String id, String type, String contentType, Map<String, ?> headers, byte[] body) {
    return decode(() -> build(readTexts(headers), "(?!cloudevents[:_]).*", body,
        "id", id, "type", type, "content-type", contentType).unwrap());
  }

  /** Reads a message of JetStream. */
  public static Message fromNats(Map<String, ?> headers, byte[] data) {
    return decode(() -> readHttp("nats-msg-id", null, readTexts(headers), data).unwrap());
  }

  /** Reads the fields of a stream's entry. A binary payload needs a client that returns bytes. */
  public static Message fromRedis(Map<?, ?> fields) {
    return decode(() -> {
      Map<String, Object> all = new HashMap<>();
      fields.forEach((name, value) ->
          all.put(toText(name).matches(TRACE) ? toText(name) : "postrider-" + toText(name), value));
      Object payload = all.remove("postrider-payload");
      var texts = readTexts(all);
      byte[] body = readPart("payload", texts.get("postrider-id"), texts.get("postrider-key"),
          () -> payload instanceof byte[] bytes ? bytes : toText(payload).getBytes(UTF_8));
      return build(texts, TRACE, body).unwrap();
    });
  }

  /** Reads a message of SQS. Pass the string value of each of its attributes. */
  public static Message fromSqs(Map<String, String> attributes, String body) {
    return decode(() -> {
      var all = readTexts(attributes);
      String id = all.get("postrider-id");
      String key = all.get("postrider-key");
      all.putAll(readPart("attributes", id, key,
          () -> readTexts(Json.readTexts(all.get("postrider-attributes"), null))));
      String encoding = all.getOrDefault("postrider-body", "");
      byte[] payload = encoding.equals("base64")
          ? readPart("body", id, key, () -> Base64.getDecoder().decode(body))
          : (encoding.isEmpty() ? body : "").getBytes(UTF_8);
      return build(all, "(?!ce-).*", payload, "content-type", all.remove("content-type")).unwrap();
    });
  }

  /** Reads the JSON text of one event of the HTTP feed. */
  public static Message fromFeed(String event) {
    return decode(() -> {
      var all = Json.readTexts(event, "data");
      return build(all, TRACE, readData(all), "id", all.getOrDefault("eventid", all.get("id")),
          "key", all.get("subject"), "topic", all.get("topic"), "type", all.get("type"),
          "time", all.get("time"), "headers", all.get("headers"),
          "content-type", all.get("datacontenttype"));
    });
  }

  /** The text {@code absent} stands for a missing key or topic. Null refuses such a message. */
  static Message readHttp(String idName, String absent, Map<String, String> all, byte[] body) {
    // URLDecoder is made for forms, where a plus is a space.
    all.replaceAll((name, value) -> name.startsWith("postrider-")
        ? readPart("headers", all.get(idName), null,
            () -> URLDecoder.decode(value.replace("+", "%2B"), UTF_8))
        : value);
    return build(all, TRACE, body, "id", all.get(idName), "key", absent, "topic", absent,
        "type", "", "content-type", all.getOrDefault("content-type", ""));
  }

  /** Opens the relay's CloudEvent. One that is the application's own payload stays closed. */
  Message unwrap() {
    try {
      boolean isStructured = "application/cloudevents+json".equals(contentType);
      var all = Json.readTexts(isStructured ? text() : null, "data");
      return id.toString().equals(all.get("id")) && key.equals(all.get("partitionkey"))
          ? new Message(id, key, topic, type, time, all.get("datacontenttype"), headers,
              readData(all))
          : this;
    } catch (RuntimeException notOurs) {
      return this;
    }
  }

  private static byte[] readData(Map<String, String> event) {
    return event.containsKey("data")
        ? event.get("data").getBytes(UTF_8) : Base64.getDecoder().decode(event.get("data_base64"));
  }

  /** A header {@code postrider-NAME} takes precedence over the pair with that name. */
  private static Message build(Map<String, String> all, String own, byte[] body, String... pairs) {
    Map<String, String> known = new HashMap<>();
    Map<String, String> headers = new HashMap<>();
    for (int at = 0; at < pairs.length; at += 2) {
      known.put(pairs[at], pairs[at + 1]);
    }
    all.forEach((name, value) -> {
      if (name.startsWith("postrider-header-")) {
        headers.put(name.substring("postrider-header-".length()), value);
      } else if (name.startsWith("postrider-")) {
        known.put(name.substring("postrider-".length()), value);
      } else if (name.matches(own)) {
        headers.put(name, value);
      }
    });
    String id = known.get("id");
    String key = known.get("key");
    for (String name : List.of("topic", "id", "key")) {
      if (known.get(name) == null) {
        throw refuse("it lacks its " + name, id, key, null);
      }
    }
    headers.putAll(
        readPart("headers", id, key, () -> readTexts(Json.readTexts(known.get("headers"), null))));
    Instant time = known.get("time") == null
        ? null : readPart("time", id, key, () -> Instant.parse(known.get("time")));
    UUID uuid = readPart("id", id, key, () -> UUID.fromString(id));
    return new Message(uuid, key, known.get("topic"), known.get("type"), time,
        known.get("content-type"), Map.copyOf(headers), body == null ? new byte[0] : body);
  }

  private static Map<String, String> readTexts(Map<String, ?> headers) {
    Map<String, String> all = new HashMap<>();
    if (headers != null) {
      headers.forEach(
          (name, value) -> all.compute(name.toLowerCase(Locale.ROOT), (n, old) -> toText(value)));
    }
    return all;
  }

  // RabbitMQ's client has its own class for texts. The counters that brokers add are left out.
  private static String toText(Object value) {
    if (value instanceof List<?> list) {
      return list.isEmpty() ? null : toText(list.get(0));
    }
    return value instanceof byte[] bytes ? new String(bytes, UTF_8)
        : value == null || value instanceof Number || value instanceof Map
            ? null : value.toString();
  }

  private static Message decode(Supplier<Message> read) {
    return readPart("content", null, null, read);
  }

  private static <T> T readPart(String part, String id, String key, Supplier<T> read) {
    try {
      return read.get();
    } catch (PostriderException refusal) {
      throw refusal;
    } catch (RuntimeException error) {
      throw refuse("cannot read its " + part, id, key, error);
    }
  }

  private static PostriderException refuse(String problem, String id, String key, Exception cause) {
    var names = new StringJoiner(", ", " (", ")").setEmptyValue("");
    if (id != null) {
      names.add("id %.255s".formatted(id));
    }
    if (key != null) {
      names.add("key %.255s".formatted(key));
    }
    return new PostriderException("message.invalid",
        "the message is not one of Postrider's, or is damaged: " + problem + names, cause);
  }
}
