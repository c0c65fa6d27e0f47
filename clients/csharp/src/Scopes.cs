using System.Data.Common;
using System.Transactions;

namespace Postrider;

/// <summary>Lets the outbox take part in a <see cref="TransactionScope"/>.</summary>
public static class Scopes
{
    /// <summary>Stands for the current scope's transaction on this open connection. Pass it only to the outbox.</summary>
    public static DbTransaction InScope(this DbConnection connection) => new ScopeTransaction(connection);
}

internal sealed class ScopeTransaction(DbConnection connection) : DbTransaction
{
    public override System.Data.IsolationLevel IsolationLevel => System.Data.IsolationLevel.Unspecified;

    protected override DbConnection DbConnection => connection;

    public override void Commit() => throw new NotSupportedException("Complete the TransactionScope instead.");

    public override void Rollback() => throw new NotSupportedException("Dispose of the TransactionScope instead.");

    /// <summary>A connection that was opened before the scope would commit each statement by itself.</summary>
    public void Enlist(string codeIfClosed)
    {
        try
        {
            connection.EnlistTransaction(
                Transaction.Current is { TransactionInformation.Status: TransactionStatus.Active } current
                    ? current
                    : throw new InvalidOperationException("No scope is active, or it has timed out. Async code needs TransactionScopeAsyncFlowOption.Enabled."));
        }
        catch (Exception error) when (error is InvalidOperationException or NotSupportedException or TransactionException)
        {
            throw new PostriderException(codeIfClosed, $"The connection cannot join a TransactionScope. {error.Message}", error);
        }
    }
}
