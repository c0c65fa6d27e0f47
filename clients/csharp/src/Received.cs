using System.Globalization;
using System.Text;
using System.Text.Json;
using System.Text.RegularExpressions;
using Texts = System.Collections.Generic.Dictionary<string, string>;

namespace Postrider;

/// <summary>
/// Reads the event from what a broker's client delivers, and refuses any other message with
/// <c>message.invalid</c>. A header's value may be text, bytes or a list of texts.
/// </summary>
public static class Received
{
    internal static readonly JsonDocumentOptions AnyDepth = new() { MaxDepth = int.MaxValue };
    private static readonly string[] Required = ["topic", "id", "key", "type"];
    private const string Trace = "^(traceparent|tracestate)$";

    /// <summary>Reads a record of Kafka.</summary>
    public static StoredEvent FromKafka<T>(
        string key, IEnumerable<KeyValuePair<string, T>>? headers, ReadOnlyMemory<byte> value) => Decode(() =>
    {
        var all = ReadTexts(headers);
        return Unwrap(Build(
            new() { ["key"] = key, ["content-type"] = all.GetValueOrDefault("content-type", "") }, all, "^(?!ce_|content-type$)", value));
    });

    /// <summary>Reads a message of Azure Service Bus. Pass its application properties.</summary>
    public static StoredEvent FromServiceBus<T>(
        string id, string sessionId, string subject, string contentType,
        IEnumerable<KeyValuePair<string, T>>? properties, ReadOnlyMemory<byte> body) => Decode(() => Unwrap(Build(
            new() { ["id"] = id, ["key"] = sessionId, ["type"] = subject, ["content-type"] = contentType },
            ReadTexts(properties), "^(?!cloudevents[:_]|diagnostic-id$)", body)));

    /// <summary>Reads a message of RabbitMQ's queues or streams.</summary>
    public static StoredEvent FromRabbitMQ<T>(
        string? id, string? type, string? contentType, IEnumerable<KeyValuePair<string, T>>? headers,
        ReadOnlyMemory<byte> body) => Decode(() => Unwrap(Build(
            new() { ["id"] = id ?? "", ["type"] = type ?? "", ["content-type"] = contentType ?? "" },
            ReadTexts(headers), "^(?!cloudevents[:_])", body.ToArray())));

    /// <summary>Reads a message of JetStream.</summary>
    public static StoredEvent FromNats<T>(IEnumerable<KeyValuePair<string, T>>? headers, ReadOnlyMemory<byte> data) =>
        Decode(() => Unwrap(ReadHttp("nats-msg-id", [], ReadTexts(headers), data)));

    /// <summary>Reads the fields of a stream's entry.</summary>
    public static StoredEvent FromRedis(IReadOnlyDictionary<string, byte[]> fields) => Decode(() =>
    {
        var named = fields.Where(field => field.Key != "payload").ToDictionary(
            field => Regex.IsMatch(field.Key, Trace) ? field.Key : $"postrider-{field.Key}", field => field.Value);
        var one = Build([], ReadTexts(named), Trace, default);
        return Unwrap(one with { Payload = ReadPart("payload", $"{one.Id}", one.Key, () => fields["payload"]) });
    });

    /// <summary>Reads a message of SQS. Pass the <c>StringValue</c> of each of its attributes.</summary>
    public static StoredEvent FromSqs(IEnumerable<KeyValuePair<string, string>> attributes, string body) => Decode(() =>
    {
        var all = ReadTexts(attributes);
        var id = all.GetValueOrDefault("postrider-id");
        var key = all.GetValueOrDefault("postrider-key");
        ReadPart("attributes", id, key, () => AddPacked(all, all.GetValueOrDefault("postrider-attributes")));
        var payload = all.GetValueOrDefault("postrider-body") switch
        {
            "base64" => ReadPart("body", id, key, () => Convert.FromBase64String(body)),
            "empty" => [],
            _ => Encoding.UTF8.GetBytes(body),
        };
        return Unwrap(Build(new() { ["content-type"] = all.GetValueOrDefault("content-type", "") }, all, "^(?!ce-|content-type$)", payload));
    });

    /// <summary>Reads the JSON text of one event of the HTTP feed.</summary>
    public static StoredEvent FromFeed(string json) => Decode(() =>
    {
        var (all, data) = ReadCloudEvent(Encoding.UTF8.GetBytes(json));
        var known = new Texts(all) { ["content-type"] = all.GetValueOrDefault("datacontenttype", "") };
        if (all.TryGetValue("eventid", out var id)) known["id"] = id;
        if (all.TryGetValue("subject", out var key)) known["key"] = key;
        return Build(known, all, Trace, data);
    });

    internal static StoredEvent ReadHttp(string idName, Texts known, Texts all, ReadOnlyMemory<byte> body)
    {
        if (all.TryGetValue(idName, out var id)) known["id"] = id;
        known["content-type"] = all.GetValueOrDefault("content-type", "");
        var decoded = all.ToDictionary(one => one.Key, one => IsOurs(one.Key) ? Uri.UnescapeDataString(one.Value) : one.Value);
        return Build(known, decoded, Trace, body);
    }

    /// <summary>Leaves out other values than texts, such as the counters that brokers add.</summary>
    private static Texts ReadTexts<T>(IEnumerable<KeyValuePair<string, T>>? headers)
    {
        var all = new Texts();
        foreach (var (name, value) in headers ?? [])
        {
            var text = value is byte[] bytes ? Encoding.UTF8.GetString(bytes)
                : value is IEnumerable<string> list ? string.Join(' ', list) : value as string;
            if (text is not null) all[name.ToLowerInvariant()] = text;
        }
        return all;
    }

    /// <summary>Opens the relay's CloudEvent. One that is the application's own payload stays closed.</summary>
    internal static StoredEvent Unwrap(StoredEvent one)
    {
        if (one.ContentType != "application/cloudevents+json") return one;
        try
        {
            var (all, data) = ReadCloudEvent(one.Payload);
            var isOurs = all["id"] == $"{one.Id}" && all["partitionkey"] == one.Key;
            return isOurs ? one with { ContentType = all["datacontenttype"], Payload = data } : one;
        }
        catch (Exception error) when (IsDamage(error))
        {
            return one;
        }
    }

    private static (Texts Attributes, byte[] Data) ReadCloudEvent(ReadOnlyMemory<byte> json)
    {
        using var document = JsonDocument.Parse(json, AnyDepth);
        var all = document.RootElement.EnumerateObject()
            .Where(one => one.Name != "data").DistinctBy(one => one.Name).ToDictionary(one => one.Name, one => $"{one.Value}");
        return (all, document.RootElement.TryGetProperty("data", out var data)
            ? Encoding.UTF8.GetBytes(data.GetRawText()) : Convert.FromBase64String(all["data_base64"]));
    }

    /// <summary>A header <c>postrider-NAME</c> takes precedence over <c>known[NAME]</c>.</summary>
    private static StoredEvent Build(Texts known, Texts all, string ownNames, ReadOnlyMemory<byte> body)
    {
        var own = new Texts(StringComparer.OrdinalIgnoreCase);
        foreach (var (name, value) in all)
        {
            if (name.StartsWith("postrider-header-", StringComparison.Ordinal)) own[name["postrider-header-".Length..]] = value;
            else if (IsOurs(name)) known[name["postrider-".Length..]] = value;
            else if (Regex.IsMatch(name, ownNames)) own[name] = value;
        }
        var id = known.GetValueOrDefault("id");
        var key = known.GetValueOrDefault("key");
        if (Array.Find(Required, name => known.GetValueOrDefault(name) is null) is { } absent) throw Refuse($"it lacks its {absent}", id, key);
        ReadPart("headers", id, key, () => AddPacked(own, known.GetValueOrDefault("headers")));
        var guid = ReadPart("id", id, key, () => Guid.Parse(known["id"]));
        return new(guid, known["key"], known["topic"], known["type"], known["content-type"], own, body)
        {
            Time = known.TryGetValue("time", out var time)
                ? ReadPart("time", id, key, () => DateTimeOffset.Parse(time, CultureInfo.InvariantCulture)) : null,
        };
    }

    private static Texts AddPacked(Texts all, string? json)
    {
        var packed = JsonSerializer.Deserialize(json ?? "{}", OwnJson.Default.DictionaryStringString);
        foreach (var (name, value) in ReadTexts(packed)) all[name] = value;
        return all;
    }

    private static bool IsOurs(string name) => name.StartsWith("postrider-", StringComparison.Ordinal);

    private static bool IsDamage(Exception error) =>
        error is KeyNotFoundException or FormatException or JsonException or InvalidOperationException or ArgumentException;

    private static StoredEvent Decode(Func<StoredEvent> read) => ReadPart("content", null, null, read);

    private static T ReadPart<T>(string part, string? id, string? key, Func<T> read)
    {
        try
        {
            return read();
        }
        catch (Exception error) when (IsDamage(error))
        {
            throw Refuse($"cannot read its {part}", id, key, error);
        }
    }

    private static PostriderException Refuse(string problem, string? id, string? key, Exception? cause = null)
    {
        var names = string.Join(", ", new[] { (Name: "id", Text: id), (Name: "key", Text: key) }
            .Where(one => !string.IsNullOrEmpty(one.Text)).Select(one => $"{one.Name} {string.Concat(one.Text!.Take(255))}"));
        var message = $"The message is not one of Postrider's, or is damaged: {problem}";
        return new("message.invalid", names.Length > 0 ? $"{message} ({names})." : $"{message}.", cause);
    }
}
