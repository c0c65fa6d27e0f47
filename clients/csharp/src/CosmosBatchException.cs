namespace Postrider;

/// <summary>Why a batch failed, and what to do.</summary>
public enum CosmosFailure
{
    /// <summary>The batch may be saved. Repeat the call on the same unit of work. A commit without events can stay unknown.</summary>
    Unknown,
    /// <summary>Another writer has changed or deleted an entity. Start again with a new unit of work.</summary>
    Changed,
    /// <summary>The id of a new entity or of an event is taken.</summary>
    Exists,
    /// <summary>Wait, and repeat the call on the same unit of work.</summary>
    Throttled,
    /// <summary>The batch exceeds 2 MB.</summary>
    TooLarge,
    /// <summary>Any other refusal, such as for a missing right.</summary>
    Refused,
}

/// <summary>A failed batch. The entities still have their events.</summary>
public sealed class CosmosBatchException : Exception
{
    internal CosmosBatchException(CosmosFailure reason, CosmosAnswer answer, string key, CosmosOperation[] batch)
        : base($"The batch failed: {reason}, status {answer.Status}. {NamePlace(answer, key, batch)} {answer.Message}")
    {
        Reason = reason;
        RetryAfter = answer.RetryAfter;
    }

    internal CosmosBatchException(Exception cause) : base($"The batch's outcome is unknown. {cause.Message}", cause)
    {
        Reason = CosmosFailure.Unknown;
        RetryAfter = (cause as CosmosBatchException)?.RetryAfter;
    }

    /// <summary>Says what to do next.</summary>
    public CosmosFailure Reason { get; }

    /// <summary>How long the service asks you to wait.</summary>
    public TimeSpan? RetryAfter { get; }

    private static string NamePlace(CosmosAnswer answer, string key, CosmosOperation[] batch)
    {
        // An operation that failed only because another did has the status 424.
        var failed = batch.Where((_, at) => answer.Statuses.ElementAtOrDefault(at) is not (424 or >= 200 and < 300)).ToList();
        if (failed is not [var only] || answer.Failure is not (CosmosFailure.Changed or CosmosFailure.Exists or CosmosFailure.Refused)) return $"Its key is {key}.";
        var hint = answer.Failure == CosmosFailure.Exists ? " That id is taken, and even a removed entity keeps its id." : "";
        return $"It failed at the document {only.Id} of the key {key}.{hint}";
    }
}
