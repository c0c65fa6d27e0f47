using System.Diagnostics;

namespace Postrider;

/// <summary>Lets a handler, and the events that it appends, continue the trace of the received event.</summary>
internal static class HandlerTrace
{
    private const string Name = "postrider.handle";
    private static readonly ActivitySource Source = new("Postrider");

    /// <summary>Returns null if the event has no trace, or a web server or broker's client has continued it.</summary>
    public static Activity? Start(StoredEvent received)
    {
        // An event that a test has built by hand may lack its headers.
        var state = received.Headers?.GetValueOrDefault("tracestate");
        if (!ActivityContext.TryParse(received.Headers?.GetValueOrDefault("traceparent"), state, isRemote: true, out var parent)
            || Activity.Current?.TraceId == parent.TraceId)
        {
            return null;
        }
        // Without a listener the source starts nothing, but the next service may record the trace.
        return Source.StartActivity(Name, ActivityKind.Consumer, parent)
            ?? new Activity(Name) { TraceStateString = state }.SetParentId(parent.TraceId, parent.SpanId, parent.TraceFlags).Start();
    }
}
