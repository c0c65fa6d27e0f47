using System.Text.RegularExpressions;

namespace Postrider;

/// <summary>Recognises an event that PostgreSQL cannot refuse, and so need not parse.</summary>
internal static partial class UsualEvent
{
    // A text of 1 to 255 printable ASCII characters without an escape.
    private const string Plain = @"""[ !#-\[\]-~]{1,255}""";
    private const string Trace = $@"""trace(?:parent|state)"":{Plain}";
    private const int MaxPayloadBytes = 1 << 24;

    /// <summary>Takes the JSON of exactly one event.</summary>
    public static string MarkIfUsual(string json) => json.Length <= MaxPayloadBytes && Usual().IsMatch(json) ? "\t\r\t" + json : json;

    [GeneratedRegex($@"^\[\{{""key"":{Plain},""topic"":{Plain},""type"":{Plain},""content_type"":{Plain},"
        + $@"(?:""headers"":\{{{Trace}(?:,{Trace})?\}},)?""base64"":""")]
    private static partial Regex Usual();
}
