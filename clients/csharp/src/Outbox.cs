using System.Buffers;
using System.Data.Common;
using System.Globalization;
using System.Text;
using System.Text.Json;

namespace Postrider;

/// <summary>Names an outbox. It is immutable: each call runs in the transaction that you pass.</summary>
public sealed record Outbox : IOutbox
{
    /// <summary>The outbox with the default settings.</summary>
    public static Outbox Default { get; } = new();

    /// <summary>Postrider's schema on PostgreSQL and SQL Server.</summary>
    public string Schema { get; init; } = "postrider";

    /// <summary>The outbox's name on PostgreSQL.</summary>
    public string Name { get; init; } = "outbox";

    /// <summary>Whether an event whose id was appended before is skipped. By default it is refused.</summary>
    public bool IgnoreDuplicates { get; init; }

    /// <summary>How payloads become JSON. By default, with ASP.NET Core's conventions: camel case.</summary>
    public JsonSerializerOptions? JsonOptions { get; init; }

    /// <summary>Needed only if the connection's type does not show the database, as with a profiler's.</summary>
    public SqlDialect? Dialect { get; init; }

    /// <inheritdoc/>
    public async Task<Guid> AppendAsync(
        DbTransaction transaction, OutboxEvent outboxEvent, CancellationToken cancellationToken = default) =>
        (await AppendAll(transaction, [outboxEvent], true, cancellationToken).ConfigureAwait(false))[0];

    /// <inheritdoc/>
    public Task<IReadOnlyList<Guid>> AppendAllAsync(
        DbTransaction transaction, IEnumerable<OutboxEvent> events, CancellationToken cancellationToken = default) =>
        AppendAll(transaction, events, true, cancellationToken);

    /// <inheritdoc/>
    public Task<bool> CancelAsync(DbTransaction transaction, Guid id, CancellationToken cancellationToken = default) =>
        Cancel(transaction, id, true, cancellationToken);

    /// <inheritdoc/>
    public Task<bool> FirstTimeAsync(
        DbTransaction transaction, string consumer, Guid id, CancellationToken cancellationToken = default) =>
        FirstTime(transaction, consumer, id, true, cancellationToken);

    /// <inheritdoc/>
    public Guid Append(DbTransaction transaction, OutboxEvent outboxEvent) => AppendAll(transaction, [outboxEvent])[0];

    /// <inheritdoc/>
    public IReadOnlyList<Guid> AppendAll(DbTransaction transaction, IEnumerable<OutboxEvent> events) =>
        AppendAll(transaction, events, false, default).GetAwaiter().GetResult();

    /// <inheritdoc/>
    public bool Cancel(DbTransaction transaction, Guid id) => Cancel(transaction, id, false, default).GetAwaiter().GetResult();

    /// <inheritdoc/>
    public bool FirstTime(DbTransaction transaction, string consumer, Guid id) =>
        FirstTime(transaction, consumer, id, false, default).GetAwaiter().GetResult();

    /// <summary>Forgets up to <paramref name="limit"/> old ids of a consumer, and returns how many.</summary>
    public async Task<int> PruneInboxAsync(
        DbTransaction transaction, string consumer, TimeSpan olderThan, int limit = 10_000,
        CancellationToken cancellationToken = default)
    {
        if (olderThan < TimeSpan.Zero || limit < 1)
        {
            throw new PostriderException("inbox.invalid", "The age must be 0 or more, and the limit 1 or more.");
        }
        var session = new Session(this, transaction, "inbox.transaction");
        object[] values = [CheckConsumer(consumer), $"{(long)Math.Ceiling(olderThan.TotalSeconds)}", $"{limit}"];
        var count = await session.RunAsync(session.Sql.Prune, values, cancellationToken).ConfigureAwait(false);
        return int.Parse(count, CultureInfo.InvariantCulture);
    }

    /// <summary>For tests: lists what the transaction has appended. On SQLite, it lists the whole outbox.</summary>
    public async Task<IReadOnlyList<StoredEvent>> AppendedAsync(
        DbTransaction transaction, CancellationToken cancellationToken = default)
    {
        var session = new Session(this, transaction, "append.transaction");
        return await ListAsync(session, session.Sql.Appended, cancellationToken).ConfigureAwait(false);
    }

    /// <summary>For tests: lists the whole outbox, whoever has committed it. Not on SQL Server.</summary>
    public async Task<IReadOnlyList<StoredEvent>> CommittedAsync(
        DbTransaction transaction, CancellationToken cancellationToken = default)
    {
        var session = new Session(this, transaction, "append.transaction");
        var sql = session.IsSqlite ? session.Sql.Appended : session.Sql.Committed;
        if (sql.Length == 0) throw new NotSupportedException("CommittedAsync does not work on SQL Server. Call AppendedAsync before the commit.");
        return await ListAsync(session, sql, cancellationToken).ConfigureAwait(false);
    }

    private static async Task<IReadOnlyList<StoredEvent>> ListAsync(Session session, string sql, CancellationToken token)
    {
        using var rows = JsonDocument.Parse(await session.RunAsync(sql, [], token).ConfigureAwait(false));
        return [.. rows.RootElement.EnumerateArray().Select(Decode)];
    }

    /// <summary>For tests: empties outbox and inbox. The database's name must have the word <c>test</c>.</summary>
    public async Task ResetAsync(DbTransaction transaction, CancellationToken cancellationToken = default)
    {
        var session = new Session(this, transaction, "append.transaction");
        await session.RunAsync(session.Sql.Reset, [], cancellationToken).ConfigureAwait(false);
    }

    private async Task<IReadOnlyList<Guid>> AppendAll(
        DbTransaction transaction, IEnumerable<OutboxEvent> events, bool isAsync, CancellationToken token)
    {
        var session = new Session(this, transaction, "append.transaction", isAsync);
        // SQLite can neither return ids nor decode base 64, so both go into one blob.
        var blob = session.IsSqlite ? new ArrayBufferWriter<byte>() : null;
        var all = (blob is null ? events : events.Select(one => one with { Id = one.Id ?? Guid.NewGuid() })).ToArray();
        if (all.Length == 0) return [];
        var json = Encode(all, blob);
        if (session.IsPostgres && all.Length == 1) json = UsualEvent.MarkIfUsual(json);
        var onDuplicate = IgnoreDuplicates ? "ignore" : "fail";
        object[] values = blob is null ? [json, onDuplicate] : [json, blob.WrittenMemory.ToArray(), onDuplicate];
        var ids = await session.RunAsync(session.Sql.Append, values, token).ConfigureAwait(false);
        return blob is null
            ? Array.ConvertAll(ids.Split(','), Guid.Parse)
            : Array.ConvertAll(all, one => one.Id!.Value);
    }

    private async Task<bool> Cancel(DbTransaction transaction, Guid id, bool isAsync, CancellationToken token)
    {
        var session = new Session(this, transaction, "append.transaction", isAsync);
        object[] values = [session.IsSqlite ? id.ToByteArray(bigEndian: true) : id.ToString()];
        return await session.RunAsync(session.Sql.Cancel, values, token).ConfigureAwait(false) is "true" or "1";
    }

    private async Task<bool> FirstTime(DbTransaction transaction, string consumer, Guid id, bool isAsync, CancellationToken token)
    {
        var session = new Session(this, transaction, "inbox.transaction", isAsync);
        object[] values = [CheckConsumer(consumer), session.IsSqlite ? id.ToByteArray(bigEndian: true) : id.ToString()];
        return await session.RunAsync(session.Sql.FirstTime, values, token).ConfigureAwait(false) is "true" or "1";
    }

    private string Encode(OutboxEvent[] events, ArrayBufferWriter<byte>? blob)
    {
        var text = new ArrayBufferWriter<byte>(1024);
        using var json = new Utf8JsonWriter(text);
        json.WriteStartArray();
        foreach (var one in events)
        {
            var (payload, contentType) = one.EncodePayload(JsonOptions);
            json.WriteStartObject();
            json.WriteString("key", one.Key);
            json.WriteString("topic", one.Topic);
            json.WriteString("type", one.Type);
            json.WriteString("content_type", contentType);
            if (one.NotBefore is { } due) json.WriteString("not_before", FormatTime(due));
            if (one.AddTrace() is { Count: > 0 } headers)
            {
                json.WriteStartObject("headers");
                foreach (var (name, value) in headers) json.WriteString(name, value);
                json.WriteEndObject();
            }
            if (blob is null)
            {
                if (one.Id is { } id) json.WriteString("id", id);
                json.WriteBase64String("base64", payload);
            }
            else
            {
                json.WriteNumber("at", blob.WrittenCount);
                json.WriteNumber("length", payload.Length);
                blob.Write(one.Id!.Value.ToByteArray(bigEndian: true));
                blob.Write(payload);
            }
            json.WriteEndObject();
        }
        json.WriteEndArray();
        json.Flush();
        return Encoding.UTF8.GetString(text.WrittenSpan);
    }

    // Rounds up, so that no event is early.
    private static string FormatTime(DateTimeOffset time)
    {
        var ticks = time.UtcTicks + TimeSpan.TicksPerMillisecond - 1;
        return ticks <= DateTime.MaxValue.Ticks
            ? new DateTime(ticks).ToString("yyyy-MM-dd'T'HH:mm:ss.fff'Z'", CultureInfo.InvariantCulture)
            : throw new PostriderException("append.invalid", "The time must not be after 9999-12-31T23:59:59.999Z.");
    }

    private static StoredEvent Decode(JsonElement row)
    {
        string Text(string name) => row.GetProperty(name).ToString();
        var headers = row.TryGetProperty("headers", out var all) ? all.Deserialize(OwnJson.Default.DictionaryStringString) : null;
        return new(
            Guid.Parse(Text("id")), Text("key"), Text("topic"), Text("type"), Text("content_type"),
            headers ?? [], Convert.FromHexString(Text("hex")))
        {
            NotBefore = row.TryGetProperty("not_before", out var due) ? due.Deserialize(OwnJson.Default.NullableDateTimeOffset) : null,
        };
    }

    internal static string CheckConsumer(string consumer) => Encoding.UTF8.GetByteCount(consumer) is >= 1 and <= 255
        ? consumer
        : throw new PostriderException("inbox.invalid", "The consumer must have 1 to 255 bytes.");
}
