package postrider;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.net.URI;
import java.net.URLEncoder;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Predicate;

/**
 * Where {@link Inbox#readFeed} reads.
 *
 * @param url like {@code https://orders.example/feed}; its query may have filters
 * @param token null if the feed is open
 * @param restartWhenGone starts at the oldest event, instead of failing with {@code reader.gone}
 */
public record Feed(URI url, String token, boolean restartWhenGone) {
  static final System.Logger LOG = System.getLogger("postrider");

  /** A cursor, and the event that comes with it, or null. */
  record Step(String cursor, Message event) {}

  /** What a reader keeps between its requests. */
  static final class Client {
    final HttpClient http = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    boolean mustAcknowledge;
    String acknowledged = "";
  }

  /** Names a feed whose reader fails if it has missed events. */
  public Feed(String url, String token) {
    this(URI.create(url), token, false);
  }

  @Override
  public String toString() {
    return "Feed[" + url + "]";
  }

  /** Returns the same text for all addresses that select the same events of a feed. */
  String readFilter() {
    return "?" + String.join("&", Arrays.stream(Objects.toString(url.getRawQuery(), "").split("&"))
        .filter(one -> one.matches("(?!pagesizehint=|timeout=).+")).sorted().toList());
  }

  private HttpRequest.Builder buildRequest(String route, String cursor) {
    var request = HttpRequest.newBuilder(url.resolve(
        url.getRawPath().replaceAll("/+$", "") + route + URLEncoder.encode(cursor, UTF_8)));
    return token == null ? request : request.header("Authorization", "Bearer " + token.strip());
  }

  /** The cursor must be committed. A failure only delays retention. */
  void acknowledge(Client client, String cursor) throws InterruptedException {
    if (!client.mustAcknowledge || cursor.isEmpty() || cursor.equals(client.acknowledged)) {
      return;
    }
    var request = buildRequest("/ack?cursor=", cursor).POST(HttpRequest.BodyPublishers.noBody());
    var call = client.http.sendAsync(request.build(), HttpResponse.BodyHandlers.discarding());
    try {
      int status = call.get(1, TimeUnit.MINUTES).statusCode();
      if (status >= 300) {
        throw new IOException("status " + status);
      }
      client.acknowledged = cursor;
    } catch (ExecutionException | TimeoutException | IOException error) {
      LOG.log(System.Logger.Level.WARNING, "cannot acknowledge the feed's cursor: " + error);
    } finally {
      call.cancel(true);
    }
  }

  /** Uses HTTP Feeds, whose one cursor covers all partitions. Retries what a retry can cure. */
  List<Step> fetch(Client client, String cursor) throws InterruptedException {
    String query = url.getRawQuery() == null ? "" : url.getRawQuery() + "&";
    var request = buildRequest("/cloudevents?" + query + "timeout=15000&lastEventId=", cursor);
    for (long pauseMs = 250; ; pauseMs = Math.min(2 * pauseMs, 30_000)) {
      // A request's own time-out does not cover the body.
      var call = client.http.sendAsync(request.build(), HttpResponse.BodyHandlers.ofString(UTF_8));
      try {
        var response = call.get(1, TimeUnit.MINUTES);
        client.mustAcknowledge = response.headers().firstValue("postrider-keep-cursor").isPresent();
        String asked = response.headers().firstValue("retry-after").orElse("");
        if (asked.matches("\\d{1,4}")) {
          pauseMs = Math.max(pauseMs, Long.parseLong(asked) * 1000);
        }
        return readSteps(response, cursor);
      } catch (ExecutionException | TimeoutException | IOException
          | IllegalArgumentException error) {
        LOG.log(System.Logger.Level.WARNING, "cannot read the feed; retrying: " + error);
      } finally {
        call.cancel(true);
      }
      Thread.sleep(pauseMs);
    }
  }

  private List<Step> readSteps(HttpResponse<String> response, String before) throws IOException {
    int status = response.statusCode();
    String text = response.body();
    if (status == 200) {
      List<Step> steps = new ArrayList<>();
      String cursor = before;
      for (String event : Json.split(text)) {
        cursor = Json.readTexts(event, "data").get("id");
        steps.add(new Step(cursor, Message.fromFeed(event)));
      }
      response.headers().firstValue("postrider-cursor").filter(Predicate.isEqual(cursor).negate())
          .ifPresent(last -> steps.add(new Step(last, null)));
      return steps;
    }
    if (status == 503 && text.contains("\"no_match_yet\"")) {
      return List.of(new Step(Json.readTexts(text, null).get("cursor"), null));
    }
    String message = "the feed answered %d: %.500s".formatted(status, text.strip());
    if (List.of(408, 425, 429).contains(status) || status >= 500) {
      throw new IOException(message);
    }
    if (status != 410 || !restartWhenGone) {
      throw new PostriderException(status == 410 ? "reader.gone" : "reader.refused", message);
    }
    LOG.log(System.Logger.Level.WARNING, "the feed has lost the saved cursor; reading it again");
    return List.of(new Step("", null));
  }
}
