using System.Diagnostics;
using System.Globalization;
using System.Text.Json;
using System.Text.Json.Serialization;

namespace Postrider;

/// <summary>An event to append.</summary>
/// <param name="Key">What the event is about. Events of one key are delivered in commit order.</param>
/// <param name="Topic">Where the event goes.</param>
/// <param name="Type">What happened.</param>
/// <param name="Payload">Bytes are sent as they are. Anything else, even a string, is serialised as JSON.</param>
public sealed record OutboxEvent(string Key, string Topic, string Type, object? Payload)
{
    internal static readonly JsonSerializerOptions WebJson = new(JsonSerializerDefaults.Web);

    /// <summary>Creates an event whose key is an integer.</summary>
    public OutboxEvent(long key, string topic, string type, object? payload)
        : this(key.ToString(CultureInfo.InvariantCulture), topic, type, payload) { }

    /// <summary>Creates an event whose key is a UUID.</summary>
    public OutboxEvent(Guid key, string topic, string type, object? payload)
        : this(key.ToString(), topic, type, payload) { }

    /// <summary>Your own id. By default the event gets a new one.</summary>
    public Guid? Id { get; init; }

    /// <summary>By default <c>application/json</c>, or <c>application/octet-stream</c> for bytes.</summary>
    public string? ContentType { get; init; }

    /// <summary>Without a <c>traceparent</c> here, the event gets that of <see cref="Activity.Current"/>.</summary>
    public IReadOnlyDictionary<string, string>? Headers { get; init; }

    /// <summary>The time that <see cref="WithNotBefore(DateTimeOffset)"/> has set, in UTC.</summary>
    // No public setter: C# would convert a DateTime of no kind silently, as local time.
    [JsonInclude]
    public DateTimeOffset? NotBefore { get; internal init; }

    /// <summary>Returns a copy that waits in the database until this time, and can be cancelled meanwhile.</summary>
    public OutboxEvent WithNotBefore(DateTimeOffset time) => this with { NotBefore = time.ToUniversalTime() };

    /// <summary>The same for a time whose kind is UTC or local. An unspecified kind is refused.</summary>
    public OutboxEvent WithNotBefore(DateTime time) => time.Kind == DateTimeKind.Unspecified
        ? throw new PostriderException("append.invalid", "The time has no zone. Set it with DateTime.SpecifyKind.")
        : WithNotBefore(new DateTimeOffset(time.ToUniversalTime()));

    internal (byte[] Bytes, string ContentType) EncodePayload(JsonSerializerOptions? options)
    {
        var bytes = Payload switch
        {
            ReadOnlyMemory<byte> memory => memory.ToArray(),
            Memory<byte> memory => memory.ToArray(),
            ArraySegment<byte> segment => segment.ToArray(),
            _ => Payload as byte[],
        };
        return bytes is null
            ? (JsonSerializer.SerializeToUtf8Bytes(Payload, options ?? WebJson), ContentType ?? "application/json")
            : (bytes, ContentType ?? "application/octet-stream");
    }

    internal IReadOnlyDictionary<string, string>? AddTrace()
    {
        if (Activity.Current is not { IdFormat: ActivityIdFormat.W3C, Id: { } parent } activity
            || Headers?.Keys.Contains("traceparent", StringComparer.OrdinalIgnoreCase) == true)
        {
            return Headers;
        }
        var headers = Headers?.ToDictionary() ?? [];
        headers["traceparent"] = parent;
        if (activity.TraceStateString is { Length: > 0 } state) headers.TryAdd("tracestate", state);
        return headers;
    }
}
