// What the page's consumer uses of Microsoft's client, which needs NuGet. It has one session, and prefetches its messages.

internal sealed record ServiceBusMessage(string MessageId, string SessionId, string Subject, string ContentType, byte[] Body)
{
    public Dictionary<string, object> ApplicationProperties { get; } = new() { ["postrider-topic"] = "orders" };
}

internal sealed record Delivery(ServiceBusMessage Message, CancellationToken CancellationToken)
{
    public bool IsDeadLettered { get; private set; }

    public Task DeadLetterMessageAsync(ServiceBusMessage message, string reason, string description) =>
        Task.FromResult(IsDeadLettered = message == Message && reason.Length > 0 && description.Length is > 0 and <= 4096);
}

internal sealed record ProcessorFailure(Exception Exception);

internal sealed class ServiceBusSessionProcessorOptions
{
    public TimeSpan SessionIdleTimeout { get; init; }

    public TimeSpan MaxAutoLockRenewalDuration { get; init; }
}

/// <summary>A queue, which a test passes in place of the connection string.</summary>
internal sealed class ServiceBusQueue(IEnumerable<ServiceBusMessage> messages)
{
    public List<ServiceBusMessage> Waiting { get; } = [.. messages];

    public List<ServiceBusMessage> DeadLetters { get; } = [];

    public TaskCompletionSource Emptied { get; } = new(TaskCreationOptions.RunContinuationsAsynchronously);
}

internal sealed class ServiceBusClient(ServiceBusQueue queue) : IAsyncDisposable
{
    public ServiceBusSessionProcessor CreateSessionProcessor(string name, ServiceBusSessionProcessorOptions options) => new(queue);

    public ValueTask DisposeAsync() => default;
}

internal sealed class ServiceBusSessionProcessor(ServiceBusQueue queue) : IAsyncDisposable
{
    private readonly CancellationTokenSource _stopping = new();
    private Task _running = Task.CompletedTask;

    public event Func<Delivery, Task>? ProcessMessageAsync;

    public event Func<ProcessorFailure, Task>? ProcessErrorAsync;

    public Task StartProcessingAsync(CancellationToken token)
    {
        _running = Task.Run(ProcessAsync, token);
        return Task.CompletedTask;
    }

    public async Task StopProcessingAsync()
    {
        await _stopping.CancelAsync();
        await _running;
    }

    public ValueTask DisposeAsync() => default;

    // A message whose handler throws returns to the queue, so the prefetched ones overtake it.
    private async Task ProcessAsync()
    {
        while (queue.Waiting.Count > 0)
        {
            foreach (var message in queue.Waiting.ToList())
            {
                if (_stopping.IsCancellationRequested) return;
                var delivery = new Delivery(message, _stopping.Token);
                try
                {
                    await ProcessMessageAsync!(delivery);
                    queue.Waiting.Remove(message);
                    if (delivery.IsDeadLettered) queue.DeadLetters.Add(message);
                }
                catch (Exception error)
                {
                    await ProcessErrorAsync!(new(error));
                }
            }
        }
        queue.Emptied.SetResult();
    }
}
