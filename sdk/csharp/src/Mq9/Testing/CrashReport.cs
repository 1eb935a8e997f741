namespace Mq9.Testing;

/// <summary>An action that a crash has repeated.</summary>
/// <param name="What">The name of an effect, a step, a recipient or a final state.</param>
/// <param name="After">The point of the crash.</param>
/// <param name="Times">How often it has happened with this crash.</param>
/// <param name="Expected">How often it has happened without one.</param>
public sealed record Repeat(string What, string After, int Times, int Expected);

/// <summary>What crashes do to a function. A correct one has no repeats or differences.</summary>
/// <param name="Outcome">The outcome without a crash.</param>
/// <param name="Crashes">The points after which the worker has crashed.</param>
/// <param name="Repeats">What has happened more often because of a crash.</param>
/// <param name="Differences">The replays that did not fit the first run or the script.</param>
public sealed record CrashReport(
    SimulationOutcome Outcome,
    IReadOnlyList<string> Crashes,
    IReadOnlyList<Repeat> Repeats,
    IReadOnlyList<string> Differences
);

/// <summary>Decides when the worker of a simulation crashes.</summary>
/// <param name="number">That of the only crash point, from 1, or one of the constants.</param>
internal sealed class CrashPlan(int number)
{
    public const int Never = 0;
    public const int Always = -1;
    public const string LastLine = "the last line";

    private int _passed;

    /// <summary>Where the only crash has happened, or null if the task has ended before.</summary>
    public string? Point { get; private set; }

    /// <summary>Counts a point: a stored row, or the return of the function.</summary>
    public bool CrashesAfter(string reached)
    {
        if (number == Always)
        {
            return reached != LastLine; // otherwise the task would never end
        }
        if (Interlocked.Increment(ref _passed) != number)
        {
            return false;
        }
        Point = reached;
        return true;
    }
}

public sealed partial record Simulation
{
    /// <summary>The counts that a crash report compares, such as that of sent e-mails.</summary>
    public Dictionary<string, Func<int>> Effects { get; init; } = [];

    /// <summary>
    /// Runs the task without a crash, and then once for each step, with a crash after it.
    /// </summary>
    /// <exception cref="ScriptException">The task fails without any crash.</exception>
    public async Task<CrashReport> CrashReportAsync<T>(
        Func<RunningTask, CancellationToken, Task<T>> function,
        object? payload
    )
    {
        var calm = await CountAsync(function, payload, new(CrashPlan.Never)).ConfigureAwait(false);
        if (calm.Failure is { } failure && CancelAt is null) // it would repeat nothing
        {
            throw new ScriptException($"The task fails without any crash: {failure}");
        }
        List<string> crashes = [];
        List<Repeat> repeats = [];
        List<string> differences = [];
        for (var number = 1; ; number++)
        {
            var plan = new CrashPlan(number);
            try
            {
                var crashed = await CountAsync(function, payload, plan).ConfigureAwait(false);
                if (plan.Point is not { } point)
                {
                    return new(calm, crashes, repeats, differences);
                }
                var actions = crashed.Counts.Select(each =>
                    new Repeat(each.Key, point, each.Value, calm.Counts.GetValueOrDefault(each.Key))
                );
                repeats.AddRange(actions.Where(each => each.Times > each.Expected));
            }
            catch (ScriptException misfit) when (plan.Point is not null)
            {
                differences.Add($"{misfit.Message} (with a crash after {plan.Point})");
            }
            crashes.Add(plan.Point!);
        }
    }

    /// <summary>The same for a function without a result.</summary>
    public Task<CrashReport> CrashReportAsync(
        Func<RunningTask, CancellationToken, Task> function,
        object? payload
    ) => CrashReportAsync((task, stop) => function(task, stop).WithoutResultAsync(), payload);

    /// <summary>Runs the task, and adds its effects and its state to the counts.</summary>
    private async Task<SimulationOutcome> CountAsync<T>(
        Func<RunningTask, CancellationToken, Task<T>> function,
        object? payload,
        CrashPlan plan
    )
    {
        var before = Effects.ToDictionary(each => each.Key, each => each.Value());
        var outcome = await SimulateAsync(function, payload, plan).ConfigureAwait(false);
        foreach (var (name, count) in Effects)
        {
            outcome.Counts[name] = count() - before[name];
        }
        outcome.Counts[$"the state {Words.Of(outcome.State)}"] = 1;
        return outcome;
    }
}
