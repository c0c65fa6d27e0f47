using System.Collections;
using System.Collections.Concurrent;
using System.Reflection;
using System.Runtime.CompilerServices;
using System.Text.Json;
using System.Text.Json.Nodes;

namespace Postrider;

/// <summary>
/// Finds the fields that a serialiser writes but does not read back, such as those with a private setter.
/// Invariant: a property whose value depends on the clock is never reported as lost.
/// </summary>
internal static class UnreadableFields
{
    public const string Remedy = "Give its property a public setter, or JsonProperty with Newtonsoft.Json, or JsonInclude with System.Text.Json. "
        + "With Newtonsoft.Json, a list must start empty.";

    private const BindingFlags Declared = BindingFlags.Instance | BindingFlags.Public | BindingFlags.NonPublic | BindingFlags.DeclaredOnly;
    private static readonly ConcurrentDictionary<Type, bool> Warned = new();

    public static bool HasWarned(Type type) => Warned.ContainsKey(type);

    public static void Warn(Type type, string problem)
    {
        if (Warned.TryAdd(type, true)) Console.Error.WriteLine($"Postrider: a load of {type} {problem}");
    }

    /// <summary>Lists the fields that a load would change. It is certain that one is lost, unless each load makes up a new value for it.</summary>
    /// <param name="saved">The entity's JSON.</param>
    /// <param name="reread">The JSON of an entity that was read from <paramref name="saved"/>.</param>
    /// <param name="again">The first entity's JSON once more, made last. A field that differs there depends on the clock.</param>
    /// <param name="earlier">The JSON before the caller's changes.</param>
    /// <param name="path">The name of these values.</param>
    public static IEnumerable<(string Path, bool IsLost)> ListChanged(
        JsonNode? saved, JsonNode? reread, JsonNode? again, JsonNode? earlier, string path)
    {
        if (saved is JsonObject fields && reread is JsonObject)
        {
            return fields.SelectMany(one => ListChanged(one.Value, reread[one.Key], Get(again, one.Key), Get(earlier, one.Key), $"{path}.{one.Key}"));
        }
        if (saved is JsonArray items && reread is JsonArray { Count: var count } && count == items.Count)
        {
            return items.SelectMany((one, at) => ListChanged(one, reread[at], Get(again, at), Get(earlier, at), $"{path}[{at}]"));
        }
        var isSteady = Count(saved) is null ? IsSame(saved, again) : Count(saved) == Count(again);
        return isSteady && !IsSame(saved, reread) ? [(path, reread is JsonArray || IsEmpty(reread) || IsSame(reread, earlier))] : [];
    }

    /// <summary>
    /// Returns a field that a load has left empty, although the document has a value for it. The next save would store it empty.
    /// Only the class shows whether a value is kept or computed, so this looks at its fields.
    /// </summary>
    public static string? FindEmptied(object? value, JsonNode? stored, JsonNode? loaded, string path)
    {
        if (value is null || JsonNode.DeepEquals(stored, loaded)) return null;
        if (value is IEnumerable items)
        {
            return stored is not JsonArray ? null : items.Cast<object?>()
                .Select((one, at) => FindEmptied(one, Get(stored, at), Get(loaded, at), $"{path}[{at}]")).FirstOrDefault(found => found is not null);
        }
        if (stored is not JsonObject || loaded is not JsonObject fields) return null;
        foreach (var (name, now) in fields)
        {
            var before = stored[name];
            if (IsEmpty(before) || IsSame(before, now) || FindMember(value.GetType(), name, type => type.GetFields(Declared)) is not { } field) continue;
            var kept = field.GetValue(value);
            // An enum's first value may be stored by its name, and written as 0.
            var isEmptied = IsDefault(kept) && (now is null || kept is not Enum || now.GetValueKind() == before!.GetValueKind())
                && FindMember(value.GetType(), name, type => type.GetProperties(Declared))?.SetMethod?.IsPublic != true;
            if ((isEmptied ? $"{path}.{name}" : FindEmptied(kept, before, now, $"{path}.{name}")) is { } found) return found;
        }
        return null;
    }

    private static T? FindMember<T>(Type? type, string name, Func<Type, T[]> list) where T : MemberInfo
    {
        // The JSON's "lastName" may be kept in "_lastName" or "<LastName>k__BackingField".
        static string Simplify(string name) => name.Replace("k__BackingField", "").Replace("_", "").Trim('<', '>').ToUpperInvariant();
        return type is null ? null : Array.Find(list(type), one => Simplify(one.Name) == Simplify(name)) ?? FindMember(type.BaseType, name, list);
    }

    private static bool IsDefault(object? value) => value switch
    {
        null => true,
        IEnumerable items => !items.Cast<object?>().Any(),
        _ => value is ValueType && value.Equals(RuntimeHelpers.GetUninitializedObject(value.GetType())),
    };

    private static bool IsEmpty(JsonNode? node) =>
        node is null || Count(node) == 0 || node.GetValueKind() is JsonValueKind.False || IsSame(node, JsonNode.Parse("0")) || node.ToString() == "";

    // Serialisers and the service respell numbers and times.
    private static bool IsSame(JsonNode? one, JsonNode? other) => JsonNode.DeepEquals(one, other)
        || one is JsonValue first && other is JsonValue second
        && (first.TryGetValue(out double number) && second.TryGetValue(out double same) && number == same
            || first.TryGetValue(out DateTimeOffset time) && second.TryGetValue(out DateTimeOffset then) && time == then);

    private static int? Count(JsonNode? node) => (node as JsonArray)?.Count ?? (node as JsonObject)?.Count;

    private static JsonNode? Get(JsonNode? node, string name) => (node as JsonObject)?[name];

    private static JsonNode? Get(JsonNode? node, int at) => (node as JsonArray)?.ElementAtOrDefault(at);
}
