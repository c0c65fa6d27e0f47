using System.Data.Common;
using System.Diagnostics;
using static Postrider.Kit.Checks;

namespace Postrider.Kit;

internal static class InboxTests
{
    public static async Task AHandlersEventsContinueTheReceivedTrace(DbDataSource database)
    {
        const string TraceId = "0af7651916cd43dd8448eb211c80319c";
        using var unrelated = new Activity("poll").Start();
        var received = Receive(("traceparent", $"00-{TraceId}-b7ad6b7169203331-01"), ("tracestate", "a=b"));
        Expect(true, await new Inbox(database, "traces").HandleOnceAsync(received, async (tx, _) =>
        {
            await Outbox.Default.AppendAsync(tx, new(1, "t", "Traced", 1));
            var headers = (await Outbox.Default.AppendedAsync(tx))[0].Headers;
            Expect((TraceId, "01", "a=b"), (headers["traceparent"][3..35], headers["traceparent"][^2..], headers["tracestate"]));
        }));
        Expect(unrelated, Activity.Current);
    }

    public static async Task AContextSavesOnlyForAnEventThatIsHandled(DbDataSource database)
    {
        var context = new Context(database);
        var inbox = new Inbox(context, "orm");
        var received = Receive();
        Expect("inbox.transaction", await TryAsync(() => inbox.HandleOnceAsync(received, (tx, _) => tx.RollbackAsync())));
        Expect(0, context.Saves);
        Expect(true, await inbox.HandleOnceAsync(received, (tx, _) => tx.CommitAsync()));
        Expect(false, await inbox.HandleOnceAsync(received, (_, _) => Task.CompletedTask));
        Expect(true, await inbox.HandleOnceAsync(Receive(), (_, _) => Task.CompletedTask));
        Expect(2, context.Saves);
    }

    public static async Task ACallWithinAHandlerNeedsNoTurnOfThePool(DbDataSource database)
    {
        using var pool = new BoundedSource(database, 2);
        var inbox = new Inbox(pool, "nested");
        var inner = Receive();
        Expect(true, await inbox.HandleOnceAsync(Receive(), (_, _) => inbox.HandleOnceAsync(inner, (_, _) => Task.CompletedTask)));
        Expect(false, await inbox.HandleOnceAsync(inner, (_, _) => Task.CompletedTask));
    }

    /// <summary>Stands for EF Core's context.</summary>
    private sealed class Context(DbDataSource database) : IInboxContext
    {
        public int Saves { get; private set; }

        public async Task<T> TransactAsync<T>(Func<DbTransaction, Task<T>> work, CancellationToken token)
        {
            using var connection = database.OpenConnection();
            using var tx = connection.BeginTransaction();
            var result = await work(tx);
            tx.Commit();
            return result;
        }

        public Task SaveAsync(CancellationToken token) => Task.FromResult(Saves++);
    }
}
