package postrider;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNullElse;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonPrimitive;
import com.google.gson.JsonSerializer;
import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanContext;
import io.opentelemetry.api.trace.TraceFlags;
import io.opentelemetry.api.trace.TraceState;
import io.opentelemetry.context.Context;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Base64;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;

/** The test program of clients/kit: a JSON request on each line of stdin, its answer on stdout. */
final class Kit {
  private static final JsonSerializer<byte[]> BASE64 =
      (bytes, type, context) -> new JsonPrimitive(Base64.getEncoder().encodeToString(bytes));
  private static final JsonSerializer<Instant> TIME =
      (time, type, context) -> new JsonPrimitive(time.toString());
  private static final Gson GSON = new GsonBuilder().disableHtmlEscaping()
      .registerTypeAdapter(byte[].class, BASE64).registerTypeAdapter(Instant.class, TIME)
      .setFieldNamingStrategy(field -> field.getName().replace("payload", "base64")).create();

  public static void main(String[] args) throws IOException {
    var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    var output = new PrintStream(System.out, true, UTF_8);
    for (String line = input.readLine(); line != null; line = input.readLine()) {
      try {
        output.println(GSON.toJson(Map.of("results", answer(GSON.fromJson(line, Request.class)))));
      } catch (Exception thrown) {
        Throwable error = thrown instanceof ExecutionException ? thrown.getCause() : thrown;
        String code = error instanceof PostriderException ours ? ours.code() : "other";
        output.println(GSON.toJson(Map.of("error", code, "message", error.toString())));
      }
    }
  }

  private static Object answer(Request request) throws Exception {
    return switch (request.op()) {
      case "transaction" -> runCopies(request);
      case "verify" -> List.of(verify(request));
      case "decode" -> List.of(decode(request));
      case "sign" -> List.of(sign(request));
      case "tsql" ->
          GSON.toJsonTree(Statements.sqlServer(request.schema())).getAsJsonObject()
              .asMap().values().toArray();
      case "bench" -> bench(request);
      default -> throw new IllegalArgumentException(request.op());
    };
  }

  private static List<Object> runCopies(Request request) throws Exception {
    var steps = new Steps(request.db().open(), new Outbox(
        requireNonNullElse(request.schema(), "postrider"),
        requireNonNullElse(request.outbox(), "outbox")));
    Callable<List<Object>> work = () -> steps.run(request);
    if (request.traceparent() != null) {
      String[] parts = request.traceparent().split("-");
      var span = SpanContext.create(
          parts[1], parts[2], TraceFlags.fromHex(parts[3], 0), TraceState.getDefault());
      work = Context.root().with(Span.wrap(span)).wrap(work);
    }
    var threads = Executors.newCachedThreadPool();
    var copies = threads.invokeAll(Collections.nCopies(Math.max(1, request.copies()), work));
    threads.shutdown();
    List<Object> results = new ArrayList<>();
    for (var copy : copies) {
      results.addAll(copy.get());
    }
    return results;
  }

  private static Map<String, List<String>> listHeaders(Request request) {
    Map<String, List<String>> headers = new HashMap<>();
    request.headers().forEach((name, value) -> headers.put(name, List.of(value)));
    return headers;
  }

  private static Event verify(Request request) {
    byte[] body = Base64.getDecoder().decode(request.base64());
    return new WebhookVerifier(request.keys()).verify(listHeaders(request), body);
  }

  private static Object sign(Request request) {
    Event event = request.event().toEvent();
    Map<String, String> headers = new HashMap<>();
    new WebhookVerifier(request.keys()).sign(event)
        .forEach((name, values) -> headers.put(name, values.get(0)));
    return Map.of("headers", headers, "base64", event.payload());
  }

  private static Message decode(Request raw) {
    byte[] body = Base64.getDecoder().decode(raw.base64());
    var all = raw.headers();
    return switch (raw.transport()) {
      case "webhook" -> new WebhookVerifier(raw.keys()).receive(listHeaders(raw), body);
      case "kafka" -> Message.fromKafka(raw.key(), all, body);
      case "servicebus" ->
          Message.fromServiceBus(raw.id(), raw.key(), raw.type(), raw.contentType(), all, body);
      case "rabbitmq" -> Message.fromRabbitMq(raw.id(), raw.type(), raw.contentType(), all, body);
      case "nats" -> Message.fromNats(listHeaders(raw), body);
      case "redis" -> {
        Map<String, Object> fields = new HashMap<>(all);
        fields.put("payload", body);
        yield Message.fromRedis(fields);
      }
      case "sqs" -> Message.fromSqs(all, new String(body, UTF_8));
      default -> Message.fromFeed(new String(body, UTF_8));
    };
  }

  private static long[][] bench(Request request) throws SQLException {
    var outbox = new Outbox();
    long[][] times = new long[2][request.count()];
    try (var tx = request.db().open().getConnection()) {
      tx.setAutoCommit(false);
      for (int at = 0; at < request.count(); at++) {
        long start = System.nanoTime();
        outbox.append(tx, request.event().toEvent());
        times[0][at] = System.nanoTime() - start;
        start = System.nanoTime();
        appendRaw(tx, request.event());
        times[1][at] = System.nanoTime() - start;
      }
      tx.rollback();
    }
    return times;
  }

  private static UUID appendRaw(Connection tx, Request.Given event) throws SQLException {
    String base64 = Base64.getEncoder().encodeToString(event.json().toString().getBytes(UTF_8));
    var row = Map.of("key", event.key().getAsString(), "topic", event.topic(), "type", event.type(),
        "content_type", "application/json", "base64", base64);
    try (var statement = tx.prepareStatement("SELECT postrider.outbox_append_many(?, ?)")) {
      statement.setString(1, GSON.toJson(List.of(row)));
      statement.setString(2, "fail");
      try (var rows = statement.executeQuery()) {
        rows.next();
        return UUID.fromString(rows.getString(1));
      }
    }
  }
}
