package postrider;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.URLEncoder;
import java.security.GeneralSecurityException;
import java.security.Key;
import java.security.KeyFactory;
import java.security.MessageDigest;
import java.security.PublicKey;
import java.security.Signature;
import java.security.spec.X509EncodedKeySpec;
import java.time.Instant;
import java.util.Arrays;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.UUID;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;

/**
 * Verifies the Standard Webhooks signature, which covers a request's id, time and body. That
 * standard's Java library takes the body as a string, so it would refuse binary payloads.
 */
public final class WebhookVerifier {
  private static final int TOLERANCE_SECONDS = 300;
  // A sink has at most this many keys, and each ed25519 check hashes the whole body.
  private static final int MAX_SIGNATURES = 16;
  // In base 64, these are the 12 bytes that precede an ed25519 key in X.509 (RFC 8410).
  private static final String X509_PREFIX = "MCowBQYDK2VwAyEA";
  private final List<Key> keys;

  /**
   * Takes the sink's shared secret ({@code whsec_}) or its public ed25519 key ({@code whpk_}), or
   * several keys during a rotation.
   */
  public WebhookVerifier(String... keys) {
    if (keys.length == 0 || Arrays.stream(keys).anyMatch(
        key -> key == null || !(key.startsWith("whsec_") || key.startsWith("whpk_")))) {
      throw new IllegalArgumentException(
          "a key must begin with whsec_, or with whpk_ for a public ed25519 key");
    }
    this.keys = Arrays.stream(keys).map(WebhookVerifier::parseKey).toList();
  }

  private static Key parseKey(String key) {
    String text = key.substring(key.indexOf('_') + 1).strip();
    byte[] bytes = Base64.getDecoder().decode(text);
    if (key.startsWith("whsec_")) {
      return new SecretKeySpec(bytes, "HmacSHA256");
    }
    if (bytes.length != 32) {
      throw new IllegalArgumentException("a whpk_ key must have 32 bytes in base 64");
    }
    try {
      var encoded = new X509EncodedKeySpec(Base64.getDecoder().decode(X509_PREFIX + text));
      return KeyFactory.getInstance("Ed25519").generatePublic(encoded);
    } catch (GeneralSecurityException error) {
      throw new IllegalArgumentException("cannot use the whpk_ key for ed25519", error);
    }
  }

  /**
   * Returns the event of a request that was signed in the last five minutes.
   *
   * @throws PostriderException {@code webhook.signature} for any other request; answer 401
   */
  public Message receive(Map<String, List<String>> headers, byte[] rawBody) {
    return check(headers, rawBody).unwrap();
  }

  /** Like {@link #receive}, but without the time, and a structured CloudEvent stays closed. */
  public Event verify(Map<String, List<String>> headers, byte[] rawBody) {
    Message event = check(headers, rawBody);
    return new Event(event.id(), event.key(), event.topic(), event.type(), event.contentType(),
        event.headers(), event.payload());
  }

  /** For tests: returns the headers with which the relay would send the event's payload. */
  public Map<String, List<String>> sign(Event event) {
    String id = (event.id() == null ? UUID.randomUUID() : event.id()).toString();
    Instant now = Instant.now();
    var fields = new HashMap<>(Map.of(
        "key", event.key(), "topic", event.topic(), "type", event.type(), "time", now.toString()));
    event.headers().forEach((name, value) -> fields.put("header-" + name, value));
    Map<String, List<String>> all = new HashMap<>();
    fields.forEach((name, value) ->
        all.put("postrider-" + name, List.of(URLEncoder.encode(value, UTF_8).replace("+", "%20"))));
    Key secret = keys.stream().filter(SecretKeySpec.class::isInstance).findFirst().orElseThrow(
        () -> new IllegalStateException("a public key cannot sign; use a whsec_ key in tests"));
    String signature =
        computeSignature(secret, id + "." + now.getEpochSecond() + ".", event.payload());
    all.putAll(Map.of("content-type", List.of(event.contentType()), "webhook-id", List.of(id),
        "webhook-timestamp", List.of(Long.toString(now.getEpochSecond())),
        "webhook-signature", List.of(signature)));
    return all;
  }

  // Spring passes null for an empty body.
  private Message check(Map<String, List<String>> headers, byte[] body) {
    byte[] rawBody = body == null ? new byte[0] : body;
    Map<String, String> all = new HashMap<>();
    headers.forEach((name, list) -> all.put(name.toLowerCase(Locale.ROOT), String.join(" ", list)));
    String message = "the request has no valid signature; check the key, clock and raw body";
    try {
      String id = all.getOrDefault("webhook-id", "");
      long time = Long.parseLong(all.get("webhook-timestamp"));
      long now = Instant.now().getEpochSecond();
      String signatures = all.getOrDefault("webhook-signature", "");
      if (time >= now - TOLERANCE_SECONDS && time <= now + TOLERANCE_SECONDS && keys.stream()
          .anyMatch(key -> isSigned(key, id + "." + time + ".", rawBody, signatures))) {
        // It refuses a dot in the id, which would move the border between the signed parts.
        UUID.fromString(id);
        return Message.readHttp("webhook-id", "", all, rawBody);
      }
    } catch (IllegalArgumentException malformed) {
      throw new PostriderException("webhook.signature", message, malformed);
    }
    throw new PostriderException("webhook.signature", message);
  }

  private static boolean isSigned(Key key, String prefix, byte[] body, String given) {
    if (key instanceof PublicKey publicKey) {
      return Arrays.stream(given.split(" ")).limit(MAX_SIGNATURES).anyMatch(
          one -> one.startsWith("v1a,") && isEd25519(publicKey, prefix, body, one.substring(4)));
    }
    byte[] expected = computeSignature(key, prefix, body).getBytes(UTF_8);
    return Arrays.stream(given.split(" "))
        .anyMatch(one -> MessageDigest.isEqual(expected, one.getBytes(UTF_8)));
  }

  private static boolean isEd25519(PublicKey key, String prefix, byte[] body, String signature) {
    try {
      var verifier = Signature.getInstance("Ed25519");
      verifier.initVerify(key);
      verifier.update(prefix.getBytes(UTF_8));
      verifier.update(body);
      return verifier.verify(Base64.getDecoder().decode(signature));
    } catch (GeneralSecurityException | IllegalArgumentException malformed) {
      return false;
    }
  }

  private static String computeSignature(Key key, String prefix, byte[] body) {
    try {
      Mac mac = Mac.getInstance(key.getAlgorithm());
      mac.init(key);
      mac.update(prefix.getBytes(UTF_8));
      return "v1," + Base64.getEncoder().encodeToString(mac.doFinal(body));
    } catch (GeneralSecurityException error) {
      throw new IllegalStateException("every Java platform has HmacSHA256", error);
    }
  }
}
