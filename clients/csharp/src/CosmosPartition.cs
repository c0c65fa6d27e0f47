using System.Text.Json.Nodes;

namespace Postrider;

/// <summary>The logical partition of one key.</summary>
internal sealed class CosmosPartition
{
    private readonly ICosmosContainer _container;
    private readonly string[] _values;

    public CosmosPartition(ICosmosContainer container, string key)
    {
        var paths = container.PartitionKeyPaths;
        var parts = key.Split(':', paths.Count);
        CosmosOutbox.Require(
            parts.Length == paths.Count, $"The key needs a value for each of {string.Join(", ", paths)}. Join them with a colon.");
        _container = container;
        _values = [.. paths.Zip(parts, (path, part) => path == "/partitionKey" ? key : part)];
        Key = key;
        // This refuses an unusable path, such as /id, before the first request.
        AddKey([]);
    }

    public string Key { get; }

    /// <summary>Adds the fields that put a document into this partition.</summary>
    public JsonObject AddKey(JsonObject document)
    {
        document["partitionKey"] = Key;
        CosmosOutbox.AddLevels(document, Key, [.. _container.PartitionKeyPaths.Zip(_values.Cast<object>())]);
        return document;
    }

    /// <summary>Reads by a batch, which runs on the primary replica and so sees every saved write.</summary>
    public async Task<JsonObject?> ReadAsync(string id, CancellationToken token) =>
        await SendAsync([new(id)], token).ConfigureAwait(false) switch
        {
            { Status: 200, Body: { } body } => OwnJson.ReadObject(body),
            { IsDocumentMissing: true } => null,
            var answer => throw new CosmosBatchException(answer.Failure, answer, Key, [new(id)]),
        };

    public async Task<CosmosAnswer> SendAsync(CosmosOperation[] batch, CancellationToken token)
    {
        try
        {
            return await _container.ExecuteAsync(_values, batch, token).ConfigureAwait(false);
        }
        catch (Exception error) when (!token.IsCancellationRequested)
        {
            throw new CosmosBatchException(error);
        }
    }
}
