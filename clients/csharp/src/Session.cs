using System.Collections.Concurrent;
using System.Data.Common;
using System.Globalization;
using System.Text.RegularExpressions;

namespace Postrider;

/// <summary>Runs statements in the caller's transaction, in the way that its provider needs.</summary>
internal sealed class Session
{
    private const string Closed = "No transaction is open. Pass the transaction that saves your own changes.";
    // A scope can time out at any moment, and PostgreSQL would then commit a statement by itself. This prefix
    // fails with the state below outside a transaction. The other servers' procedures have their own check.
    private const string NeedsTransaction = "SAVEPOINT postrider_probe; RELEASE postrider_probe; ";
    private const string NoActiveTransaction = "25P01";
    private static readonly ConcurrentDictionary<(SqlDialect, bool, string, string), Statements> Cache = new();
    private readonly DbTransaction? _transaction;
    private readonly ScopeTransaction? _scope;
    private readonly string _codeIfClosed;
    private readonly bool _isAsync;
    private readonly DbConnection _connection;
    private readonly SqlDialect _dialect;
    private readonly bool _isOdbc;

    /// <summary>Unless <paramref name="isAsync"/> is set, each task is complete when it is returned.</summary>
    public Session(Outbox outbox, DbTransaction transaction, string codeIfClosed, bool isAsync = true)
    {
        _scope = transaction as ScopeTransaction;
        _scope?.Enlist(codeIfClosed);
        _transaction = _scope is null ? transaction : null;
        _codeIfClosed = codeIfClosed;
        _isAsync = isAsync;
        _connection = FindConnection(transaction) ?? throw new PostriderException(codeIfClosed, Closed);
        _isOdbc = _connection.GetType().Name.EndsWith("OdbcConnection", StringComparison.Ordinal);
        _dialect = outbox.Dialect ?? DetectDialect();
        Sql = Cache.GetOrAdd(
            (_dialect, _isOdbc, outbox.Schema, outbox.Name),
            key => Statements.Write(key.Item1, key.Item2, key.Item3, key.Item4));
        if (IsSqlite && CanBegin()) throw new PostriderException(codeIfClosed, Closed);
    }

    public Statements Sql { get; }

    public bool IsSqlite => _dialect == SqlDialect.Sqlite;

    public bool IsPostgres => _dialect == SqlDialect.Postgres;

    /// <summary>Returns the statement's one value. For a write on SQLite, that is the count of changed rows.</summary>
    public async Task<string> RunAsync(string sql, object[] values, CancellationToken token)
    {
        // The scope may have ended while the events were encoded.
        _scope?.Enlist(_codeIfClosed);
        var isProbed = _scope is not null && IsPostgres;
        using var command = _connection.CreateCommand();
        command.Transaction = _transaction;
        command.CommandText = isProbed ? NeedsTransaction + sql : sql;
        foreach (var value in values)
        {
            var parameter = command.CreateParameter();
            parameter.ParameterName = $"@p{command.Parameters.Count}";
            parameter.Value = value;
            // nvarchar(max): otherwise the server caches a plan for each length.
            if (_dialect == SqlDialect.SqlServer && !_isOdbc) parameter.Size = -1;
            command.Parameters.Add(parameter);
        }
        try
        {
            if (IsSqlite && !sql.StartsWith("SELECT", StringComparison.Ordinal))
            {
                var changed = _isAsync ? await command.ExecuteNonQueryAsync(token).ConfigureAwait(false) : command.ExecuteNonQuery();
                return changed.ToString(CultureInfo.InvariantCulture);
            }
            // Read to the end, so that an error after the first row is not lost.
            using var reader = _isAsync ? await command.ExecuteReaderAsync(token).ConfigureAwait(false) : command.ExecuteReader();
            var hasRow = _isAsync ? await reader.ReadAsync(token).ConfigureAwait(false) : reader.Read();
            var result = hasRow ? reader.GetString(0) : null;
            while (_isAsync ? await reader.NextResultAsync(token).ConfigureAwait(false) : reader.NextResult()) { }
            return result ?? throw new InvalidOperationException($"The database returned no row for: {sql}");
        }
        catch (DbException error)
            when (Regex.Match(error.Message, @"\[((?:append|inbox|reset)\.[a-z-]+)\]") is { Success: true } code)
        {
            throw new PostriderException(code.Groups[1].Value, error.Message, error);
        }
        catch (DbException error) when (isProbed && (error.SqlState ?? error.Message).Contains(NoActiveTransaction))
        {
            throw new PostriderException(_codeIfClosed, "The TransactionScope has ended, perhaps by its time-out.", error);
        }
    }

    // After some errors SQLite rolls back, unseen by its provider. It refuses BEGIN in a transaction.
    private bool CanBegin()
    {
        using var command = _connection.CreateCommand();
        command.Transaction = _transaction;
        command.CommandText = "BEGIN";
        try
        {
            command.ExecuteNonQuery();
        }
        catch (DbException)
        {
            return false;
        }
        command.CommandText = "ROLLBACK";
        command.ExecuteNonQuery();
        return true;
    }

    private static DbConnection? FindConnection(DbTransaction? transaction)
    {
        try
        {
            // Npgsql keeps the connection after a commit, but then this property throws.
            _ = transaction?.IsolationLevel;
            return transaction?.Connection;
        }
        catch (InvalidOperationException)
        {
            return null;
        }
    }

    private SqlDialect DetectDialect()
    {
        var type = _connection.GetType();
        var name = (_isOdbc ? type.GetProperty("Driver")?.GetValue(_connection) as string : type.FullName) ?? "";
        bool Has(string part) => name.Contains(part, StringComparison.OrdinalIgnoreCase);
        if (Has("Npgsql") || Has("psqlodbc")) return SqlDialect.Postgres;
        if (Has(".SqlClient.") || Has("msodbcsql")) return SqlDialect.SqlServer;
        if (Has("sqlite")) return SqlDialect.Sqlite;
        if (Has("MySql") || Has("myodbc") || Has("maodbc")) return SqlDialect.MySql;
        throw new NotSupportedException($"The database behind {name} is unknown. Set Outbox.Dialect.");
    }
}
