using System.Data.Common;
using System.Runtime.CompilerServices;

namespace Postrider;

/// <summary>
/// Leaves one connection of a pool to the application.
/// Handlers that held every connection would wait in vain as soon as they read through the pool.
/// </summary>
internal static class PoolTurns
{
    // The default of SqlClient, Npgsql and MySqlConnector.
    private const int UsualSize = 100;
    private static readonly string[] SizeKeys = ["Max Pool Size", "Maximum Pool Size", "MaxPoolSize", "MaximumPoolSize"];
    private static readonly ConditionalWeakTable<DbDataSource, SemaphoreSlim> OfPool = [];
    private static readonly AsyncLocal<StrongBox<bool>> IsHeld = new();

    public static async Task<T> TakeAsync<T>(DbDataSource pool, Func<Task<T>> work, CancellationToken token)
    {
        // A call from within a handler would wait for that handler's turn.
        if (IsHeld.Value is { Value: true }) return await work().ConfigureAwait(false);
        var turns = OfPool.GetValue(pool, one => new(Math.Max(1, Measure(one) - 1)));
        await turns.WaitAsync(token).ConfigureAwait(false);
        var held = IsHeld.Value = new(true);
        try
        {
            return await work().ConfigureAwait(false);
        }
        finally
        {
            held.Value = false;
            turns.Release();
        }
    }

    private static int Measure(DbDataSource pool)
    {
        try
        {
            var settings = new DbConnectionStringBuilder { ConnectionString = pool.ConnectionString };
            string? Read(string key) => settings.TryGetValue(key, out var value) ? value as string : null;
            if (bool.TryParse(Read("Pooling"), out var isPooled) && !isPooled) return int.MaxValue;
            return int.TryParse(SizeKeys.Select(Read).FirstOrDefault(text => text is not null), out var size) ? size : UsualSize;
        }
        catch (Exception error) when (error is ArgumentException or NotSupportedException or NotImplementedException)
        {
            return UsualSize;
        }
    }
}
