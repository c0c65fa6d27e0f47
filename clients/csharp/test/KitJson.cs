using System.Text.Json;
using System.Text.Json.Nodes;
using System.Text.Json.Serialization.Metadata;

namespace Postrider.Kit;

/// <summary>The kit runs with reflection JSON off, so its own types need a resolver that the package cannot fall back on.</summary>
internal static class KitJson
{
    public static readonly JsonSerializerOptions Options =
        new(JsonSerializerDefaults.Web) { MaxDepth = 512, TypeInfoResolver = new DefaultJsonTypeInfoResolver() };

    public static T? To<T>(this JsonNode? node) => node.Deserialize<T>(Options);
}
