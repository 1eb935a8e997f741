namespace Mq9.Runs;

/// <summary>The clean-up of a task that was canceled or has failed. The broker opens another task for it.</summary>
/// <remarks>
/// Its worker first runs the function with the input and the rows of the first task, and lets it do nothing new. So it learns
/// what the function has passed to OnAbortAsync. Then it runs these functions as steps of the second task, the last one first.
/// </remarks>
internal sealed class Cleanup : IEnding
{
    public const string Header = "mq9-cleanup"; // names the first task

    public Cleanup(RunningTask task, StepStore store, List<Row> rows) =>
        Collecting = new(task, store, new(rows, 0, task.Message.SealedId, maySkip: () => false), this);

    /// <summary>The run of the function, with the rows of the first task.</summary>
    public Run Collecting { get; }

    private List<Row> Missing => Collecting.History.Unused(Kind.Cleanup);

    /// <summary>See <see cref="RunningTask.OnAbortAsync"/>. The row tells the broker that the task needs a clean-up.</summary>
    public static async Task AddAsync(Run run, StepPlan plan, CancellationToken cancellation)
    {
        run.BeginWait(nameof(RunningTask.OnAbortAsync));
        run.Waits.BecomeDurable();
        var call = run.History.Count(Kind.Cleanup, plan.Name, plan.Input, hasPlace: true);
        run.Cleanups.Push(plan);
        if (await run.FindAsync(Kind.Cleanup, call).ConfigureAwait(false) is null && !run.IsCollecting)
        {
            await run.BeginNewWorkAsync(cancellation).ConfigureAwait(false);
            await run.RecordAsync(call.Row(Kind.Cleanup)).ConfigureAwait(false);
        }
    }

    /// <summary>Runs the steps. One that has failed for good does not stop the others.</summary>
    /// <exception cref="TaskFailedException">Not all have ended well.</exception>
    public async Task<object?> RunAsync(WorkFunction function)
    {
        await CollectAsync(function).ConfigureAwait(false);
        List<string> problems = [];
        foreach (var plan in Collecting.Cleanups)
        {
            try
            {
                await new Step(Collecting.Owner.OwnRun, plan, default).ResultAsync<object?>().ConfigureAwait(false);
            }
            catch (TaskFailedException failure)
            {
                problems.Add($"{plan.Name}: {failure.Text}");
            }
        }
        problems.AddRange(
            Missing.Select(row => $"the function has not reached OnAbortAsync for {row.Call.Name}: its code has changed"));
        return problems.Count == 0
            ? null
            : throw new TaskFailedException($"the clean-up is not complete: {string.Join("; ", problems)}");
    }

    /// <summary>A run that collects a clean-up only ends.</summary>
    public Task HandOverAsync(Wait[] waits) => Task.CompletedTask;

    public Task<bool> IsInAHurryAsync() => Task.FromResult(Missing.Count == 0);

    public void OnSuspended()
    {
    }

    /// <summary>Runs the function until it ends, or needs something that its task has not stored.</summary>
    private async Task CollectAsync(WorkFunction function)
    {
        var waits = Collecting.Waits;
        waits.BecomeDurable();
        try
        {
            await function(Collecting.Owner, waits.Over).ConfigureAwait(false);
        }
        catch (Exception failure) when (
            waits.IsSuspended || Missing.Count == 0 || Collecting.Link.Deciding(failure) is TaskFailedException)
        {
            // After other exceptions, the next attempt may get further.
        }
        finally
        {
            await waits.FinishAsync(TimeSpan.Zero).ConfigureAwait(false);
        }
    }
}
