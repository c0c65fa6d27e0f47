using System.Text.Encodings.Web;
using System.Text.Json;
using System.Text.Json.Nodes;
using System.Text.Json.Serialization;

namespace Postrider;

/// <summary>The package's own JSON, which must work in applications that have turned reflection off.</summary>
[JsonSerializable(typeof(Dictionary<string, string>))]
[JsonSerializable(typeof(DateTimeOffset?))]
[JsonSerializable(typeof(JsonElement))]
[JsonSerializable(typeof(double))]
internal sealed partial class OwnJson : JsonSerializerContext
{
    public static MemoryStream ToStream(JsonNode json, JavaScriptEncoder? encoder = null)
    {
        var stream = new MemoryStream();
        using (var writer = new Utf8JsonWriter(stream, new() { Encoder = encoder })) json.WriteTo(writer);
        stream.Position = 0;
        return stream;
    }

    /// <summary>Reads and closes the stream. The depth is the most that the relay can read.</summary>
    public static JsonObject ReadObject(Stream json)
    {
        using (json) return JsonNode.Parse(json, null, new() { MaxDepth = 120 })!.AsObject();
    }
}
