using System.Text.Json;

namespace Postrider;

/// <summary>An event that was appended or delivered.</summary>
public sealed record StoredEvent(
    Guid Id, string Key, string Topic, string Type, string ContentType,
    IReadOnlyDictionary<string, string> Headers, ReadOnlyMemory<byte> Payload)
{
    /// <summary>Set by <see cref="Outbox.AppendedAsync"/>, for an event that waits.</summary>
    public DateTimeOffset? NotBefore { get; init; }

    /// <summary>Set for a received event: when it was appended.</summary>
    public DateTimeOffset? Time { get; init; }

    /// <summary>Deserialises the payload, by default with ASP.NET Core's conventions.</summary>
    public T? ReadJson<T>(JsonSerializerOptions? options = null) =>
        JsonSerializer.Deserialize<T>(Payload.Span, options ?? OutboxEvent.WebJson);
}
