using System.Data.Common;
using System.Security.Cryptography;
using System.Text;

namespace Postrider;

/// <summary>The statements on the inbox's own rows.</summary>
internal sealed record InboxRows(Outbox Outbox, DbTransaction Tx, CancellationToken Token)
{
    public static string Name(string kind, string consumer, object detail) =>
        $"postrider:{kind}:{Convert.ToHexString(SHA256.HashData(Encoding.UTF8.GetBytes($"{consumer}\n{detail}"))).ToLowerInvariant()}";

    public Task<bool> RecordAsync(string name, Guid id) => Outbox.FirstTimeAsync(Tx, name, id, Token);

    public async Task<bool> AddMarkAsync(InboxMark mark)
    {
        var session = new Session(Outbox, Tx, "inbox.transaction");
        if (session.Sql.AddMark.Length == 0) return await RecordAsync(mark.Name, Guid.Empty).ConfigureAwait(false);
        mark.Added = await session.RunAsync(session.Sql.AddMark, [mark.Name], Token).ConfigureAwait(false);
        return mark.Added != "false";
    }

    /// <summary>Under SERIALIZABLE, a search by name takes predicate locks that fail other handlers.</summary>
    public async Task<bool> RemoveMarkAsync(InboxMark mark)
    {
        if (!mark.Added.StartsWith('(')) return await RunAsync(sql => sql.RemoveMark, mark.Name).ConfigureAwait(false) == "1";
        var setting = await RunAsync(sql => sql.DisableSeqScan).ConfigureAwait(false);
        return await RunAsync(sql => sql.RemoveMarkAt, mark.Added, mark.Name, setting).ConfigureAwait(false) == "1";
    }

    public Task<string> ReadCursorAsync(string name) => RunAsync(sql => sql.ReadCursor, name);

    public async Task<bool> SaveCursorAsync(string name, string next, string previous) =>
        await RunAsync(sql => sql.SaveCursor, name, next, previous).ConfigureAwait(false) is "true" or "1";

    /// <summary>The first filter keeps the consumer's own row, whose cursor names no filter.</summary>
    public async Task<string> FindCursorNameAsync(string consumer, string filter)
    {
        var owner = Name("filter", consumer, "");
        var isFirst = await SaveCursorAsync(owner, filter, "").ConfigureAwait(false)
            || await ReadCursorAsync(owner).ConfigureAwait(false) == filter;
        return isFirst ? consumer : Name("cursor", consumer, filter);
    }

    private Task<string> RunAsync(Func<Statements, string> choose, params object[] values)
    {
        var session = new Session(Outbox, Tx, "inbox.transaction");
        return session.RunAsync(choose(session.Sql), values, Token);
    }
}

/// <summary>A row of the inbox with a name of its own, and the empty id.</summary>
internal sealed record InboxMark(string Name)
{
    /// <summary>The result of <see cref="Statements.AddMark"/>, which only PostgreSQL has.</summary>
    public string Added { get; set; } = "";
}

/// <summary>A reader's step from one cursor to the next.</summary>
internal sealed class CursorMove(string name, string before, string after)
{
    private int _tries;

    public string After => after;

    public bool IsOvertaken { get; private set; }

    /// <summary>A retry looks first, since under REPEATABLE READ it would lose to a busy reader again.</summary>
    public async Task<bool> LockAsync(InboxRows rows)
    {
        IsOvertaken = _tries++ > 0 && await rows.ReadCursorAsync(name).ConfigureAwait(false) != before
            || !await rows.SaveCursorAsync(name, before, before).ConfigureAwait(false);
        return !IsOvertaken;
    }

    public Task<bool> SaveAsync(InboxRows rows) => rows.SaveCursorAsync(name, after, before);

    public async Task<bool> PassAsync(InboxRows rows) =>
        await LockAsync(rows).ConfigureAwait(false) && await SaveAsync(rows).ConfigureAwait(false);
}

/// <summary>
/// One attempt at an event. The page "Receive events" explains the marks.
/// Invariant: an event is handled if the inbox has its id, and no mark says that it is unfinished.
/// </summary>
internal sealed class InboxAttempt(string consumer, Guid id)
{
    private const string Busy = "Another handler has this event. Try again.";
    private readonly InboxMark _unfinished = new(InboxRows.Name("unfinished", consumer, id));
    private readonly InboxMark _own = new(InboxRows.Name("attempt", consumer, Guid.NewGuid()));
    private bool _isKept;

    public bool HasBegun { get; private set; }

    /// <summary>Whether the handler has returned after it ended its transaction.</summary>
    public bool HasEnded { get; private set; }

    /// <summary>Whether another attempt's handler has committed, and may be about to return.</summary>
    public bool IsWaiting { get; private set; }

    /// <summary>Returns whether the handler must run. Duplicates wait for this transaction.</summary>
    public async Task<bool> ClaimAsync(InboxRows rows)
    {
        var isNew = await rows.RecordAsync(consumer, id).ConfigureAwait(false);
        var isUnmarked = await rows.AddMarkAsync(_unfinished).ConfigureAwait(false);
        IsWaiting = !isUnmarked && !IsWaiting;
        if (IsWaiting) throw new PostriderException("inbox.locked", Busy);
        // Writing an old mark anew locks it. A repeated event must leave no mark.
        if (!isNew || !isUnmarked)
        {
            var isRemoved = await rows.RemoveMarkAsync(_unfinished).ConfigureAwait(false);
            if (isRemoved && isUnmarked) return false;
            if (!isRemoved || !await rows.AddMarkAsync(_unfinished).ConfigureAwait(false)) throw new PostriderException("inbox.locked", Busy);
        }
        await rows.AddMarkAsync(_own).ConfigureAwait(false);
        return HasBegun = true;
    }

    public async Task FinishAsync(InboxRows rows, CursorMove? move)
    {
        try
        {
            _isKept = _isKept
                || await RemoveOwnMarkAsync(rows).ConfigureAwait(false) && await rows.RemoveMarkAsync(_unfinished).ConfigureAwait(false);
            if (_isKept && move is not null) await move.SaveAsync(rows).ConfigureAwait(false);
        }
        catch (PostriderException error)
        {
            HasEnded = error.Code == "inbox.transaction";
            throw;
        }
        if (_isKept) return;
        throw new PostriderException(
            "inbox.transaction",
            "The handler's transaction was rolled back, or it committed and another attempt took over. "
                + "Leave the transaction open, and let the database's errors escape.");
    }

    public Task<bool> RemoveOwnMarkAsync(InboxRows rows) => rows.RemoveMarkAsync(_own);
}
