using System.Data.Common;

namespace Postrider;

/// <summary>An ORM's context, which gives the inbox its transactions and collects the handler's changes.</summary>
internal interface IInboxContext
{
    /// <summary>Runs the work in a new transaction, and commits.</summary>
    Task<T> TransactAsync<T>(Func<DbTransaction, Task<T>> work, CancellationToken token);

    /// <summary>Writes the collected changes in the current transaction.</summary>
    Task SaveAsync(CancellationToken token);
}
