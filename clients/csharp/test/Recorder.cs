using System.Data;
using System.Data.Common;
using System.Diagnostics.CodeAnalysis;
using System.Text.RegularExpressions;

namespace Postrider.Kit;

/// <summary>Records what the package sends to SQL Server, and checks it with real parameters of SqlClient.</summary>
internal sealed class Recorder : DbConnection
{
    private readonly List<string> _sent = [];
    private string _result = "";

    [AllowNull]
    public override string ConnectionString { get; set; } = "";
    public override string Database => "";
    public override string DataSource => "";
    public override string ServerVersion => "";
    public override ConnectionState State => ConnectionState.Open;

    public static async Task<List<string>> RecordAsync(string schema)
    {
        using var recorder = new Recorder();
        using var tx = recorder.BeginTransaction();
        var outbox = new Outbox { Schema = schema, Dialect = SqlDialect.SqlServer };
        async Task Answer(string result, Func<Task> call)
        {
            recorder._result = result;
            await call();
        }
        await Answer($"{Guid.Empty}", () => outbox.AppendAsync(tx, new(1, "a", "b", null)));
        await Answer("true", () => outbox.CancelAsync(tx, Guid.Empty));
        await Answer("true", () => outbox.FirstTimeAsync(tx, "a", Guid.Empty));
        await Answer("0", () => outbox.PruneInboxAsync(tx, "a", TimeSpan.Zero));
        await Answer("[]", () => outbox.AppendedAsync(tx));
        await Answer("0", () => outbox.ResetAsync(tx));
        var sql = Statements.Write(SqlDialect.SqlServer, false, schema, "");
        return [.. recorder._sent, sql.ReadCursor, sql.SaveCursor];
    }

    public override void Open() { }
    public override void Close() { }
    public override void ChangeDatabase(string databaseName) { }
    protected override DbTransaction BeginDbTransaction(IsolationLevel isolationLevel) => new Transaction(this);
    protected override DbCommand CreateDbCommand() => new Command(this, Providers.SqlClient.CreateCommand()!);

    private sealed class Transaction(Recorder recorder) : DbTransaction
    {
        public override IsolationLevel IsolationLevel => IsolationLevel.ReadCommitted;
        protected override DbConnection DbConnection => recorder;
        public override void Commit() { }
        public override void Rollback() { }
    }

    private sealed class Command(Recorder recorder, DbCommand real) : DbCommand
    {
        [AllowNull]
        public override string CommandText { get; set; } = "";
        public override int CommandTimeout { get; set; }
        public override CommandType CommandType { get; set; }
        public override bool DesignTimeVisible { get; set; }
        public override UpdateRowSource UpdatedRowSource { get; set; }
        protected override DbConnection? DbConnection { get; set; }
        protected override DbTransaction? DbTransaction { get; set; }
        protected override DbParameterCollection DbParameterCollection => real.Parameters;
        public override void Cancel() { }
        public override void Prepare() { }
        public override int ExecuteNonQuery() => throw new NotSupportedException();
        public override object ExecuteScalar() => throw new NotSupportedException();
        protected override DbParameter CreateDbParameter() => real.CreateParameter();

        protected override DbDataReader ExecuteDbDataReader(CommandBehavior behavior)
        {
            var bound = Parameters.Cast<DbParameter>().Select(one => (one.ParameterName, one.DbType, one.Size));
            var wanted = Regex.Matches(CommandText, @"@\w+").Select(name => (name.Value, DbType.String, -1));
            if (DbTransaction is null || !bound.SequenceEqual(wanted))
            {
                throw new InvalidOperationException($"{CommandText} lacks its transaction or an nvarchar(max).");
            }
            recorder._sent.Add(CommandText);
            return new DataTable { Columns = { "result" }, Rows = { recorder._result } }.CreateDataReader();
        }
    }
}
