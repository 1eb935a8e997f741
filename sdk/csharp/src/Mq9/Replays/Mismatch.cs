namespace Mq9.Replays;

/// <summary>How a replay can differ from the journal.</summary>
internal enum Difference
{
    Added,
    Missing,
    Changed,
    Ambiguous,
    Taken,
    Shuffled,
    Renamed,
    Canceled,
    Patch,
    Type,
    Raised,
    Items,
}

/// <summary>A difference between a replay and the journal. Thrown, it pauses the task.</summary>
internal sealed class MismatchException(
    Difference code,
    Recorded? expected,
    Call? actual = null,
    string? detail = null
) : Exception
{
    // Both decisions are irreversible, and only a person can know which one is right.
    public const string Advice =
        ". Roll back the change, or decide: `accept` the recorded outcome if this is the same call,"
        + " and `run` the call only if it is another one. A decision also holds for the items of"
        + " the same fan-out that differ in the same arguments";

    public Difference Code => code;

    /// <summary>
    /// Names the difference, if an operator can decide it: see <see cref="Repairs"/>.
    /// </summary>
    public string? Token { get; private init; }

    /// <summary>The names of the arguments that differ, if an operator can decide.</summary>
    public string[] Arguments { get; private init; } = [];

    public string Reason =>
        code switch
        {
            Difference.Added => "the function makes another call than the journal has next",
            Difference.Missing => "the function does not make a recorded call",
            Difference.Changed => "the input of a call has changed",
            Difference.Ambiguous =>
                "calls with one name cannot be told apart: use MapAsync, a Branch or an Input",
            Difference.Taken =>
                "a call has got an outcome that fits a later call better: their order has changed",
            Difference.Shuffled =>
                "the input of a call has changed, so it can be for another item: use MapAsync",
            Difference.Renamed =>
                "a recorded step would run again under another name: restore its name",
            Difference.Canceled => "the function does not cancel the same calls as before",
            Difference.Patch => "the function has lost a patch marker",
            Difference.Type => "a stored value does not fit its type",
            Difference.Items =>
                "the items of a fan-out have changed: get them from a step, or give them a Key",
            _ => "the function fails in code that an earlier run has passed",
        };

    /// <summary>The name of the call.</summary>
    public string? Name => expected?.Name ?? actual?.Name;

    /// <summary>The end of a text for those who may see values.</summary>
    public string Detail => detail is null ? "" : $": {detail}";

    public string Expected => expected is null ? "no call" : $"{expected.Kind} '{expected.Name}'";

    /// <summary>
    /// Describes the actual call, for example: step 'pay' at Shop.cs:12, which differs in
    /// `input.token`.
    /// </summary>
    public string Actual
    {
        get
        {
            if (actual is null)
            {
                return "no call";
            }
            var site = actual.Site is null ? "" : $" at {actual.Site}";
            var names = string.Join(", ", Arguments.Select(ShownName));
            var difference = names is "" ? "" : $", which differs in {names}";
            return $"{actual.Kind} '{actual.Name}'{site}{difference}";
        }
    }

    public override string Message => $"{Reason}; expected {Expected}, found {Actual}";

    /// <summary>A difference that an operator can decide.</summary>
    public static MismatchException Decidable(
        Difference code,
        Recorded record,
        Call call,
        string? detail = null
    ) =>
        new(code, record, call, detail)
        {
            Token = Repairs.TokenFor(call, record),
            Arguments = call.DifferingArguments(record),
        };

    private static string ShownName(string argument) =>
        argument switch
        {
            Call.WholeInput => "input",
            Call.AllCaptured => "its duration or its branch",
            _ => $"`{argument}`",
        };
}
