using System.Data.Common;
using Microsoft.EntityFrameworkCore;
using Microsoft.EntityFrameworkCore.Storage;

namespace Postrider;

/// <summary>Runs the inbox in the transactions of a <see cref="DbContext"/>.</summary>
internal sealed class InboxContext(DbContext context) : IInboxContext
{
    public async Task<T> TransactAsync<T>(Func<DbTransaction, Task<T>> work, CancellationToken token)
    {
        using var transaction = await context.Database.BeginTransactionAsync(token).ConfigureAwait(false);
        var result = await work(transaction.GetDbTransaction()).ConfigureAwait(false);
        await transaction.CommitAsync(token).ConfigureAwait(false);
        return result;
    }

    public Task SaveAsync(CancellationToken token) => context.SaveChangesAsync(token);
}
