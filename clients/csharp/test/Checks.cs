namespace Postrider.Kit;

internal static class Checks
{
    /// <summary>Runs every test, and reports them in the words that the kit counts.</summary>
    public static async Task RunAllAsync<T>(Func<Task<T>> prepare, params Func<T, Task>[] tests)
    {
        var failed = 0;
        foreach (var test in tests)
        {
            try
            {
                await test(await prepare());
            }
            catch (Exception error)
            {
                failed++;
                Console.WriteLine($"FAILED {test.Method.Name}: {error}");
            }
        }
        Console.WriteLine($"test result: {(failed == 0 ? "ok" : "FAILED")}. {tests.Length - failed} passed; {failed} failed; 0 ignored");
        Environment.ExitCode = failed;
    }

    public static void Expect(object? wanted, object? found)
    {
        if (!Equals(wanted, found)) throw new InvalidOperationException($"Expected {wanted}, found {found}.");
    }

    /// <summary>Returns "ok", or the code or reason of the failure.</summary>
    public static async Task<string> TryAsync(Func<Task> call)
    {
        try
        {
            await call();
            return "ok";
        }
        catch (CosmosBatchException error)
        {
            return $"{error.Reason}";
        }
        catch (PostriderException error)
        {
            return error.Code;
        }
    }

    public static StoredEvent Receive(params (string, string)[] headers) =>
        new(Guid.NewGuid(), "k", "t", "T", "", headers.ToDictionary(), default);
}
