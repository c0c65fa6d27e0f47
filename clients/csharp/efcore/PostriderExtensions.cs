using Microsoft.EntityFrameworkCore;
using Microsoft.EntityFrameworkCore.Storage;

namespace Postrider;

/// <summary>Connects EF Core to the outbox and the inbox.</summary>
public static class PostriderExtensions
{
    /// <summary>Makes <c>SaveChanges</c> append the events of each tracked <see cref="IRaisesEvents"/>, and of the context.</summary>
    /// <remarks>Do not pool a context that raises events itself, because its unsaved events would reach the next request.</remarks>
    public static TBuilder UsePostrider<TBuilder>(this TBuilder options, IOutbox? outbox = null)
        where TBuilder : DbContextOptionsBuilder
    {
        options.ReplaceService<IDatabase, OutboxDatabase>()
            .AddInterceptors(new OutboxInterceptor(outbox ?? Outbox.Default), LoadInterceptor.Instance, new RepeatedSaves());
        return options;
    }

    /// <summary>Runs the handler, saves and commits, with the context's retries. Returns false for a repeated event.</summary>
    public static Task<bool> HandleOnceAsync(
        this DbContext context, string consumer, StoredEvent received, Func<CancellationToken, Task> handler,
        CancellationToken cancellationToken = default) =>
        context.HandleOnceAsync(consumer, received, handler, TimeSpan.FromDays(14), cancellationToken);

    /// <summary>The same, and ids are remembered for <paramref name="keep"/> instead of 14 days.</summary>
    public static Task<bool> HandleOnceAsync(
        this DbContext context, string consumer, StoredEvent received, Func<CancellationToken, Task> handler, TimeSpan keep,
        CancellationToken cancellationToken = default)
    {
        if (context.ChangeTracker.HasChanges() || OutboxDatabase.FindRaisers(context).Count > 0 || context.Database.CurrentTransaction is not null)
        {
            throw new PostriderException("inbox.transaction", "The context has unsaved changes or a transaction. Do that work in the handler.");
        }
        var outbox = OutboxInterceptor.FindOutbox(context) as Outbox ?? Outbox.Default;
        var inbox = new Inbox(new InboxContext(context), consumer) { Outbox = outbox, Keep = keep };
        var hadEntities = context.ChangeTracker.Entries().Any();
        Exception? failure = null;
        return context.Database.CreateExecutionStrategy().ExecuteAsync(AttemptAsync, cancellationToken);

        async Task<bool> AttemptAsync(CancellationToken token)
        {
            // The failure has detached those entities, so the handler's changes to them would be lost.
            if (hadEntities && failure is not null)
            {
                throw new PostriderException(
                    "inbox.transaction",
                    "The handler cannot be retried, because the context tracked entities before it. Use a new context, and load them in the handler.",
                    failure);
            }
            try
            {
                return await inbox.HandleOnceAsync(received, (_, _) => handler(token), token).ConfigureAwait(false);
            }
            catch (Exception error)
            {
                failure = error;
                // Otherwise the next attempt would save this one's changes and events too.
                context.ChangeTracker.Clear();
                (context as IRaisesEvents)?.ClearEvents();
                throw;
            }
        }
    }
}
