using System.Data.Common;
using System.Diagnostics;
using Handler = System.Func<System.Data.Common.DbTransaction, Postrider.StoredEvent, System.Threading.Tasks.Task>;

namespace Postrider;

/// <summary>
/// Handles each event once: its id, the reader's cursor and the handler's changes are one commit.
/// A handler must make its changes in the transaction that it gets, and let the database's errors escape.
/// </summary>
/// <param name="database">Your data source. A provider without one has <c>Factory.CreateDataSource</c>.</param>
/// <param name="consumer">Your name for this consumer.</param>
public sealed class Inbox(DbDataSource database, string consumer)
{
    private readonly string _consumer = Outbox.CheckConsumer(consumer);

    /// <summary>Names the schema and the dialect.</summary>
    public Outbox Outbox { get; init; } = Outbox.Default;

    /// <summary>How long ids are remembered.</summary>
    public TimeSpan Keep { get; init; } = TimeSpan.FromDays(14);

    /// <summary>Runs the handler in a transaction, and commits. Returns false for a repeated event.</summary>
    public async Task<bool> HandleOnceAsync(
        StoredEvent received, Handler handler, CancellationToken cancellationToken = default)
    {
        var isNew = await TransactAsync(
            tx => HandleAsync(tx, received, handler, cancellationToken), cancellationToken).ConfigureAwait(false);
        await PruneSometimesAsync(cancellationToken).ConfigureAwait(false);
        return isNew;
    }

    /// <summary>Handles each event of the HTTP feed once, until it is cancelled or the handler fails.</summary>
    public async Task ReadFeedAsync(Feed feed, Handler handler, CancellationToken cancellationToken = default)
    {
        Task<string> Run(DbTransaction tx, Func<Statements, string> choose, params object[] values)
        {
            var session = new Session(Outbox, tx, "inbox.transaction");
            return session.RunAsync(choose(session.Sql), [_consumer, .. values], cancellationToken);
        }
        while (true)
        {
            var cursor = await TransactAsync(tx => Run(tx, sql => sql.ReadCursor), cancellationToken).ConfigureAwait(false);
            var steps = await feed.FetchAsync(cursor, cancellationToken).ConfigureAwait(false);
            // A proxy may answer at once instead of waiting for an event.
            if (steps.Count == 0) await Task.Delay(100, cancellationToken).ConfigureAwait(false);
            foreach (var (next, received) in steps)
            {
                // Another reader of this consumer may have moved the cursor.
                async Task<bool> FollowAsync(DbTransaction tx)
                {
                    if (await Run(tx, sql => sql.SaveCursor, next, cursor).ConfigureAwait(false) is not ("true" or "1")) return false;
                    if (received is not null) await HandleAsync(tx, received, handler, cancellationToken).ConfigureAwait(false);
                    return true;
                }
                if (!await TransactAsync(FollowAsync, cancellationToken).ConfigureAwait(false)) break;
                cursor = next;
                await PruneSometimesAsync(cancellationToken).ConfigureAwait(false);
            }
        }
    }

    private async Task<bool> HandleAsync(DbTransaction tx, StoredEvent received, Handler handler, CancellationToken token)
    {
        if (!await Outbox.FirstTimeAsync(tx, _consumer, received.Id, token).ConfigureAwait(false)) return false;
        await handler(tx, received).ConfigureAwait(false);
        // A handler that swallowed a database's error may have lost the transaction.
        if (!await Outbox.FirstTimeAsync(tx, _consumer, received.Id, token).ConfigureAwait(false)) return true;
        throw new PostriderException(
            "inbox.transaction", "The handler's transaction was rolled back. Let the database's errors escape.");
    }

    private async Task<T> TransactAsync<T>(Func<DbTransaction, Task<T>> work, CancellationToken token)
    {
        if (System.Transactions.Transaction.Current is not null)
        {
            throw new PostriderException(
                "inbox.transaction", "A TransactionScope is open already. Call FirstTimeAsync inside it.");
        }
        using var connection = await database.OpenConnectionAsync(token).ConfigureAwait(false);
        using var tx = await connection.BeginTransactionAsync(token).ConfigureAwait(false);
        var result = await work(tx).ConfigureAwait(false);
        await tx.CommitAsync(token).ConfigureAwait(false);
        return result;
    }

    // Chance needs no state, so short processes prune too. The event is handled, so this must not fail.
    private async Task PruneSometimesAsync(CancellationToken token)
    {
        if (Random.Shared.Next(100) != 0) return;
        try
        {
            await TransactAsync(tx => Outbox.PruneInboxAsync(tx, _consumer, Keep, 10_000, token), token).ConfigureAwait(false);
        }
        catch (Exception error) when (error is DbException or PostriderException)
        {
            Trace.TraceWarning($"Postrider cannot prune the inbox: {error.Message}");
        }
    }
}
