using System.Collections.Concurrent;
using System.Reflection;
using System.Text.Json.Nodes;

namespace Postrider;

/// <summary>
/// Checks before a commit that the serialiser reads an entity back.
/// Invariant: only a loaded entity is refused, because an application that never loads one loses nothing.
/// </summary>
internal sealed class ReadBackCheck(ICosmosContainer container, Func<IRaisesEvents, JsonObject> write)
{
    private const string Remedy = "Give the property a public setter, or the attribute JsonInclude (JsonProperty with Newtonsoft.Json). "
        + "If it need not be stored, give it JsonIgnore.";

    private const string ListRemedy = "Let the list start empty, because the serialiser adds the stored items to it.";
    private static readonly ConcurrentDictionary<Type, bool> Warned = new();

    /// <summary>Refuses the entity if its load has lost a value of <paramref name="stored"/>, or if the next one would lose one of <paramref name="data"/>.</summary>
    public void CheckLoaded(string id, Type type, JsonNode stored, JsonNode data)
    {
        List<(string Path, FieldChange Change)> changes;
        try
        {
            // A list may grow once, when the class converts an older document.
            changes = [.. List(type, stored).Where(one => one.Change == FieldChange.Lost), .. List(type, data)];
        }
        catch (Exception error)
        {
            throw new PostriderException("append.invalid", $"Nothing is saved, because the next load of {id} would fail: {error.Message}", error);
        }
        var loss = changes.Find(one => one.Change != FieldChange.Renewed);
        CosmosOutbox.Require(loss.Path is null, $"Nothing is saved, because a load of {id} changes {Explain(loss)}");
        if (changes is [var first, ..]) Warn(type, $"changes {Explain(first)}");
    }

    /// <summary>Warns once for the type if a load would not restore <paramref name="data"/>.</summary>
    public void CheckAdded(Type type, JsonNode data)
    {
        try
        {
            if (!Warned.ContainsKey(type) && List(type, data) is [var first, ..]) Warn(type, $"changes {Explain(first)}");
        }
        catch (Exception error)
        {
            Warn(type, $"fails: {error.Message}");
        }
    }

    private List<(string Path, FieldChange Change)> List(Type type, JsonNode json)
    {
        var deserialize = typeof(ICosmosContainer).GetMethod(nameof(ICosmosContainer.Deserialize))!.MakeGenericMethod(type);
        IRaisesEvents Read(Stream stream) => (IRaisesEvents)deserialize.Invoke(container, BindingFlags.DoNotWrapExceptions, null, [stream], null)!;
        return new UnreadableFields(json.DeepClone(), Read, write).List();
    }

    private static string Explain((string Path, FieldChange Change) found) =>
        $"the value of {found.Path}. {(found.Change == FieldChange.Grown ? ListRemedy : Remedy)}";

    private static void Warn(Type type, string problem)
    {
        if (Warned.TryAdd(type, true)) Console.Error.WriteLine($"Postrider: a load of {type} {problem}");
    }
}
