using System.Collections.Concurrent;
using System.Security.Cryptography;
using System.Text;
using Mq9.Forms;
using Mq9.Inspection;
using Mq9.Replays;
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

/// <summary>Where code runs: in which task, try of a step, named branch and form.</summary>
internal sealed record Scope(
    RunningTask Task,
    StepTry? Step,
    StepKeys? Keys = null,
    string? Path = null
)
{
    private static readonly AsyncLocal<Scope?> Local = new(OnChanged);

    public static Scope? Current
    {
        get => Local.Value;
        set => Local.Value = value;
    }

    /// <summary>The paths around <see cref="Path"/>, from the inside.</summary>
    /// <remarks>A name can contain "/", so the path hides them.</remarks>
    public string[] OuterPaths { get; init; } = [];

    /// <summary>The innermost form around the code.</summary>
    public Block? Block { get; init; }

    /// <summary>The code is the timer of a durable timeout.</summary>
    public bool IsTimer { get; init; }

    /// <summary>The task, unless the code belongs to a step.</summary>
    public RunningTask? OutsideSteps => Step is null ? Task : null;

    /// <summary>Returns the scope of the caller in this task.</summary>
    public static Scope Of(RunningTask task) =>
        Current is { } scope && scope.Task == task ? scope : new(task, null);

    public static Block? BlockOf(RunningTask task) => Of(task).Block;

    public static StepTry? StepOf(RunningTask task) =>
        Current is { } scope && scope.Task == task ? scope.Step : null;

    /// <summary>Returns the keys of the innermost step.</summary>
    public static StepKeys? KeysOf(RunningTask task) =>
        Current is { } scope && scope.Task == task ? scope.Keys : null;

    public static string? PathOf(RunningTask task) =>
        Current is { } scope && scope.Task == task ? scope.Path : null;

    public Scope InBranch(string name) =>
        this with
        {
            Path = Path is null ? name : $"{Path}/{name}",
            OuterPaths = Path is null ? [] : [Path, .. OuterPaths],
        };

    /// <summary>The caller is in this scope until it disposes the result.</summary>
    public IDisposable Enter()
    {
        var exit = new Exit(Current);
        Current = this;
        return exit;
    }

    private static void OnChanged(AsyncLocalValueChangedArgs<Scope?> change)
    {
        if (change.PreviousValue?.Task != change.CurrentValue?.Task)
        {
            Turn.OnContextLeft();
        }
        var (left, entered) = (
            change.PreviousValue?.OutsideSteps,
            change.CurrentValue?.OutsideSteps
        );
        if (left != entered)
        {
            left?.CountThreads(-1);
            entered?.CountThreads(1);
        }
    }

    private sealed class Exit(Scope? outer) : IDisposable
    {
        public void Dispose() => Current = outer;
    }
}

/// <summary>What the steps, sleeps, signals, questions and subtasks of one run share: its replay, rows and waits.</summary>
/// <remarks>
/// A run is durable if its task has rows, or from its first step, sleep, signal, clean-up or name on. Only then it stores rows,
/// and ends when it only waits. docs/design/replay.md#runs has the reasons.
/// </remarks>
internal sealed class Run
{
    private const int ScopeDigits = 12; // hexadecimal; JSON keeps such a number exactly in every language

    private readonly HashSet<(string? Name, string? Shape)> _shapes; // of the recorded calls
    private int _stepCount;
    private Sends? _sends;
    private TaskSignals? _signals;
    private Subtasks? _subtasks;

    public Run(RunningTask task, StepStore store, long floor, IEnding ending)
    {
        (Owner, Store, Floor, IsCollecting) = (task, store, floor, ending is Cleanup);
        var journal = new Journal([.. store.Rows], floor, store.RetriedAt, store.CorrectedAt);
        if (IsCollecting && store.Name != Link.Name) // a clean-up, and no replay check
        {
            journal.RestoreErrorsBeforeCleanup();
        }
        _shapes = [.. journal.Records.Select(each => (each.Began.Name, each.Began.Shape))];
        Waits = new(ending, this);
        Writer = new(Link, store, Waits);
        var replay = new Replay(journal, Link.Place.IsStrict, Link.Place.Version);
        if (store.HasCorrectedInput) // a yes to "Pay 5?" must not approve "Pay 5000?"
        {
            replay.Matcher.Lockstep.OnDiverged();
        }
        Dispatcher = new(this, replay);
        Trimming = new(this);
        Draining = new(this);
        Ending = new(this);
    }

    public RunningTask Owner { get; }

    public TaskLink Link => Owner.Link;

    public StepStore Store { get; }

    public Waits Waits { get; }

    public RowWriter Writer { get; }

    public Dispatcher Dispatcher { get; }

    public Trimming Trimming { get; }

    public Draining Draining { get; }

    public RunEnd Ending { get; }

    /// <summary>The snapshot replaces the rows up to this number.</summary>
    public long Floor { get; set; }

    public bool HasNewWork { get; set; }

    /// <summary>The function of a step runs, perhaps after its time limit.</summary>
    public bool HasSteps => Volatile.Read(ref _stepCount) > 0;

    /// <summary>Hides the names and inputs of a sealed task.</summary>
    public string Secret => Link.First.SealedId;

    public ConcurrentStack<StepPlan> Cleanups { get; } = [];

    public OpenForms Forms { get; } = new();

    public Sends Sends => LazyInitializer.EnsureInitialized(ref _sends, () => new(this));

    public TaskSignals Signals => LazyInitializer.EnsureInitialized(ref _signals, () => new(this));

    public Subtasks Subtasks => LazyInitializer.EnsureInitialized(ref _subtasks, () => new(this));

    /// <summary>The run only replays, for a clean-up or a check: it writes and executes nothing.</summary>
    public bool IsCollecting { get; }

    /// <summary>The step in which the caller runs.</summary>
    public StepTry? Step => Scope.StepOf(Owner);

    /// <summary>Whether the function passes code that an earlier run has passed, and whose progress is known.</summary>
    public bool IsRepeating =>
        IsCollecting || (!HasNewWork && Dispatcher.With(replay => replay.IsBehind()));

    /// <summary>Returns the milliseconds since a time; at least 1.</summary>
    public static long AgeMs(TimeSpan since) => (long)(Clock.Now - since).TotalMilliseconds + 1;

    public void BecomeDurable()
    {
        Waits.BecomeDurable();
        _ = Writer.FlushAsync();
    }

    /// <summary>Returns if a branch may continue. Otherwise throws what ends it.</summary>
    public Task EnterAsync() =>
        Dispatcher.Mismatch is null ? Waits.EnterAsync().AsTask() : Waits.HaltAsync<bool>();

    public void CountSteps(int change) => Interlocked.Add(ref _stepCount, change);

    public void OnSnapshotRead() =>
        Dispatcher.With(replay => replay.Index.HasReadSnapshot = true);

    /// <summary>Throws an error if the function cannot wait here.</summary>
    public void BeginWait(string call)
    {
        if (!Link.HasTask)
        {
            throw new TaskFailedException(
                $"{call} needs a task, but the message was not sent with SubmitAsync"
            );
        }
        if (Step is not null)
        {
            throw new TaskFailedException(
                $"{call} cannot be inside a step, because the step would begin again: call it between two steps"
            );
        }
    }

    /// <summary>Names a step for other systems: the same text in each run, and another one for each call.</summary>
    public string StableKey(Label call) =>
        Head.NewId($"{Link.Current.TaskId}\n{Store.Round}\n{Floor}\n{call.Name}\n{call.Key}");

    /// <summary>A call that the caller is about to make.</summary>
    public Call Describe(string kind, string name, byte[]? input = null)
    {
        var (path, plain) = (Scope.PathOf(Owner), CallNames.Digest(Secret, input ?? []));
        if (path is null)
        {
            return new(kind, CallNames.StoredName(Secret, name), plain) { IsBare = input is null };
        }
        var scope = Encoding.UTF8.GetBytes($"{path}\n");
        var digest = CallNames.Digest(Secret, [.. scope, .. input ?? []]);
        return new(kind, CallNames.StoredName(Secret, name), digest)
        {
            IsBare = input is null,
            Plain = plain,
            Scope = NumberFor(path),
            OuterScopes = [.. Scope.Of(Owner).OuterPaths.Select(NumberFor)],
        };
    }

    /// <summary>Whether the journal has a call with this input that no call has claimed.</summary>
    public bool HasRecordOf(string kind, string name, byte[] input)
    {
        var call = Describe(kind, name, input);
        return Dispatcher.With(replay => replay.Index.HasInput(call));
    }

    /// <summary>The sorted form of an input, unless the journal has the other one.</summary>
    public byte[]? InputOf(string kind, string name, InputForms? forms) =>
        forms is not null && forms.Sorted != forms.Literal && HasRecordOf(kind, name, forms.Literal)
            ? forms.Literal
            : forms?.Sorted;

    /// <summary>Identifies a named branch. It is also the cause of its calls.</summary>
    public long NumberFor(string path) =>
        Convert.ToInt64(CallNames.Digest(Secret, Encoding.UTF8.GetBytes(path))[..ScopeDigits], 16)
        + 1;

    /// <summary>Whether an earlier run has made a call with this name, and with the same fields in its input.</summary>
    public bool KnowsShape(Call call) => _shapes.Contains((call.Name, call.Shape));

    /// <inheritdoc cref="OpenCall.PerformAsync"/>
    public Task<T> PerformAsync<T>(
        Call call,
        Func<OpenCall, Task<T>> body,
        CancellationToken cancellation
    ) => OpenCall.PerformAsync(this, call, body, cancellation);

    public async ValueTask<RowValue> ValueAsync(Row row)
    {
        using var work = row.Stored is { Object: true }
            ? await Waits.BeginWorkAsync().ConfigureAwait(false)
            : null;
        return await Store.ValueAsync(row).ConfigureAwait(false);
    }

    /// <summary>A durable run stores the events that no row has carried.</summary>
    public Task FlushAsync() =>
        Waits.IsDurable && !IsCollecting && Dispatcher.With(replay => replay.HasEvents)
            ? Dispatcher.WriteAsync(new(Row.Calls()))
            : Writer.FlushAsync();
}
