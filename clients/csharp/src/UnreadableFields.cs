using System.Collections;
using System.Reflection;
using System.Text.Json;
using System.Text.Json.Nodes;

namespace Postrider;

/// <summary>
/// Finds the values in an entity's JSON that a load does not restore, such as those of private setters.
/// A value is lost if the class keeps it in a field, a load gives another value, and the serialiser passes over it.
/// So neither a computed property nor another spelling of a value counts.
/// </summary>
/// <param name="json">The entity's JSON, which is changed during the search.</param>
/// <param name="read">Loads an entity.</param>
/// <param name="write">Returns an entity's JSON.</param>
internal sealed class UnreadableFields(JsonNode json, Func<Stream, IRaisesEvents> read, Func<IRaisesEvents, JsonObject> write)
{
    private const BindingFlags Declared = BindingFlags.Instance | BindingFlags.Public | BindingFlags.NonPublic | BindingFlags.DeclaredOnly;
    private readonly Dictionary<(PropertyInfo, string), bool> _isRead = [];

    /// <summary>Lists what a load of the JSON changes. It throws the serialiser's error if the load fails.</summary>
    public List<(string Path, FieldChange Change)> List()
    {
        var entity = read(OwnJson.ToStream(json));
        return [.. Compare(entity, json, write(entity), "data")];
    }

    private IEnumerable<(string, FieldChange)> Compare(object? value, JsonNode? stored, JsonNode? loaded, string path) => (value, stored, loaded) switch
    {
        _ when JsonNode.DeepEquals(stored, loaded) => [],
        (IDictionary map, JsonObject before, JsonObject now) =>
            map.Keys.Cast<object>().SelectMany(key => Compare(map[key], before[$"{key}"], now[$"{key}"], $"{path}.{key}")),
        (IEnumerable, JsonArray before, JsonArray now) when now.Count > before.Count => [(path, FieldChange.Grown)],
        (IEnumerable items, JsonArray before, JsonArray now) => items.Cast<object?>()
            .SelectMany((one, at) => Compare(one, before.ElementAtOrDefault(at), now.ElementAtOrDefault(at), $"{path}[{at}]")),
        (not (null or IEnumerable), JsonObject before, JsonObject now) =>
            before.Select(one => one.Key).ToList().SelectMany(name => CompareMember(value, before, now, name, $"{path}.{name}")),
        _ => [],
    };

    private IEnumerable<(string, FieldChange)> CompareMember(object owner, JsonObject stored, JsonObject loaded, string name, string path)
    {
        var now = loaded[name] ?? loaded.FirstOrDefault(one => IsSameName(one.Key, name)).Value;
        // A class's own list of raised events is meant to start empty.
        if (JsonNode.DeepEquals(stored[name], now) || IsEmpty(stored[name]) && IsEmpty(now) || IsSameName(name, "domainEvents")) return [];
        var property = ListMembers(owner, type => type.GetProperties(Declared)).FirstOrDefault(one => IsWrittenAs(one, name));
        if (property is null || FindField(owner, property) is not { } field) return [];
        if (IsRead(property, stored, name, now)) return Compare(field.GetValue(owner), stored[name], now, path);
        // Only an initialiser sets such a field, perhaps to a version number or to the time of each save.
        return [(path, field.IsInitOnly && now is JsonValue && !IsEmpty(now) ? FieldChange.Renewed : FieldChange.Lost)];
    }

    /// <summary>Puts other values in the member's place. If the serialiser reads it, then one of them fails the load or changes the entity.</summary>
    private bool IsRead(PropertyInfo property, JsonObject stored, string name, JsonNode? now)
    {
        if (_isRead.TryGetValue((property, name), out var isRead)) return isRead;
        var original = stored[name];
        JsonObject Load(JsonNode? value)
        {
            stored[name] = value;
            return write(read(OwnJson.ToStream(json)));
        }
        try
        {
            isRead = Array.Exists(ListProbes(original ?? now), probe => HasEffect(Load(original), Load(JsonNode.Parse(probe)), Load(original)));
        }
        catch (Exception)
        {
            isRead = true;
        }
        stored[name] = original;
        return _isRead[(property, name)] = isRead;
    }

    // Newtonsoft.Json parses a number, a time or Base64 even if it then discards it.
    private static string[] ListProbes(JsonNode? like) => like?.GetValueKind() switch
    {
        JsonValueKind.True or JsonValueKind.False => ["true", "false"],
        JsonValueKind.Number => ["0", "1"],
        JsonValueKind.String when like.AsValue().TryGetValue(out DateTimeOffset _) => ["\"2001-01-01T00:00:00Z\""],
        JsonValueKind.String => ["\"Probe000\""],
        _ => ["[[[0]]]"],
    };

    /// <summary>What differs between the loads before and after the probe's depends on the clock, and proves nothing.</summary>
    private static bool HasEffect(JsonNode? before, JsonNode? probed, JsonNode? after) => (before, probed, after) switch
    {
        (JsonObject first, JsonObject second, JsonObject third) =>
            first.Concat(second).Any(one => HasEffect(first[one.Key], second[one.Key], third[one.Key])),
        (JsonArray first, JsonArray second, JsonArray third) => first.Count == third.Count
            && (first.Count != second.Count || Enumerable.Range(0, first.Count).Any(at => HasEffect(first[at], second[at], third[at]))),
        _ => JsonNode.DeepEquals(before, after) && !JsonNode.DeepEquals(before, probed),
    };

    // The attributes of both serialisers are known by their names, because the package depends on only one of them.
    private static bool IsWrittenAs(PropertyInfo property, string name)
    {
        var attributes = property.CustomAttributes.Where(one => one.AttributeType.Name.StartsWith("Json", StringComparison.Ordinal)).ToList();
        var given = attributes
            .SelectMany(one => one.ConstructorArguments.Concat(one.NamedArguments.Select(named => named.TypedValue)))
            .Select(one => one.Value).OfType<string>().FirstOrDefault();
        return property.GetMethod?.IsPublic == true && IsSameName(given ?? property.Name, name)
            && !attributes.Exists(one => one is { AttributeType.Name: "JsonIgnoreAttribute", NamedArguments: [] });
    }

    /// <summary>Returns the field of the property's name, or an empty collection of its items, which the property may wrap.</summary>
    private static FieldInfo? FindField(object owner, PropertyInfo property)
    {
        var fields = ListMembers(owner, type => type.GetFields(Declared)).ToList();
        var items = property.PropertyType.IsAssignableTo(typeof(IEnumerable)) ? property.PropertyType.GenericTypeArguments : [];
        return fields.Find(one => IsSameName(one.Name, property.Name))
            ?? fields.Find(one => items.Length > 0 && !one.Name.StartsWith('<') && one.FieldType.GenericTypeArguments.SequenceEqual(items)
                && one.GetValue(owner) is IEnumerable kept && !kept.Cast<object?>().Any());
    }

    // Reflection shows private members and setters only on the class that declares them.
    private static IEnumerable<T> ListMembers<T>(object owner, Func<Type, T[]> list)
    {
        for (var type = owner.GetType(); type is not null; type = type.BaseType)
        {
            foreach (var member in list(type)) yield return member;
        }
    }

    /// <summary>The JSON's <c>last_name</c> may be the property <c>LastName</c>, whose field is <c>_lastName</c> or the compiler's own.</summary>
    private static bool IsSameName(string one, string other)
    {
        static string Simplify(string name) => string.Concat(name.Replace("k__BackingField", "").Where(char.IsLetterOrDigit));
        return Simplify(one).Equals(Simplify(other), StringComparison.OrdinalIgnoreCase);
    }

    private static bool IsEmpty(JsonNode? node) => node is null or JsonArray { Count: 0 } or JsonObject { Count: 0 }
        || node is JsonValue value && (value.GetValueKind() == JsonValueKind.False || $"{value}" == "" || value.TryGetValue(out double number) && number == 0);
}

/// <summary>What a load does to a stored value.</summary>
internal enum FieldChange
{
    /// <summary>It leaves the field at its first value.</summary>
    Lost,
    /// <summary>It adds the stored items to those that a list starts with.</summary>
    Grown,
    /// <summary>It gives a read-only field the value of its initialiser, which may be meant.</summary>
    Renewed,
}
