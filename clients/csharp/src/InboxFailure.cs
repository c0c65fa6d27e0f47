namespace Postrider;

/// <summary>What an inbox does after a handler has failed.</summary>
public enum InboxDecision
{
    /// <summary>Throws the error.</summary>
    Stop,
    /// <summary>Runs the handler again, after a pause that grows.</summary>
    Retry,
    /// <summary>Goes on, and leaves the event unhandled.</summary>
    Skip,
}

/// <summary>What <see cref="Inbox.OnFailure"/> decides about. <c>Attempt</c> starts at 1 in each call.</summary>
public sealed record InboxFailure(StoredEvent Event, string Place, Exception Error, int Attempt)
{
    /// <summary>Names the event's id, key and place.</summary>
    public override string ToString() => $"event {Event.Id} (key {Event.Key}, {Place})";
}
