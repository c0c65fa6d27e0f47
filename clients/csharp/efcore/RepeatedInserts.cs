using System.Runtime.CompilerServices;
using Microsoft.EntityFrameworkCore;
using Microsoft.EntityFrameworkCore.Update;

namespace Postrider;

/// <summary>
/// A save clears the events, and the caller's transaction may then roll back.
/// A retry that adds the same object again, in any context, must not store it without them.
/// </summary>
internal static class RepeatedInserts
{
    private static readonly ConditionalWeakTable<IRaisesEvents, StrongBox<int>> SavedEvents = [];

    public static void RequireEvents(IList<IUpdateEntry> entries)
    {
        foreach (var entity in Find(entries, EntityState.Added))
        {
            if (!SavedEvents.TryGetValue(entity, out var saved) || entity.PendingEvents.Count >= saved.Value) continue;
            throw new PostriderException(
                "append.transaction",
                $"This {entity.GetType().Name} is added again, but an earlier save has taken its events. Create it inside the retried code.");
        }
    }

    public static void Record(IList<IUpdateEntry> entries, bool isCommitted)
    {
        foreach (var entity in Find(entries, EntityState.Deleted)) SavedEvents.Remove(entity);
        if (isCommitted) return;
        foreach (var entity in Find(entries, EntityState.Added)) SavedEvents.AddOrUpdate(entity, new(entity.PendingEvents.Count));
    }

    private static IEnumerable<IRaisesEvents> Find(IList<IUpdateEntry> entries, EntityState state) =>
        entries.Where(one => one.EntityState == state).Select(one => one.ToEntityEntry().Entity).OfType<IRaisesEvents>();
}
