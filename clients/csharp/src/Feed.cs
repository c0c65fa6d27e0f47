using System.Diagnostics;
using System.Text.Json;
using System.Text.RegularExpressions;

namespace Postrider;

/// <summary>Where <see cref="Inbox.ReadFeedAsync"/> reads.</summary>
/// <param name="url">Like <c>https://orders.example/feed</c>. Its query may have filters.</param>
/// <param name="token">The reader's token, unless the feed is open.</param>
public sealed class Feed(string url, string? token = null)
{
    private static readonly HttpClient Shared = new(new SocketsHttpHandler { PooledConnectionLifetime = TimeSpan.FromMinutes(5) });
    private readonly Uri _url = new(url);
    private bool _mustAcknowledge;
    private string _acknowledged = "";

    /// <summary>Whether to start at the oldest event, instead of failing with <c>reader.gone</c>.</summary>
    public bool RestartWhenGone { get; init; }

    /// <summary>Its time-out must be longer than the 15 seconds for which a request waits for events.</summary>
    public HttpClient Http { get; init; } = Shared;

    /// <summary>The same text for all addresses that select the same events of a feed.</summary>
    internal string Filter => "?" + string.Join('&', _url.Query.TrimStart('?').Split('&')
        .Where(one => Regex.IsMatch(one, "^(?!pagesizehint=|timeout=).")).Order(StringComparer.Ordinal));

    /// <summary>The cursor must be committed. A failure only delays retention.</summary>
    internal async Task AcknowledgeAsync(string cursor, CancellationToken stop)
    {
        if (!_mustAcknowledge || cursor == "" || cursor == _acknowledged) return;
        try
        {
            using var response = await SendAsync(HttpMethod.Post, $"ack?cursor={Uri.EscapeDataString(cursor)}", stop).ConfigureAwait(false);
            response.EnsureSuccessStatusCode();
            _acknowledged = cursor;
        }
        catch (Exception error) when (error is HttpRequestException or TaskCanceledException && !stop.IsCancellationRequested)
        {
            Trace.TraceWarning($"Postrider cannot acknowledge the feed's cursor: {error.Message}");
        }
    }

    /// <summary>Uses HTTP Feeds, whose one cursor covers all partitions. Retries what a retry can cure.</summary>
    internal async Task<List<(string Cursor, StoredEvent? Event)>> FetchAsync(string cursor, CancellationToken stop)
    {
        var query = $"{_url.Query}&timeout=15000&lastEventId={Uri.EscapeDataString(cursor)}"[1..];
        for (var pause = 0.25; ; pause = Math.Min(2 * pause, 30))
        {
            try
            {
                using var response = await SendAsync(HttpMethod.Get, $"cloudevents?{query}", stop).ConfigureAwait(false);
                _mustAcknowledge = response.Headers.Contains("Postrider-Keep-Cursor");
                pause = Math.Clamp(response.Headers.RetryAfter?.Delta?.TotalSeconds ?? 0, pause, 3600);
                return ReadSteps(response, await response.Content.ReadAsStringAsync(stop).ConfigureAwait(false), cursor);
            }
            catch (Exception error)
                when (error is HttpRequestException or JsonException or TaskCanceledException && !stop.IsCancellationRequested)
            {
                Trace.TraceWarning($"Postrider cannot read the feed, and retries in {pause} s: {error.Message}");
            }
            await Task.Delay(TimeSpan.FromSeconds(pause), stop).ConfigureAwait(false);
        }
    }

    private async Task<HttpResponseMessage> SendAsync(HttpMethod method, string route, CancellationToken stop)
    {
        using var request = new HttpRequestMessage(method, $"{_url.GetLeftPart(UriPartial.Path).TrimEnd('/')}/{route}");
        if (token is not null) request.Headers.Authorization = new("Bearer", token.Trim());
        return await Http.SendAsync(request, stop).ConfigureAwait(false);
    }

    private List<(string, StoredEvent?)> ReadSteps(HttpResponseMessage response, string text, string cursor)
    {
        var status = (int)response.StatusCode;
        if (status == 200 || status == 503 && text.Contains("\"no_match_yet\""))
        {
            using var json = JsonDocument.Parse(text, Received.AnyDepth);
            if (status == 503) return [($"{json.RootElement.GetProperty("cursor")}", null)];
            var steps = new List<(string, StoredEvent?)>();
            foreach (var one in json.RootElement.EnumerateArray())
            {
                cursor = $"{one.GetProperty("id")}";
                steps.Add((cursor, Received.FromFeed(one.GetRawText())));
            }
            if (response.Headers.TryGetValues("Postrider-Cursor", out var last) && last.First() != cursor)
            {
                steps.Add((last.First(), null));
            }
            return steps;
        }
        var message = $"The feed answered {status}: {text[..Math.Min(text.Length, 500)].Trim()}";
        if (status is 408 or 425 or 429 or >= 500) throw new HttpRequestException(message);
        if (status != 410) throw new PostriderException("reader.refused", message);
        if (!RestartWhenGone) throw new PostriderException("reader.gone", message);
        Trace.TraceWarning("Postrider's feed has lost the saved cursor. The reader starts at its oldest event.");
        return [("", null)];
    }
}
