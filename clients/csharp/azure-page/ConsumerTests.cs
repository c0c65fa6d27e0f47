using System.Data.Common;
using System.Text;
using System.Text.Json;
using static Postrider.Kit.Checks;

namespace Postrider.Kit;

/// <summary>Runs the page's consumer with the real inbox on PostgreSQL. One key has the events 1, 2 and 3, and trouble meets the second.</summary>
internal sealed class ConsumerTests : StringWriter
{
    private static readonly string Name = Environment.GetEnvironmentVariable("PGDATABASE")!;
    private static readonly DbDataSource Own = Open(Name), Other = Open("postgres");
    private readonly CancellationTokenSource _stopping = new();
    private readonly List<string> _log = [];
    private readonly ServiceBusQueue _queue = new(Enumerable.Range(1, 3).Select(number =>
        new ServiceBusMessage($"{Guid.NewGuid()}", "k", "Placed", "application/json", Encoding.UTF8.GetBytes($"{number}"))));

    private Action _onLine = () => { };

    public static Task RunAsync() => RunAllAsync(
        PrepareAsync, OneJsonExceptionKeepsTheOrder, OneTimeOutKeepsTheOrder, ALongOutageOfTheDatabaseKeepsTheOrder,
        APoisonEventIsLoggedAndSetAside, AForeignMessageIsSetAsideAtOnce, AStopLeavesTheEventInTheQueue);

    public override void WriteLine(string? value)
    {
        _log.Add(value!);
        _onLine();
    }

    private static async Task OneJsonExceptionKeepsTheOrder(ConsumerTests test) =>
        Expect("1 2 3, set aside 0", await test.ConsumeAsync(1, () => JsonDocument.Parse("<html>")));

    private static async Task OneTimeOutKeepsTheOrder(ConsumerTests test) =>
        Expect("1 2 3, set aside 0", await test.ConsumeAsync(1, () => throw new TaskCanceledException(null, new TimeoutException())));

    // The outage outlasts the ten tries of a handler, and the ten deliveries of a queue.
    private static async Task ALongOutageOfTheDatabaseKeepsTheOrder(ConsumerTests test)
    {
        test._onLine = () => { if (test._log.Count == 12) Query(Other, $"ALTER DATABASE {Name} ALLOW_CONNECTIONS true"); };
        Expect("1 2 3, set aside 0", await test.ConsumeAsync(1, () =>
        {
            Query(Other, $"ALTER DATABASE {Name} ALLOW_CONNECTIONS false");
            Query(Other, $"SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE datname = '{Name}'");
        }));
        Expect(12, test._log.Count);
    }

    private static async Task APoisonEventIsLoggedAndSetAside(ConsumerTests test)
    {
        var id = test._queue.Waiting[1].MessageId;
        Expect("1 3, set aside 1", await test.ConsumeAsync(int.MaxValue, () => throw new InvalidDataException("poison")));
        Expect(10, test._log.Count);
        Expect(true, test._log[^1].StartsWith($"gave up on event {id} of key k:") && test._log[^1].Contains("poison"));
    }

    private static async Task AForeignMessageIsSetAsideAtOnce(ConsumerTests test)
    {
        test._queue.Waiting[1].ApplicationProperties.Clear();
        Expect("1 3, set aside 1", await test.ConsumeAsync(0, () => { }));
        Expect(true, test._log is [var line] && line.StartsWith("gave up on"));
    }

    private static async Task AStopLeavesTheEventInTheQueue(ConsumerTests test)
    {
        Expect("1, set aside 0", await test.ConsumeAsync(int.MaxValue, () =>
        {
            test._stopping.Cancel();
            throw new TimeoutException();
        }));
        Expect(2, test._queue.Waiting.Count);
    }

    private static Task<ConsumerTests> PrepareAsync()
    {
        Query(Own, "DROP TABLE IF EXISTS shipments; CREATE TABLE shipments (position serial, number int)");
        var test = new ConsumerTests();
        Console.SetError(test);
        return Task.FromResult(test);
    }

    /// <summary>Returns the events that have taken effect, in that order. The handler of the second meets the trouble so many times.</summary>
    private async Task<string> ConsumeAsync(int times, Action trouble)
    {
        async Task ShipAsync(DbTransaction tx, StoredEvent received)
        {
            if (received.ReadJson<int>() == 2 && times-- > 0) trouble();
            await using var command = tx.Connection!.CreateCommand();
            command.Transaction = tx;
            command.CommandText = $"INSERT INTO shipments (number) VALUES ({received.ReadJson<int>()})";
            await command.ExecuteNonQueryAsync();
        }
        var running = ExecuteAsync(_queue, new Inbox(Own, "shipping"), ShipAsync, _stopping.Token);
        await Task.WhenAny(running, _queue.Emptied.Task).WaitAsync(TimeSpan.FromMinutes(4));
        await _stopping.CancelAsync();
        await running;
        var handled = Query(Own, "SELECT string_agg(number::text, ' ' ORDER BY position) FROM shipments");
        return $"{handled}, set aside {_queue.DeadLetters.Count}";
    }

    private static async Task ExecuteAsync(
        ServiceBusQueue connectionString, Inbox inbox, Func<DbTransaction, StoredEvent, Task> ShipAsync, CancellationToken stopping)
    {
        // block: consumer
    }

    private static DbDataSource Open(string database) =>
        Providers.OpenPostgres(name => name == "database" ? database : Environment.GetEnvironmentVariable($"PG{name.ToUpper()}"));

    private static object? Query(DbDataSource database, string sql)
    {
        using var command = database.CreateCommand(sql);
        return command.ExecuteScalar();
    }
}
