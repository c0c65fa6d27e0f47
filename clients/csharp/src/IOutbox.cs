using System.Data.Common;

namespace Postrider;

/// <summary>What an application calls. Register <see cref="Outbox"/> as its singleton.</summary>
public interface IOutbox
{
    /// <summary>Appends an event, and returns its id. It is delivered only if the transaction commits.</summary>
    Task<Guid> AppendAsync(DbTransaction transaction, OutboxEvent outboxEvent, CancellationToken cancellationToken = default);

    /// <summary>Appends all events or none, in one statement. Returns their ids in the same order.</summary>
    Task<IReadOnlyList<Guid>> AppendAllAsync(
        DbTransaction transaction, IEnumerable<OutboxEvent> events, CancellationToken cancellationToken = default);

    /// <summary>Removes an event that waits for its time. False if none with this id still waits.</summary>
    Task<bool> CancelAsync(DbTransaction transaction, Guid id, CancellationToken cancellationToken = default);

    /// <summary>Records that a consumer handles an event in this transaction. False if it already has.</summary>
    Task<bool> FirstTimeAsync(
        DbTransaction transaction, string consumer, Guid id, CancellationToken cancellationToken = default);

    /// <inheritdoc cref="AppendAsync"/>
    Guid Append(DbTransaction transaction, OutboxEvent outboxEvent);

    /// <inheritdoc cref="AppendAllAsync"/>
    IReadOnlyList<Guid> AppendAll(DbTransaction transaction, IEnumerable<OutboxEvent> events);

    /// <inheritdoc cref="CancelAsync"/>
    bool Cancel(DbTransaction transaction, Guid id);

    /// <inheritdoc cref="FirstTimeAsync"/>
    bool FirstTime(DbTransaction transaction, string consumer, Guid id);
}
