package postrider;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;

import java.nio.ByteBuffer;
import java.time.Instant;
import java.util.Arrays;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;

/**
 * An event. Events of one key are delivered in commit order.
 *
 * @param id null in a new event, unless you choose it
 * @param payload is not copied, so do not change it
 * @param notBefore null, unless the event waits for a time
 */
public record Event(UUID id, String key, String topic, String type, String contentType,
    Map<String, String> headers, byte[] payload, Instant notBefore) {

  /** Creates an event. The database checks its limits. */
  public Event {
    requireNonNull(payload, "payload");
    headers = Collections.unmodifiableMap(new LinkedHashMap<>(headers));
  }

  /** Creates an event that waits for no time. */
  public Event(UUID id, String key, String topic, String type, String contentType,
      Map<String, String> headers, byte[] payload) {
    this(id, key, topic, type, contentType, headers, payload, null);
  }

  /** Creates an event from JSON text, which is sent as it is. For objects, see EventType. */
  public static Event json(String key, String topic, String type, String json) {
    byte[] payload = EventJson.checkSurrogates(json).getBytes(UTF_8);
    return new Event(null, key, topic, type, "application/json", Map.of(), payload);
  }

  /** Creates an event with an integer key from JSON text. */
  public static Event json(long key, String topic, String type, String json) {
    return json(Long.toString(key), topic, type, json);
  }

  /** Creates an event with a UUID key from JSON text. */
  public static Event json(UUID key, String topic, String type, String json) {
    return json(key.toString(), topic, type, json);
  }

  /** Creates an event with the content type {@code application/octet-stream}. */
  public static Event bytes(String key, String topic, String type, byte[] payload) {
    return new Event(null, key, topic, type, "application/octet-stream", Map.of(), payload);
  }

  /** Returns a copy with your own id. */
  public Event withId(UUID id) {
    return new Event(id, key, topic, type, contentType, headers, payload, notBefore);
  }

  /** Returns a copy that waits in the database until this time. See {@link Outbox#cancel}. */
  public Event withNotBefore(Instant notBefore) {
    return new Event(id, key, topic, type, contentType, headers, payload, notBefore);
  }

  /** Returns a copy with another content type. */
  public Event withContentType(String contentType) {
    return new Event(id, key, topic, type, contentType, headers, payload, notBefore);
  }

  /** Returns a copy with one more header. */
  public Event withHeader(String name, String value) {
    var more = new LinkedHashMap<>(headers);
    more.put(name, value);
    return new Event(id, key, topic, type, contentType, more, payload, notBefore);
  }

  /** Returns the payload, decoded as UTF-8. */
  public String text() {
    return new String(payload, UTF_8);
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof Event event && values().equals(event.values());
  }

  @Override
  public int hashCode() {
    return values().hashCode();
  }

  // A record would compare the array's identity.
  private List<Object> values() {
    return Arrays.asList(
        id, key, topic, type, contentType, headers, ByteBuffer.wrap(payload), notBefore);
  }
}
