using System.Text.Json.Nodes;
using System.Text.Json.Serialization;
using static Postrider.Kit.Checks;

namespace Postrider.Kit;

/// <summary>Entities that their serialiser does or does not read back, with System.Text.Json and with Newtonsoft.Json.</summary>
internal static class UnreadableFieldTests
{
    public static async Task APaymentIntoAPrivateSetterIsRefusedAfterALoad(CosmosTests test)
    {
        foreach (var saved in Prepare(test))
        {
            Expect("ok", await saved.AddAsync(new Closed().Pay(saved.Key)));
            for (var again = 0; again < 2; again++) Expect("data.balance", await saved.ChangeAsync<Closed>(one => one.Pay(saved.Key)));
            Expect("10 after 1 events", $"{await saved.ReadAsync("balance")} after {(await saved.ReadAsync())["lastSeq"]} events");
            var work = saved.Begin();
            work.Remove((await work.LoadAsync<Closed>(saved.Key))!);
            await work.CommitAsync();
        }
        foreach (var saved in Prepare(test))
        {
            await saved.AddAsync(new Basket());
            Expect("data.lines[0].balance", await saved.ChangeAsync<Basket>(one => one.Lines.Add(new Closed().Pay(saved.Key))));
            Expect("data.status", await saved.ChangeAsync<Basket>(one => one.Close()));
        }
    }

    public static async Task AListThatIsNotReadBackIsRefused(CosmosTests test)
    {
        var (system, newtonsoft) = (Prepare(test)[0], Prepare(test)[1]);
        Expect("ok", await system.AddAsync(new Tagged()));
        Expect("data.tags", await system.ChangeAsync<Tagged>(one => one.Tag("a")));
        Expect("ok", await newtonsoft.AddAsync(new Member()));
        Expect("data.roles", await newtonsoft.ChangeAsync<Member>(one => one.Name = "Ann"));
    }

    public static async Task AnotherChangeDoesNotEmptyAField(CosmosTests test)
    {
        foreach (var saved in Prepare(test))
        {
            await saved.AddAsync(new Closed().Pay(saved.Key));
            Expect("ok", await saved.ChangeAsync<Closed>(_ => { }));
            Expect("data.balance", await saved.ChangeAsync<Closed>(one => one.Name = "Ann"));
            Expect("10", await saved.ReadAsync("balance"));
        }
        foreach (var saved in Prepare(test))
        {
            await saved.AddAsync(new Basket { Lines = [new(), new Closed().Pay(saved.Key)] });
            Expect("data.lines[1].balance", await saved.ChangeAsync<Basket>(one => one.Lines.Add(new())));
        }
        foreach (var (field, change) in new (string, Action<Parcel>)[]
        {
            ("status", one => one.Send()), ("note", one => one.Write()), ("lines", one => one.Pack()),
            ("g", one => one.Weigh()), ("fees.post.balance", one => one.Fees["post"] = new Closed().Pay("k")),
        })
        {
            foreach (var saved in Prepare(test))
            {
                var parcel = new Parcel();
                change(parcel);
                await saved.AddAsync(parcel);
                Expect($"data.{field}", await saved.ChangeAsync<Parcel>(one => one.Name = "Ann"));
            }
        }
        var tagged = Prepare(test)[0];
        await tagged.AddAsync(new Tagged().Tag("a"));
        Expect("data.tags", await tagged.ChangeAsync<Tagged>(one => one.Name = "Ann"));
    }

    public static async Task AnEntityThatIsOnlyAddedGetsOneWarning(CosmosTests test)
    {
        var warnings = await ListWarningsAsync(async () =>
        {
            foreach (var saved in Prepare(test).Concat(Prepare(test)))
            {
                var (work, receipt) = (saved.Begin(), new Receipt());
                work.Add(saved.Key, "receipt", receipt.Pay(saved.Key));
                work.Add("log", "log", LogLine.Write("paid"));
                await work.CommitAsync();
                receipt.Pay(saved.Key);
                await work.CommitAsync();
                Expect("20", await saved.ReadAsync("balance"));
            }
        });
        Expect(true, warnings is [var first, var second] && first.Contains("Receipt changes the value of data.balance")
            && second.Contains("LogLine fails"));
    }

    public static async Task WhatDependsOnTheClockPasses(CosmosTests test)
    {
        foreach (var saved in Prepare(test))
        {
            Expect(0, (await ListWarningsAsync(() => saved.AddAsync(new Offer { EndsAt = Offer.Clock + 50 }))).Length);
            // The offer's clock moves at each reading, so the offer ends during one of these commits.
            for (var step = 0; step < 20; step++) Expect("ok", await saved.ChangeAsync<Offer>(one => one.Views++));
            Expect("20 false", $"{await saved.ReadAsync("views")} {await saved.ReadAsync("isOpen")}");
        }
        foreach (var saved in Prepare(test))
        {
            await saved.AddAsync(new Stamped());
            Expect("ok", await saved.ChangeAsync<Stamped>(one => one.Views++));
        }
    }

    public static async Task OrdinaryEntitiesPassInSilence(CosmosTests test)
    {
        var warnings = await ListWarningsAsync(async () =>
        {
            foreach (var saved in Prepare(test))
            {
                Expect("ok", await saved.AddAsync(new OldAccount()));
                for (var step = 0; step < 3; step++) Expect("ok", await saved.ChangeAsync<Account>(one => one.Pay()));
                Expect("30 2", $"{await saved.ReadAsync("balance")} {await saved.ReadAsync("version")}");
            }
        });
        Expect("", string.Join('\n', warnings));
    }

    private static Saved[] Prepare(CosmosTests test) =>
        [new(test.Container, $"{Guid.NewGuid()}"), new(new(test.Account, "wallets") { UsesNewtonsoft = true }, $"{Guid.NewGuid()}")];

    private static async Task<string[]> ListWarningsAsync(Func<Task> run)
    {
        var original = Console.Error;
        using var log = new StringWriter();
        Console.SetError(log);
        try { await run(); } finally { Console.SetError(original); }
        return log.ToString().Split('\n', StringSplitOptions.RemoveEmptyEntries);
    }

    /// <summary>One document. A save returns "ok", or the field that its refusal names.</summary>
    private sealed record Saved(JsonContainer Container, string Key)
    {
        public CosmosUnitOfWork Begin() => new(Container, Key) { JsonOptions = KitJson.Options };

        public Task<string> AddAsync(IRaisesEvents entity)
        {
            var work = Begin();
            work.Add(Key, "entity", entity);
            return CommitAsync(work);
        }

        public async Task<string> ChangeAsync<T>(Action<T> change) where T : class, IRaisesEvents
        {
            var work = Begin();
            change((await work.LoadAsync<T>(Key))!);
            return await CommitAsync(work);
        }

        public async Task<JsonObject> ReadAsync() => (await Begin().Partition.ReadAsync(Key, default))!;

        public async Task<string> ReadAsync(string field) =>
            $"{(await ReadAsync())["data"]!.AsObject().Single(one => one.Key.Equals(field, StringComparison.OrdinalIgnoreCase)).Value}";

        private static async Task<string> CommitAsync(CosmosUnitOfWork work)
        {
            try
            {
                await work.CommitAsync();
                return "ok";
            }
            catch (PostriderException error) when (error.Code == "append.invalid" && error.Message.Contains("the value of "))
            {
                return error.Message.Split("the value of ")[1].Split(". ")[0].ToLowerInvariant();
            }
        }
    }

    private class Closed : RaisesEvents
    {
        public int Balance { get; private set; }

        public string? Name { get; set; }

        public Closed Pay(string key)
        {
            Raise(new OutboxEvent(key, "wallets", "Paid", new { balance = Balance += 10 }));
            return this;
        }
    }

    private sealed class Receipt : Closed;

    private sealed class Basket : RaisesEvents
    {
        public List<Closed> Lines { get; set; } = [];

        public string Status { get; private set; } = "open";

        public void Close() => Status = "closed";
    }

    private sealed class Parcel : RaisesEvents
    {
        private readonly List<int> _packed = [];
        private int _grams;

        public string? Name { get; set; }

        public string Status { get; private set; } = "new";

        [JsonIgnore(Condition = JsonIgnoreCondition.WhenWritingNull)]
        public string? Note { get; private set; }

        public IReadOnlyCollection<int> Lines => _packed.AsReadOnly();

        [JsonPropertyName("g"), Newtonsoft.Json.JsonProperty("g")]
        public int Grams => _grams;

        public Dictionary<string, Closed> Fees { get; set; } = [];

        public void Send() => Status = "sent";

        public void Write() => Note = "fragile";

        public void Pack() => _packed.Add(1);

        public void Weigh() => _grams = 500;
    }

    private sealed class Tagged : RaisesEvents
    {
        private readonly List<string> _tags = [];

        public IReadOnlyList<string> Tags => _tags;

        public string? Name { get; set; }

        public Tagged Tag(string tag)
        {
            _tags.Add(tag);
            return this;
        }
    }

    /// <summary>Newtonsoft.Json adds the stored roles to the first one.</summary>
    private sealed class Member : RaisesEvents
    {
        public List<string> Roles { get; set; } = ["user"];

        public string? Name { get; set; }
    }

    /// <summary>No serialiser can call its constructor.</summary>
    private sealed class LogLine : RaisesEvents
    {
        private LogLine(string text) => Text = text;

        public string Text { get; }

        public static LogLine Write(string text) => new(text);
    }

    private sealed class Offer : RaisesEvents
    {
        private static long _clock;

        public static long Clock => ++_clock;

        public long EndsAt { get; set; }

        public int Views { get; set; }

        public bool IsOpen => Clock < EndsAt;

        public long[] Countdown => [.. Enumerable.Repeat(EndsAt, (int)Math.Max(0, EndsAt - Clock) / 20)];

        public TimeSpan Age => DateTime.UtcNow - DateTime.UnixEpoch.AddTicks(EndsAt);
    }

    private sealed class Stamped : RaisesEvents
    {
        public long SavedAt { get; } = Offer.Clock;

        public int Views { get; set; }
    }

    private enum Level { None, Gold }

    /// <summary>What an earlier version of the application stored for an <see cref="Account"/>.</summary>
    private sealed class OldAccount : RaisesEvents
    {
        public int Version { get; } = 1;

        public string Nickname { get; set; } = "Ann";

        public string Level { get; set; } = "none";

        public string Secret { get; set; } = "old";

        public string OpenedAt { get; set; } = "2027-01-01T09:00:00.000Z";

        public string Retired { get; set; } = "gone";
    }

    private sealed class Account : RaisesEvents, IJsonOnDeserialized
    {
        public int Version { get; } = 2;

        [JsonInclude, Newtonsoft.Json.JsonProperty]
        public string? Nickname { get; private set; }

        [JsonIgnore, Newtonsoft.Json.JsonIgnore]
        public string? Secret { get; private set; }

        public bool HasSecret => Secret is not null;

        public string? Name { get; set; }

        [JsonInclude, Newtonsoft.Json.JsonProperty]
        public int Balance { get; private set; }

        [JsonInclude, Newtonsoft.Json.JsonProperty, JsonConverter(typeof(JsonStringEnumConverter<Level>))]
        public Level Level { get; private set; }

        [JsonInclude, Newtonsoft.Json.JsonProperty]
        public DateTimeOffset OpenedAt { get; private set; }

        public bool IsRich => Balance > 15;

        public Dictionary<string, object> Extras { get; set; } = [];

        public void Pay() => (Balance, Secret, Extras["fee"], Extras["at"]) = (Balance + 10, "new", 1.50m, OpenedAt.ToOffset(TimeSpan.FromHours(2)));

        void IJsonOnDeserialized.OnDeserialized() => (Name, Nickname) = (Name ?? Nickname, null);
    }
}
