using System.Runtime.ExceptionServices;
using System.Text.Json.Nodes;
using Mq9.Replays;

namespace Mq9.Runs;

/// <summary>The clean-up of a task that was canceled or has failed. The broker opens another task for it.</summary>
/// <remarks>
/// Its worker first runs the function with the input and the rows of the first task, and lets it do nothing new. So it learns
/// what the function has passed to OnAbortAsync. Then it runs these functions as steps of the second task, the last one first.
/// </remarks>
internal sealed class Cleanup : IEnding
{
    public const string Header = "mq9-cleanup"; // names the first task

    private static readonly TimeSpan Poll = TimeSpan.FromMilliseconds(50);

    private Exception? _failure; // of the function

    public Cleanup(RunningTask task, StepStore store, long floor) =>
        Collecting = new(task, store, floor, this);

    /// <summary>The run of the function, with the rows of the first task.</summary>
    public Run Collecting { get; }

    private List<Recorded> Missing =>
        Collecting.Dispatcher.With(replay =>
            replay.Journal.Records.FindAll(each =>
                each is { Began.Kind: Kind.Cleanup, Ended: not null, IsClaimed: false }
            )
        );

    /// <summary>The replay begins at the top, unless a snapshot has freed rows before an OnAbortAsync.</summary>
    public static async Task<Cleanup> LoadAsync(RunningTask task, string name)
    {
        var store = await new StepStore(task.Link, name).LoadAsync().ConfigureAwait(false);
        foreach (var row in store.All(Kind.Cleanup))
        {
            if (await store.ValueAsync(row).ConfigureAwait(false) is { Floor: > 0 } start)
            {
                task.Stored.Value = start.Snapshot;
                return new(task, store, start.Floor);
            }
        }
        return new(task, store, floor: 0);
    }

    /// <summary>See <see cref="RunningTask.OnAbortAsync"/>. The row tells the broker that the task needs a clean-up.</summary>
    public static async Task AddAsync(Run run, StepPlan plan, CancellationToken cancellation)
    {
        run.BeginWait(nameof(RunningTask.OnAbortAsync));
        run.Link.NeedsRecipients = true;
        run.BecomeDurable();
        var input = run.InputOf(Kind.Cleanup, plan.Name, plan.Input);
        var call = run.Describe(Kind.Cleanup, plan.Name, input);
        call.Args = CallArguments.Of(run.Secret, "input", input);
        (call.Placed, call.IsBare) = (true, false); // it has no outcome for another call to get
        await run.PerformAsync(call, each => StoreAsync(each).WithoutResultAsync(), cancellation)
            .ConfigureAwait(false);

        // Outcomes have the same order in each run, and the calls of threads have not.
        run.Cleanups.Push(plan);

        async Task StoreAsync(OpenCall opened)
        {
            if (opened.IsNew && run.IsCollecting)
            {
                opened.End(null);
            }
            else if (opened.IsNew)
            {
                await opened.BeginNewWorkAsync().ConfigureAwait(false);
                var hasFreed = run.Floor != 0 && run.Store.Rows.Count < run.Store.LastNumber;
                var start = new RowValue
                {
                    Floor = run.Floor,
                    Snapshot = run.Owner.Stored.StoredValue,
                };
                opened.End(new(opened.Label.Row(Kind.Cleanup, hasFreed ? start : null)));
            }
        }
    }

    /// <summary>The run was stopped. If its task has ended, the clean-up must not overtake a step that still runs.</summary>
    public static async Task HoldAsync(Run run, Lease lease)
    {
        if (run.Owner.IsSuspended || (run.Cleanups.IsEmpty && !run.Store.All(Kind.Cleanup).Any()))
        {
            return;
        }
        for (
            var renewal = Clock.Now;
            !run.Link.HasEnded || run.HasSteps;
            await Task.Delay(Poll).ConfigureAwait(false)
        )
        {
            if (Clock.Now >= renewal)
            {
                renewal = Clock.Now + (lease.Length / 3);
                await ReportAsync(isStopping: true)
                    .ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
            }
        }
        await ReportAsync(isStopping: false).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);

        // If this fails, the clean-up begins after the lease.
        Task ReportAsync(bool isStopping)
        {
            var body = new JsonObject { ["fence"] = lease.Fence, ["stopping"] = isStopping };
            body["ack_wait_ms"] = Wire.Milliseconds(lease.Length);
            return run.Link.Place.Client.CallAsync(
                new("TASK.UPDATE", body, lease.MailAddress, run.Link.Name),
                CancellationToken.None
            );
        }
    }

    /// <summary>
    /// Waits for the steps of a function that fails while a step ignores its time limit.
    /// </summary>
    public static async Task WaitForStepsAsync(Run run, TimeSpan end)
    {
        while (!run.Cleanups.IsEmpty && run.HasSteps && Clock.Now < end)
        {
            await Task.Delay(Poll).ConfigureAwait(false);
        }
    }

    /// <summary>Runs the steps. One that has failed for good does not stop the others.</summary>
    /// <exception cref="TaskFailedException">Not all have ended well.</exception>
    public async Task<object?> RunAsync(WorkFunction function)
    {
        if (
            await CollectAsync(function).ConfigureAwait(false) is { } mismatch
            && Missing is [_, ..]
        )
        {
            await Collecting.Owner.OwnRun.Ending.PauseAsync(mismatch).ConfigureAwait(false);
            return null;
        }
        if (
            _failure is not null
            && Missing is [_, ..]
            && Collecting.Link.Deciding(_failure) is not TaskFailedException
        )
        {
            ExceptionDispatchInfo.Throw(_failure); // the next attempt may get further
        }
        return await Collecting.Owner.StartAsync(RunStepsAsync).ConfigureAwait(false);
    }

    private async Task<object?> RunStepsAsync()
    {
        List<string> problems = [];
        var isDeliberate = true;
        foreach (var plan in Collecting.Cleanups)
        {
            try
            {
                await new Step<object?>(Collecting.Owner.OwnRun, plan, default)
                    .ResultAsync()
                    .ConfigureAwait(false);
            }
            catch (TaskFailedException failure)
            {
                problems.Add($"{plan.Name}: {failure.Text}");
                isDeliberate &= failure.IsDeliberate;
            }
        }
        problems.AddRange(
            Missing.Select(row =>
                $"the function has not reached OnAbortAsync for {row.Label.Name}: its code has changed"
            )
        );
        return problems.Count == 0
            ? null
            : throw new TaskFailedException(
                $"the clean-up is not complete: {string.Join("; ", problems)}"
            )
            {
                IsDeliberate = isDeliberate,
            };
    }

    /// <summary>A run that collects a clean-up only ends.</summary>
    public Task HandOverAsync(Wait[] waits) => Task.CompletedTask;

    public Task<bool> IsInAHurryAsync() => Task.FromResult(Missing.Count == 0);

    public void OnSuspended() { }

    /// <summary>Runs the function until it ends, or needs something that its task has not stored.</summary>
    /// <returns>Why the task would pause.</returns>
    public async Task<MismatchException?> CollectAsync(WorkFunction function)
    {
        var waits = Collecting.Waits;
        waits.BecomeDurable();
        try
        {
            await Collecting
                .Owner.StartAsync(() => function(Collecting.Owner, waits.Over))
                .ConfigureAwait(false);
        }
        catch (Exception failure) // the caller decides what it means
        {
            _failure = waits.IsSuspended ? null : failure;
        }
        await waits.FinishAsync(TimeSpan.Zero).ConfigureAwait(false);
        Collecting.Link.Stopping.ThrowIfCancellationRequested();
        return waits.IsSuspended
            ? Collecting.Dispatcher.Mismatch
            : Collecting.Ending.MismatchAfter(_failure);
    }
}
