package postrider;

import java.io.ByteArrayOutputStream;
import java.nio.ByteBuffer;
import java.time.Instant;
import java.time.format.DateTimeFormatter;
import java.time.format.DateTimeFormatterBuilder;
import java.util.Base64;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.regex.Pattern;

/** The JSON in which events go to the database and back. Payloads are never parsed. */
final class EventJson {
  private static final Instant LAST_TIME = Instant.parse("9999-12-31T23:59:59.999Z");
  private static final DateTimeFormatter MILLISECONDS =
      new DateTimeFormatterBuilder().appendInstant(3).toFormatter();
  // A text of 1 to 255 printable ASCII characters without an escape.
  private static final String PLAIN = "\"[ !#-\\[\\]-~]{1,255}\"";
  private static final String TRACE = "\"trace(?:parent|state)\":" + PLAIN;
  private static final Pattern USUAL = Pattern.compile("\\[\\{\"key\":" + PLAIN
      + ",\"topic\":" + PLAIN + ",\"type\":" + PLAIN + ",\"content_type\":" + PLAIN
      + ",(?:\"headers\":\\{" + TRACE + "(?:," + TRACE + ")?\\},)?\"base64\":\"");
  private static final int MAX_PAYLOAD_BYTES = 1 << 24;

  private EventJson() {}

  /** Encodes events. SQLite cannot decode base 64, so its ids and payloads go into a blob. */
  static String encode(List<Event> events, ByteArrayOutputStream blob) {
    var json = new StringBuilder(512).append('[');
    for (Event event : events) {
      if ("application/json".equals(event.contentType()) && !Json.looksValid(event.text())) {
        throw new PostriderException("append.invalid",
            "the payload is not JSON; encode it with an EventType, or set its content type");
      }
      write(json.append(json.length() == 1 ? "{" : ",{"), "key", event.key());
      write(json, "topic", event.topic());
      write(json, "type", event.type());
      write(json, "content_type", event.contentType());
      Map<String, String> headers = Trace.addTo(event.headers());
      if (!headers.isEmpty()) {
        json.append("\"headers\":{");
        headers.forEach((name, value) -> write(json, name, value));
        json.insert(json.length() - 1, '}');
      }
      if (event.id() != null) {
        write(json, "id", event.id().toString());
      }
      if (event.notBefore() != null) {
        write(json, "not_before", formatTime(event.notBefore()));
      }
      if (blob == null) {
        json.append("\"base64\":\"" + Base64.getEncoder().encodeToString(event.payload()) + "\"}");
      } else {
        json.append("\"at\":" + blob.size() + ",\"length\":" + event.payload().length + "}");
        blob.writeBytes(toBytes(event.id()));
        blob.writeBytes(event.payload());
      }
    }
    return json.append(']').toString();
  }

  /** Marks the JSON of one event that PostgreSQL cannot refuse, and so need not parse. */
  static String markIfUsual(String json) {
    boolean isUsual = json.length() <= MAX_PAYLOAD_BYTES && USUAL.matcher(json).lookingAt();
    return isUsual ? "\t\r\t" + json : json;
  }

  // Rounds up, so that no event is early.
  private static String formatTime(Instant time) {
    if (time.isAfter(LAST_TIME)) {
      throw new PostriderException("append.invalid", "notBefore must be before the year 10000");
    }
    return MILLISECONDS.format(time.plusNanos(999_999));
  }

  static byte[] toBytes(UUID id) {
    return ByteBuffer.allocate(16)
        .putLong(id.getMostSignificantBits()).putLong(id.getLeastSignificantBits()).array();
  }

  private static void write(StringBuilder json, String name, String value) {
    if (name == null || value == null) {
      throw new PostriderException("append.invalid", name + " is null; give it a value");
    }
    quote(quote(json, name).append(':'), value).append(',');
  }

  /** Encoding would replace half of a pair with a question mark. */
  static String checkSurrogates(String text) {
    if (text.codePoints().anyMatch(point -> Character.getType(point) == Character.SURROGATE)) {
      throw new PostriderException("append.invalid", "a text has half of a surrogate pair");
    }
    return text;
  }

  // Writes ASCII only, because drivers can be set to send varchar (SQL Server) or latin1 (MySQL).
  private static StringBuilder quote(StringBuilder json, String text) {
    json.append('"');
    for (char c : checkSurrogates(text).toCharArray()) {
      if (c < ' ' || c > '~' || c == '"' || c == '\\') {
        json.append("\\u").append(HexFormat.of().toHexDigits(c));
      } else {
        json.append(c);
      }
    }
    return json.append('"');
  }

  /** Decodes the database's list of events. */
  static List<Event> decode(String json) {
    return Json.split(json).stream().map(text -> {
      var row = Json.readTexts(text, "headers");
      Instant due = row.containsKey("not_before") ? Instant.parse(row.get("not_before")) : null;
      return new Event(UUID.fromString(row.get("id")), row.get("key"), row.get("topic"),
          row.get("type"), row.get("content_type"), Json.readTexts(row.get("headers"), null),
          HexFormat.of().parseHex(row.get("hex")), due);
    }).toList();
  }
}
