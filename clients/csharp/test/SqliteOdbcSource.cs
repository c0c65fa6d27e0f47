using System.Data;
using System.Data.Common;
using System.Diagnostics.CodeAnalysis;

namespace Postrider.Kit;

/// <summary>Opens and closes one connection at a time. SQLite's ODBC driver lists them without a lock, and can crash otherwise.</summary>
internal sealed class SqliteOdbcSource(string path) : DbDataSource
{
    private static readonly object Gate = new();

    public override string ConnectionString => $"Driver=SQLite3;Database={path};Timeout=30000;JournalMode=WAL";

    protected override DbConnection CreateDbConnection() =>
        new GatedOdbcConnection(Providers.Odbc.CreateConnection()!) { ConnectionString = ConnectionString };

    private sealed class GatedOdbcConnection(DbConnection real) : DbConnection
    {
        [AllowNull]
        public override string ConnectionString { get => real.ConnectionString; set => real.ConnectionString = value; }
        public override string Database => real.Database;
        public override string DataSource => real.DataSource;
        public override string ServerVersion => real.ServerVersion;
        public override ConnectionState State => real.State;

        public override void Open()
        {
            lock (Gate) real.Open();
        }

        public override void Close()
        {
            lock (Gate) real.Close();
        }

        public override void ChangeDatabase(string databaseName) => real.ChangeDatabase(databaseName);
        protected override DbTransaction BeginDbTransaction(IsolationLevel isolationLevel) => real.BeginTransaction(isolationLevel);
        protected override DbCommand CreateDbCommand() => real.CreateCommand();

        protected override void Dispose(bool disposing)
        {
            if (disposing) Close();
            base.Dispose(disposing);
        }
    }
}
