using System.Data.Common;

namespace Postrider.Kit;

/// <summary>Stands for a provider's pool, because ODBC has none with a limit.</summary>
internal sealed class BoundedSource(DbDataSource inner, int size) : DbDataSource
{
    private readonly SemaphoreSlim _free = new(size);

    public override string ConnectionString => $"Max Pool Size={size}";

    protected override DbConnection CreateDbConnection() => inner.CreateConnection();

    protected override async ValueTask<DbConnection> OpenDbConnectionAsync(CancellationToken cancellationToken = default)
    {
        await _free.WaitAsync(cancellationToken);
        var connection = inner.OpenConnection();
        connection.Disposed += (_, _) => _free.Release();
        return connection;
    }

    protected override void Dispose(bool disposing)
    {
        if (disposing) _free.Dispose();
        base.Dispose(disposing);
    }
}
