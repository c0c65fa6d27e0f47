// The application around the page's consumer. The block goes below its name.

using System.Data.Common;
using Postrider;

var db = Postrider.Kit.Providers.OpenPostgres(name => Environment.GetEnvironmentVariable($"PG{name.ToUpper()}"));
var inbox = new Inbox(db, "shipping");
{
    // block: feed
}

static async Task ShipAsync(DbTransaction tx, StoredEvent received)
{
    await using var command = tx.Connection!.CreateCommand();
    command.Transaction = tx;
    command.CommandTimeout = 0; // The slow handler outlasts the default.
    command.CommandText = $"INSERT INTO shipments (details) VALUES ({received.ReadJson<int>()})";
    await command.ExecuteNonQueryAsync();
}
