using System.Data.Common;
using System.Reflection;

namespace Postrider.Kit;

/// <summary>Microsoft's ADO.NET providers that come with PowerShell, so that the tests need no NuGet feed.</summary>
internal static class Providers
{
    static Providers()
    {
        // They name the assemblies of .NET 9, but the tests run on the package's own .NET 8.
        AppDomain.CurrentDomain.AssemblyResolve += (_, wanted) =>
            new AssemblyName(wanted.Name) is { Version.Major: 9, Name: { } name } ? Assembly.Load(name) : null;
    }

    public static DbProviderFactory Odbc => Load("System.Data.Odbc", "OdbcFactory");

    public static DbProviderFactory SqlClient => Load("System.Data.SqlClient", "SqlClientFactory");

    // Protocol=7.4-0: as in Npgsql, an error aborts the transaction, and no savepoint precedes a statement.
    public static DbDataSource OpenPostgres(Func<string, string?> read) => Odbc.CreateDataSource(
        $"Driver=PostgreSQL Unicode;Server={read("host")};Port={read("port")};Database={read("database")};"
        + $"Uid={read("user")};Pwd={read("password")};Protocol=7.4-0");

    /// <summary>Returns the factory of a provider from NuGet, which is there only with <c>POSTRIDER_TEST_NUGET</c>.</summary>
    public static DbProviderFactory LoadRestored(string assembly) => (DbProviderFactory)Type
        .GetType($"{assembly}.{assembly.Split('.')[^1]}Factory, {assembly}", throwOnError: true)!.GetField("Instance")!.GetValue(null)!;

    private static DbProviderFactory Load(string assembly, string factory) => (DbProviderFactory)Assembly
        .LoadFrom($"{Environment.GetEnvironmentVariable("PROVIDERS")}/{assembly}.dll")
        .GetType($"{assembly}.{factory}")!.GetField("Instance")!.GetValue(null)!;
}
