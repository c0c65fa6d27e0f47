using System.Data.Common;
using System.Runtime.CompilerServices;
using System.Transactions;
using Microsoft.EntityFrameworkCore;
using Microsoft.EntityFrameworkCore.Diagnostics;
using Microsoft.EntityFrameworkCore.Metadata;
using Microsoft.EntityFrameworkCore.Update;

namespace Postrider;

/// <summary>
/// A save clears the events, and the caller's transaction may then roll back. A retry that calls Add, Update or Remove
/// on the same object, in any context, must not store its changes without those events.
/// </summary>
internal sealed class RepeatedSaves : DbTransactionInterceptor
{
    private static readonly ConditionalWeakTable<IRaisesEvents, Save> Saves = [];

    // For each context, the latest transaction that EF Core has begun. It does not see how any other ends.
    private static readonly ConditionalWeakTable<DbContext, OwnTransaction> Transactions = [];

    public static void RequireEvents(IList<IUpdateEntry> entries)
    {
        foreach (var entry in entries)
        {
            if (entry.ToEntityEntry().Entity is IRaisesEvents entity && Saves.TryGetValue(entity, out var earlier)
                && entity.PendingEvents.Count < earlier.Events && IsRepeat(entry, earlier))
            {
                throw new PostriderException(
                    "append.transaction",
                    $"This {entity.GetType().Name} is saved again, but its events were rolled back. Create or load it inside the retried code.");
            }
        }
    }

    public static void Record(DbContext context, IList<IUpdateEntry> entries)
    {
        var isCommitted = context.Database.CurrentTransaction is null && Transaction.Current is null;
        foreach (var entry in entries)
        {
            if (entry.ToEntityEntry().Entity is not IRaisesEvents entity) continue;
            if (!isCommitted && entity.PendingEvents.Count > 0)
            {
                Saves.AddOrUpdate(entity, new(entity.PendingEvents.Count, entry.EntityState, FindOwn(context), Transaction.Current?.Clone()));
            }
            else if (isCommitted || entry.EntityState == EntityState.Deleted)
            {
                Saves.Remove(entity);
            }
        }
    }

    public override DbTransaction TransactionStarted(DbConnection connection, TransactionEndEventData eventData, DbTransaction result)
    {
        if (eventData.Context is { } context) Transactions.AddOrUpdate(context, new(eventData.TransactionId));
        return result;
    }

    public override ValueTask<DbTransaction> TransactionStartedAsync(
        DbConnection connection, TransactionEndEventData eventData, DbTransaction result, CancellationToken cancellationToken = default) =>
        new(TransactionStarted(connection, eventData, result));

    public override void TransactionCommitted(DbTransaction transaction, TransactionEndEventData eventData)
    {
        if (eventData.Context is { } context && FindOwn(context) is { } own) own.IsCommitted = true;
    }

    public override Task TransactionCommittedAsync(
        DbTransaction transaction, TransactionEndEventData eventData, CancellationToken cancellationToken = default)
    {
        TransactionCommitted(transaction, eventData);
        return Task.CompletedTask;
    }

    private static OwnTransaction? FindOwn(DbContext context) =>
        Transactions.TryGetValue(context, out var own) && own.Id == context.Database.CurrentTransaction?.TransactionId ? own : null;

    private static bool IsRepeat(IUpdateEntry entry, Save earlier)
    {
        if (entry.EntityState == EntityState.Added && earlier.State == EntityState.Added) return true;
        var isRolledBack = earlier.Scope?.TransactionInformation.Status == TransactionStatus.Aborted
            || earlier.Own is { IsCommitted: false } && earlier.Own != FindOwn(entry.ToEntityEntry().Context);
        // A change of single properties, such as marking the entity as failed, does not write the lost changes.
        var writesAll = entry.EntityState != EntityState.Modified
            || entry.EntityType.GetProperties().Where(one => one.GetAfterSaveBehavior() == PropertySaveBehavior.Save).All(entry.IsModified);
        return isRolledBack && writesAll;
    }

    private sealed record Save(int Events, EntityState State, OwnTransaction? Own, Transaction? Scope);

    private sealed record OwnTransaction(Guid Id)
    {
        public bool IsCommitted { get; set; }
    }
}
