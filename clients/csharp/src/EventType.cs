using System.Globalization;
using System.Text.Json;

namespace Postrider;

/// <summary>Ties a topic and a name to the type of a payload. The name is by default that of the type.</summary>
public sealed class EventType<T>(string topic, string? name = null)
{
    /// <summary>Where its events go.</summary>
    public string Topic { get; } = topic;

    /// <summary>What its events have as their type.</summary>
    public string Name { get; } = name ?? typeof(T).Name;

    /// <summary>Returns an event to append.</summary>
    public OutboxEvent Create(string key, T payload) => new(key, Topic, Name, payload);

    /// <summary>Returns an event whose key is an integer or a <see cref="Guid"/>.</summary>
    public OutboxEvent Create(IFormattable key, T payload) => Create(key.ToString(null, CultureInfo.InvariantCulture), payload);

    /// <summary>Returns whether the event has this topic and name.</summary>
    public bool Matches(StoredEvent received) => received.Topic == Topic && received.Type == Name;

    /// <summary>Deserialises the payload of an event that matches.</summary>
    public T Read(StoredEvent received, JsonSerializerOptions? options = null) => Matches(received)
        ? received.ReadJson<T>(options)!
        : throw new PostriderException("message.invalid", $"The event is no {Name}. Ask Matches first.");
}
