using System.Globalization;
using System.Security.Cryptography;
using System.Text;
using System.Text.Json;

namespace Postrider;

/// <summary>Verifies the Standard Webhooks signature, which covers a request's id, time and body.</summary>
public sealed class WebhookVerifier
{
    private const string KeyPrefix = "whsec_";
    private const int ToleranceSeconds = 300;
    private readonly byte[][] _keys;

    /// <summary>Takes the sink's <c>whsec_…</c> key, or several during a rotation.</summary>
    public WebhookVerifier(params string[] keys)
    {
        if (keys.Any(key => key?.Split('_')[0] is "whpk" or "whsk"))
        {
            throw new ArgumentException(".NET has no ed25519. Add a whsec_ key to the sink, and pass that key.", nameof(keys));
        }
        _keys = [.. keys.DefaultIfEmpty().Select(key =>
            key?.StartsWith(KeyPrefix, StringComparison.Ordinal) == true
            && Convert.FromBase64String(key[KeyPrefix.Length..]) is { Length: >= 24 } bytes
                ? bytes
                : throw new ArgumentException("A key must be whsec_ and at least 24 bytes in base 64.", nameof(keys)))];
    }

    /// <summary>Like <see cref="VerifyAsync"/>, and also opens a structured CloudEvent.</summary>
    public async Task<StoredEvent> ReceiveAsync<T>(
        IEnumerable<KeyValuePair<string, T>> headers, Stream body, CancellationToken cancellationToken = default) =>
        Received.Unwrap(await VerifyAsync(headers, body, cancellationToken).ConfigureAwait(false));

    /// <summary>For tests: returns the content with which the relay would send the event. It has all headers.</summary>
    public HttpContent Sign(OutboxEvent outboxEvent, JsonSerializerOptions? jsonOptions = null)
    {
        var (payload, contentType) = outboxEvent.EncodePayload(jsonOptions);
        var id = outboxEvent.Id ?? Guid.NewGuid();
        var now = DateTimeOffset.UtcNow;
        var content = new ByteArrayContent(payload);
        void Add(string name, string value) => content.Headers.Add($"postrider-{name}", Uri.EscapeDataString(value));
        Add("key", outboxEvent.Key);
        Add("topic", outboxEvent.Topic);
        Add("type", outboxEvent.Type);
        Add("time", $"{now:O}");
        foreach (var (name, value) in outboxEvent.Headers?.AsEnumerable() ?? []) Add($"header-{name}", value);
        content.Headers.TryAddWithoutValidation("content-type", contentType);
        content.Headers.Add("webhook-id", $"{id}");
        content.Headers.Add("webhook-timestamp", $"{now.ToUnixTimeSeconds()}");
        content.Headers.Add("webhook-signature", ComputeSignature(_keys[0], $"{id}.{now.ToUnixTimeSeconds()}.", payload));
        return content;
    }

    /// <summary>Reads the raw body to its end, and calls <see cref="Verify"/>.</summary>
    public async Task<StoredEvent> VerifyAsync<T>(
        IEnumerable<KeyValuePair<string, T>> headers, Stream body, CancellationToken cancellationToken = default)
    {
        using var bytes = new MemoryStream();
        await body.CopyToAsync(bytes, cancellationToken).ConfigureAwait(false);
        return Verify(headers, bytes.ToArray());
    }

    /// <summary>Returns the event of a request that was signed in the last five minutes.</summary>
    /// <typeparam name="T">A string or a list of strings, as in <c>HttpRequest.Headers</c>.</typeparam>
    /// <exception cref="PostriderException"><c>webhook.signature</c> for any other request. Answer 401.</exception>
    public StoredEvent Verify<T>(IEnumerable<KeyValuePair<string, T>> headers, ReadOnlyMemory<byte> body)
    {
        var all = new Dictionary<string, string>();
        foreach (var (name, value) in headers)
        {
            all[name.ToLowerInvariant()] = value is IEnumerable<string> values ? string.Join(' ', values) : $"{value}";
        }
        string Read(string name) => all.GetValueOrDefault(name, "");
        var time = Read("webhook-timestamp");
        if (Guid.TryParseExact(Read("webhook-id"), "D", out _)
            && long.TryParse(time, NumberStyles.None, CultureInfo.InvariantCulture, out var seconds)
            && Math.Abs(DateTimeOffset.UtcNow.ToUnixTimeSeconds() - seconds) <= ToleranceSeconds
            && _keys.Any(key => IsSigned(key, $"{Read("webhook-id")}.{time}.", body.Span, Read("webhook-signature"))))
        {
            return Received.ReadHttp("webhook-id", new() { ["key"] = "", ["topic"] = "", ["type"] = "" }, all, body);
        }
        throw new PostriderException(
            "webhook.signature", "The request has no valid signature. Check the key, the clock and the raw body.");
    }

    private static bool IsSigned(byte[] key, string prefix, ReadOnlySpan<byte> body, string signatures)
    {
        var expected = Encoding.UTF8.GetBytes(ComputeSignature(key, prefix, body));
        return signatures.Split(' ')
            .Any(given => CryptographicOperations.FixedTimeEquals(Encoding.UTF8.GetBytes(given), expected));
    }

    private static string ComputeSignature(byte[] key, string prefix, ReadOnlySpan<byte> body)
    {
        using var hmac = IncrementalHash.CreateHMAC(HashAlgorithmName.SHA256, key);
        hmac.AppendData(Encoding.UTF8.GetBytes(prefix));
        hmac.AppendData(body);
        return $"v1,{Convert.ToBase64String(hmac.GetHashAndReset())}";
    }
}
