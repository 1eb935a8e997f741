using System.Collections.Concurrent;
using System.Security.Cryptography;
using Mq9.Sealing;

namespace Mq9.Runs;

/// <summary>One try of a step.</summary>
internal sealed class StepTry(string key)
{
    public string Key => key;

    public OutputSource Output { get; } = new(null);

    public ConcurrentQueue<Outgoing> Sends { get; } = [];

    /// <summary>The keys of the subtasks that it has used.</summary>
    public ConcurrentDictionary<(string Address, string Key), bool> Subtasks { get; } = [];
}

/// <summary>The key of one try of a step, and those of the steps that it calls.</summary>
/// <remarks>It is shared if an earlier release has begun the step, and has given its key to nested steps.</remarks>
internal sealed class StepKeys(string own, bool isShared)
{
    private readonly ConcurrentDictionary<string, int> _counts = [];

    public string Own => own;

    /// <summary>Counts the call of a nested step.</summary>
    public StepKeys Nested(string name, byte[]? input)
    {
        var call = $"{own}\n{name}\n{Convert.ToHexStringLower(SHA256.HashData(input ?? []))}";
        var count = _counts.AddOrUpdate(call, 1, (_, earlier) => earlier + 1);
        return new(isShared ? own : Head.NewId($"{call}\n{count}"), isShared);
    }

    public StepKeys ForNextTry() => new(own, isShared);
}

/// <summary>Where code runs: in which task, and in which try of a step.</summary>
internal sealed record Scope(RunningTask Task, StepTry? Step, StepKeys? Keys = null)
{
    private static readonly AsyncLocal<Scope?> Local = new();

    public static Scope? Current { get => Local.Value; set => Local.Value = value; }

    public static StepTry? StepOf(RunningTask task) => Current is { } scope && scope.Task == task ? scope.Step : null;

    /// <summary>Those of the innermost step.</summary>
    public static StepKeys? KeysOf(RunningTask task) => Current is { } scope && scope.Task == task ? scope.Keys : null;
}

/// <summary>What the steps, sleeps, signals, questions and subtasks of one run share: its rows and its waits.</summary>
/// <remarks>
/// A run is durable if its task has rows, or from its first step, sleep, signal, clean-up or name on. Only then it stores rows,
/// and ends when it only waits. docs/decisions/0094 has the reasons.
/// </remarks>
internal sealed class Run(RunningTask task, StepStore store, History history, IEnding ending)
{
    private readonly List<Row> _unstored = history.Unused(Kind.Answer).FindAll(row => row.Number == 0);
    private Sends? _sends;
    private TaskSignals? _signals;
    private Subtasks? _subtasks;

    public RunningTask Owner => task;

    public TaskLink Link => task.Link;

    public StepStore Store => store;

    public History History => history;

    public Waits Waits { get; } = new(ending, task.Link);

    public ConcurrentStack<StepPlan> Cleanups { get; } = [];

    public Sends Sends => LazyInitializer.EnsureInitialized(ref _sends, () => new(this));

    public TaskSignals Signals => LazyInitializer.EnsureInitialized(ref _signals, () => new(this));

    public Subtasks Subtasks => LazyInitializer.EnsureInitialized(ref _subtasks, () => new(this));

    /// <summary>The run does nothing new: it only finds the clean-up of a task that has ended.</summary>
    public bool IsCollecting => ending is Cleanup;

    /// <summary>The step in which the caller runs.</summary>
    public StepTry? Step => Scope.StepOf(task);

    /// <summary>Whether the function passes code that an earlier run has passed, and whose progress is known.</summary>
    public bool IsRepeating => IsCollecting || (Waits.IsDurable && history.IsReplaying);

    /// <summary>Throws an error if the function cannot wait here.</summary>
    public void BeginWait(string call)
    {
        if (!Link.HasTask)
        {
            throw new TaskFailedException($"{call} needs a task, but the message was not sent with SubmitAsync");
        }
        if (Step is not null)
        {
            throw new TaskFailedException(
                $"{call} cannot be inside a step, because the step would begin again: call it between two steps");
        }
    }

    /// <summary>Names a step for other systems: the same text in each run, and another one for each call.</summary>
    public string StableKey(Call call) =>
        Head.NewId($"{Link.Current.TaskId}\n{store.Round}\n{history.Floor}\n{call.Name}\n{call.Key}");

    /// <summary><see cref="History.Take"/>, but another branch with the same input as the row goes first.</summary>
    public async ValueTask<Row?> FindAsync(string kind, Call call)
    {
        await Waits.EnterAsync().ConfigureAwait(false);
        var row = history.TakeEqual(kind, call);
        if (row is null && history.AtPlace(kind, call) is not null)
        {
            await Waits.LetOthersPassAsync(() => history.AtPlace(kind, call) is not null).ConfigureAwait(false);
        }
        return row ?? history.Take(kind, call);
    }

    /// <summary>The value of a row. Throws NOT_SEALED if the broker has invented it.</summary>
    public async ValueTask<RowValue> ValueAsync(Row row)
    {
        using var work = row.Stored is { Object: true } ? await Waits.BeginWorkAsync().ConfigureAwait(false) : null;
        return await store.ValueAsync(row).ConfigureAwait(false);
    }

    /// <summary>The caller has no row. This does not return if the run may do nothing new.</summary>
    public async ValueTask BeginNewWorkAsync(CancellationToken cancellation)
    {
        if (IsCollecting)
        {
            await Waits.WaitForEndAsync<bool>(new(), cancellation).ConfigureAwait(false);
        }
        await Waits.EnterAsync().ConfigureAwait(false);
        cancellation.ThrowIfCancellationRequested();
        history.OnNewWork();
    }

    /// <summary>Stores a row in one commit with the messages, or keeps it until the run becomes durable.</summary>
    public async Task<Row> RecordAsync(Row row, RowTimes times = default, IReadOnlyCollection<Outgoing>? sends = null)
    {
        history.Add(row);
        if (!Waits.IsDurable)
        {
            lock (_unstored)
            {
                _unstored.Add(row);
            }
            return row;
        }
        using var work = await Waits.BeginStoringAsync().ConfigureAwait(false);
        await StoreEarlierAsync().ConfigureAwait(false);
        await Link.OwnCallAsync(() => store.AddAsync(row, times, sends)).ConfigureAwait(false);
        return row;
    }

    /// <summary>A durable run stores the answers and results that only its snapshot or its memory has.</summary>
    public async Task StoreEarlierAsync()
    {
        while (Waits.IsDurable && TakeUnstored() is { } row)
        {
            await store.AddAsync(row).ConfigureAwait(false);
        }
    }

    /// <summary>The snapshot has replaced what the run has used.</summary>
    public void OnSaved(long floor)
    {
        lock (_unstored)
        {
            _unstored.RemoveAll(row => row.IsUsed);
        }
        history.OnSaved(floor);
    }

    /// <summary>Returns when the clock of the broker has reached this time.</summary>
    public async Task SleepUntilAsync(string name, long dueMs, CancellationToken cancellation)
    {
        var remaining = Clock.Bounded(TimeSpan.FromMilliseconds(Math.Max(dueMs - store.NowMs, 0)));
        if (remaining == TimeSpan.Zero)
        {
            return;
        }
        await BeginNewWorkAsync(cancellation).ConfigureAwait(false);
        using var work = remaining <= Link.Place.Linger ? await Waits.BeginWorkAsync().ConfigureAwait(false) : null;
        var wait = new Wait { UntilMs = dueMs, Name = name };
        await Waits.WaitAsync(wait, end => DelayAsync(dueMs, end), cancellation).ConfigureAwait(false);
    }

    /// <summary>A timer can end early, and cannot last for a year.</summary>
    private async Task DelayAsync(long dueMs, CancellationToken cancellation)
    {
        while (dueMs - store.NowMs is > 0 and var remainingMs)
        {
            await Task.Delay(Clock.Bounded(TimeSpan.FromMilliseconds(remainingMs)), cancellation).ConfigureAwait(false);
        }
    }

    private Row? TakeUnstored()
    {
        lock (_unstored)
        {
            var row = _unstored.FirstOrDefault();
            return row is not null && _unstored.Remove(row) ? row : null;
        }
    }
}
