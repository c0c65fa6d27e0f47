using System.Data.Common;
using System.Diagnostics;
using System.Runtime.CompilerServices;
using Handler = System.Func<System.Data.Common.DbTransaction, Postrider.StoredEvent, System.Threading.Tasks.Task>;

namespace Postrider;

/// <summary>
/// Handles each event once: its id, the reader's cursor and the handler's changes are one commit.
/// A handler must make its changes in the transaction that it gets, and let the database's errors escape.
/// </summary>
public sealed class Inbox
{
    // Each try discards one dead connection, and a usual pool has fewer than this in use.
    private const int Tries = 20;
    private const int RetryMs = 5000;
    private static readonly ConditionalWeakTable<DbConnection, SemaphoreSlim> Locks = [];
    private static readonly AsyncLocal<StrongBox<DbConnection?>> Held = new();
    private readonly DbDataSource? _database;
    private readonly DbConnection? _connection;
    private readonly IInboxContext? _context;
    private readonly string _consumer;

    /// <summary>Takes a connection from a pool for each transaction, and always leaves one there.</summary>
    /// <param name="database">Your data source. A provider without one has <c>Factory.CreateDataSource</c>.</param>
    /// <param name="consumer">Your name for this consumer.</param>
    public Inbox(DbDataSource database, string consumer) => (_database, _consumer) = (database, Outbox.CheckConsumer(consumer));

    /// <summary>Uses one open connection, on which concurrent calls take turns.</summary>
    public Inbox(DbConnection connection, string consumer) => (_connection, _consumer) = (connection, Outbox.CheckConsumer(consumer));

    internal Inbox(IInboxContext context, string consumer) => (_context, _consumer) = (context, Outbox.CheckConsumer(consumer));

    /// <summary>Names the schema and the dialect.</summary>
    public Outbox Outbox { get; init; } = Outbox.Default;

    /// <summary>How long ids are remembered.</summary>
    public TimeSpan Keep { get; init; } = TimeSpan.FromDays(14);

    /// <summary>It is asked after a handler has failed. Without it, the inbox stops.</summary>
    public Func<InboxFailure, Task<InboxDecision>>? OnFailure { get; init; }

    /// <summary>
    /// Runs the handler in a transaction, and commits. Returns false for a repeated or skipped event.
    /// An exception names the event in <c>Data["postrider"]</c>.
    /// </summary>
    public Task<bool> HandleOnceAsync(StoredEvent received, Handler handler, CancellationToken cancellationToken = default) =>
        DeliverAsync(received, handler, null, cancellationToken);

    /// <summary>Handles each event of the HTTP feed once, until it is cancelled or the handler fails.</summary>
    public async Task ReadFeedAsync(Feed feed, Handler handler, CancellationToken cancellationToken = default)
    {
        Task<T> Run<T>(Func<InboxRows, Task<T>> work) => RetryAsync(work, null, isReader: true, cancellationToken);
        var name = await Run(rows => rows.FindCursorNameAsync(_consumer, feed.Filter)).ConfigureAwait(false);
        while (true)
        {
            var cursor = await Run(rows => rows.ReadCursorAsync(name)).ConfigureAwait(false);
            await feed.AcknowledgeAsync(cursor, cancellationToken).ConfigureAwait(false);
            var steps = await feed.FetchAsync(cursor, cancellationToken).ConfigureAwait(false);
            // A proxy may answer at once instead of waiting for an event.
            if (steps.Count == 0) await Task.Delay(100, cancellationToken).ConfigureAwait(false);
            foreach (var (next, received) in steps)
            {
                var move = new CursorMove(name, cursor, next);
                await (received is null ? Run(move.PassAsync) : DeliverAsync(received, handler, move, cancellationToken)).ConfigureAwait(false);
                if (move.IsOvertaken) break;
                cursor = next;
            }
        }
    }

    private async Task<bool> DeliverAsync(StoredEvent received, Handler handler, CursorMove? move, CancellationToken token)
    {
        using var activity = HandlerTrace.Start(received);
        var place = $"topic {received.Topic}" + (move is null ? "" : $", cursor {move.After}");
        for (var number = 1; ; number++)
        {
            var attempt = new InboxAttempt(_consumer, received.Id);
            try
            {
                var isNew = await TryAsync(attempt, received, handler, move, token).ConfigureAwait(false);
                await PruneSometimesAsync(token).ConfigureAwait(false);
                return isNew;
            }
            catch (Exception error) when (!token.IsCancellationRequested)
            {
                var decision = await DecideAsync(attempt, new(received, place, error, number), token).ConfigureAwait(false);
                if (decision == InboxDecision.Skip) break;
                if (decision != InboxDecision.Retry)
                {
                    // .NET prints an exception without its Data, and a reader's caller does not know the event.
                    if (move is not null) Console.Error.WriteLine($"Postrider: {error.Data["postrider"]}");
                    throw;
                }
            }
            await Task.Delay(50 << Math.Min(number, 9), token).ConfigureAwait(false);
        }
        if (move is not null) await RetryAsync(move.PassAsync, null, isReader: true, token).ConfigureAwait(false);
        return false;
    }

    private async Task<InboxDecision> DecideAsync(InboxAttempt attempt, InboxFailure failure, CancellationToken token)
    {
        var note = $"{failure} failed";
        try
        {
            if (attempt.HasBegun && await TransactAsync(attempt.RemoveOwnMarkAsync, token).ConfigureAwait(false))
            {
                note += "; its handler has committed some work, which a retry repeats";
            }
        }
        catch (Exception)
        {
            // A mark of a past attempt does no harm.
        }
        failure.Error.Data["postrider"] = note;
        var decision = attempt.HasBegun && OnFailure is not null ? await OnFailure(failure).ConfigureAwait(false) : InboxDecision.Stop;
        Trace.TraceWarning($"Postrider: {note}; the inbox will {decision}: {failure.Error.Message}");
        return decision;
    }

    private async Task<bool> TryAsync(InboxAttempt attempt, StoredEvent received, Handler handler, CursorMove? move, CancellationToken token)
    {
        async Task<bool> HandleAsync(InboxRows rows)
        {
            if (move is not null && !await move.LockAsync(rows).ConfigureAwait(false)) return false;
            if (!await attempt.ClaimAsync(rows).ConfigureAwait(false))
            {
                if (move is not null) await move.SaveAsync(rows).ConfigureAwait(false);
                return false;
            }
            if (OnFailure is not null && received.Type == "postrider.malformed")
            {
                throw new PostriderException("message.invalid", "The sender cannot read this row of its outbox.");
            }
            await handler(rows.Tx, received).ConfigureAwait(false);
            return await FinishAsync(rows).ConfigureAwait(false);
        }
        // A context saves only once the marks have shown that the handler's transaction was not rolled back.
        async Task<bool> FinishAsync(InboxRows rows)
        {
            await attempt.FinishAsync(rows, move).ConfigureAwait(false);
            if (_context is not null) await _context.SaveAsync(token).ConfigureAwait(false);
            return true;
        }
        try
        {
            return await RetryAsync(HandleAsync, attempt, isReader: move is not null, token).ConfigureAwait(false);
        }
        catch (Exception) when (attempt.HasEnded)
        {
            // The handler has ended its transaction. The marks show whether it committed.
            return await TransactAsync(FinishAsync, token).ConfigureAwait(false);
        }
    }

    // Until a handler has begun, a retry repeats nothing but the inbox's own statements.
    private async Task<T> RetryAsync<T>(Func<InboxRows, Task<T>> work, InboxAttempt? attempt, bool isReader, CancellationToken token)
    {
        long? deadline = null;
        for (var tries = 1; ; tries++)
        {
            try
            {
                return await TransactAsync(work, token).ConfigureAwait(false);
            }
            catch (Exception error) when (attempt?.HasBegun != true
                && error is not (NotSupportedException or OperationCanceledException or PostriderException { Code: not "inbox.locked" }))
            {
                deadline ??= Environment.TickCount64 + RetryMs;
                var isOutage = tries >= Tries || Environment.TickCount64 > deadline;
                if (isOutage && !(isReader && OnFailure is not null)) throw;
                if (isOutage) Trace.TraceWarning($"Postrider cannot use the inbox's database, and retries: {error.Message}");
                await Task.Delay(isOutage || attempt?.IsWaiting == true ? 1000 : Random.Shared.Next(10 * tries), token).ConfigureAwait(false);
            }
        }
    }

    private async Task<T> TransactAsync<T>(Func<InboxRows, Task<T>> work, CancellationToken token)
    {
        // A call from within a handler would wait for its own connection.
        if (System.Transactions.Transaction.Current is not null || _connection is not null && Held.Value?.Value == _connection)
        {
            throw new PostriderException(
                "inbox.transaction", "A TransactionScope or transaction is open already. Call FirstTimeAsync inside it.");
        }
        if (_context is not null) return await _context.TransactAsync(tx => work(new(Outbox, tx, token)), token).ConfigureAwait(false);
        if (_database is null) return await BeginAndCommitAsync(work, token).ConfigureAwait(false);
        return await PoolTurns.TakeAsync(_database, () => BeginAndCommitAsync(work, token), token).ConfigureAwait(false);
    }

    private async Task<T> BeginAndCommitAsync<T>(Func<InboxRows, Task<T>> work, CancellationToken token)
    {
        using var pooled = _database is null ? null : await _database.OpenConnectionAsync(token).ConfigureAwait(false);
        var turn = _connection is null ? null : Locks.GetValue(_connection, _ => new(1));
        if (turn is not null) await turn.WaitAsync(token).ConfigureAwait(false);
        var held = Held.Value = new(_connection);
        try
        {
            using var tx = await (pooled ?? _connection!).BeginTransactionAsync(token).ConfigureAwait(false);
            var result = await work(new(Outbox, tx, token)).ConfigureAwait(false);
            await tx.CommitAsync(token).ConfigureAwait(false);
            return result;
        }
        finally
        {
            held.Value = null;
            turn?.Release();
        }
    }

    // Chance needs no state, so short processes prune too. The event is handled, so this must not fail.
    private async Task PruneSometimesAsync(CancellationToken token)
    {
        if (Random.Shared.Next(100) != 0) return;
        try
        {
            await TransactAsync(rows => Outbox.PruneInboxAsync(rows.Tx, _consumer, Keep, 10_000, token), token).ConfigureAwait(false);
        }
        catch (Exception error)
        {
            Trace.TraceWarning($"Postrider cannot prune the inbox: {error.Message}");
        }
    }
}
