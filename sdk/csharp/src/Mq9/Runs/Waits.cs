using System.Text.Json.Nodes;

namespace Mq9.Runs;

/// <summary>What one branch of a function waits for.</summary>
internal sealed class Wait
{
    public TimeSpan Start { get; } = Clock.Now;

    public long UntilMs { get; init; }

    /// <summary>The name of the sleep.</summary>
    public string? Name { get; init; }

    /// <summary>The node of a subtask.</summary>
    public string? Child { get; init; }

    public string? Signal { get; init; }

    /// <summary>No signal up to this number is the right one.</summary>
    public long SignalsAfter { get; set; }

    public Asked? Question { get; init; }

    /// <summary>
    /// Whether this is the sleep of a durable timeout. It alone does not end a run.
    /// </summary>
    public bool IsTimer { get; init; }

    /// <summary>The broker has refused the wait.</summary>
    public Exception? Failure { get; set; }

    public bool HasOutcome { get; set; }

    /// <summary>The wait ends early, so that its branch looks again.</summary>
    public bool IsWoken { get; set; }

    /// <summary>The question that is open, or else the oldest. Later runs ask the others.</summary>
    public static Wait? FirstQuestion(IEnumerable<Wait> waits) =>
        waits
            .Where(wait => wait.Question is not null)
            .MinBy(wait => wait.Question!.IsOpen ? 0 : wait.Question.Call);

    /// <summary>The field <c>wait</c>.</summary>
    public static JsonObject? Fields(Wait[] waits)
    {
        var first = waits.Where(wait => wait.UntilMs != 0).MinBy(wait => wait.UntilMs);
        var forSignals = waits.Where(wait => wait.Signal is not null).ToArray();
        var fields = new JsonObject
        {
            ["until_ms"] = first?.UntilMs,
            ["name"] = first?.Name,
            ["children"] = Wire.List(waits.Select(wait => wait.Child).OfType<string>().Distinct()),
            ["signals"] = Wire.List(forSignals.Select(wait => wait.Signal!).Distinct()),
            ["signals_after"] = forSignals.Min(wait => (long?)wait.SignalsAfter),
        };
        return fields.WithoutNulls().Count > 0 ? fields : null;
    }
}

/// <summary>What a function does beside its waits.</summary>
internal enum Activity
{
    Blocked,
    Unknown,
    Busy,

    /// <summary>A call has not reached its work, its wait or its outcome.</summary>
    Replaying,
}

/// <summary>Who gets the waits of a run.</summary>
internal interface IEnding
{
    /// <summary>Gives the waits to the broker.</summary>
    Task HandOverAsync(Wait[] waits);

    /// <summary>Whether the run must end without lingering.</summary>
    Task<bool> IsInAHurryAsync();

    /// <summary>The run has ended.</summary>
    void OnSuspended();
}

/// <summary>Ends a run when only waits remain, so that the task continues in the broker and needs no worker.</summary>
/// <remarks>
/// A function can have branches that run at the same time. Each one either works, for example in a step, or waits.
/// The run ends only after a pause in which no work or wait has begun or ended. Its length depends on the <see cref="Activity"/>.
/// </remarks>
internal sealed class Waits(IEnding ending, Run run)
{
    public static readonly TimeSpan Settle = TimeSpan.FromMilliseconds(20); // enough to get from one step to the next
    public static readonly TimeSpan Linger = TimeSpan.FromSeconds(1); // a shorter wait costs less than a new run
    public static readonly TimeSpan BusyMax = TimeSpan.FromMinutes(1); // then a function probably waits in an invisible way
    public static readonly TimeSpan SuspendMax = TimeSpan.FromSeconds(10); // after lingering
    public static readonly TimeSpan QuestionMax = TimeSpan.FromSeconds(10); // then the steps beside a question let the run end
    private static readonly TimeSpan BusyInAHurry = TimeSpan.FromSeconds(2); // somebody waits for a question, or for a test

    private readonly CancellationTokenSource _over =
        CancellationTokenSource.CreateLinkedTokenSource(run.Link.Stopping);
    private readonly Lock _gate = new(); // protects the next fields
    private readonly Dictionary<Wait, CancellationTokenSource> _waits = []; // with the ends of their outcomes
    private readonly Signal _hasNoWork = new();
    private int _workCount;
    private int _timerCount; // among the waits
    private CancellationTokenSource? _pause; // news cancels it
    private Task? _handOver; // the broker is getting the waits
    private bool _isClosed;

    /// <summary>A token that is canceled when nothing of this run can be stored any more.</summary>
    public CancellationToken Over => _over.Token;

    public bool IsSuspended { get; private set; }

    public bool IsOver => IsSuspended || _isClosed || run.Link.Stopping.IsCancellationRequested;

    /// <summary>The run ends as soon as its running steps are stored: it pauses, or its worker shuts down.</summary>
    public bool IsUrgent { get; private set; }

    public bool HasWork => _workCount > 0;

    /// <summary>
    /// Whether the run is durable. Only a question ends a run that is not durable.
    /// </summary>
    public bool IsDurable { get; private set; }

    /// <summary>Whether the run ends unless something happens soon.</summary>
    public bool CanEnd => IsDurable && _waits.Count > _timerCount && _workCount == 0;

    /// <summary>For how long the work of other branches has kept a question in this run.</summary>
    public TimeSpan QuestionAge()
    {
        lock (_gate)
        {
            var questions = _waits.Keys.Where(wait => wait.Question is not null);
            return questions.Select(wait => Clock.Now - wait.Start).DefaultIfEmpty().Max();
        }
    }

    public void BecomeDurable()
    {
        if (!IsDurable)
        {
            Change(() => IsDurable = true);
        }
    }

    public void BecomeUrgent() => Change(() => IsUrgent = true);

    /// <summary>The pause begins again.</summary>
    public void OnNews() => AddWork(0);

    /// <summary>Returns if a branch may continue. Otherwise throws what ends it.</summary>
    public ValueTask EnterAsync() => AfterHandOverAsync(ThrowIfClosed);

    /// <summary>The run does not end until the caller disposes the result.</summary>
    public async ValueTask<Work> BeginWorkAsync()
    {
        await AfterHandOverAsync(() =>
            {
                ThrowIfClosed();
                AddWork(1);
            })
            .ConfigureAwait(false);
        return new(this);
    }

    /// <summary>Returns the outcome if it arrives while the run lasts.</summary>
    public async Task<T> WaitAsync<T>(
        Wait wait,
        Func<CancellationToken, Task<T>> outcome,
        CancellationToken cancellation
    )
    {
        using var end = CancellationTokenSource.CreateLinkedTokenSource(Over, cancellation);
        end.Token.ThrowIfCancellationRequested();
        await AfterHandOverAsync(() => Add(wait, end)).ConfigureAwait(false);
        var result = outcome(end.Token);
        await ((Task)result).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        wait.HasOutcome = true;
        await AfterHandOverAsync(() => Remove(wait)).ConfigureAwait(false);
        await EnterAsync().ConfigureAwait(false);
        if (wait.IsWoken)
        {
            return default!;
        }
        return await (
            wait.Failure is { } failure ? Task.FromException<T>(failure) : result
        ).ConfigureAwait(false);
    }

    /// <summary>Waits for an outcome without a value.</summary>
    public Task WaitAsync(
        Wait wait,
        Func<CancellationToken, Task> outcome,
        CancellationToken cancellation
    ) => WaitAsync(wait, end => outcome(end).WithoutResultAsync(), cancellation);

    /// <summary>Waits for the end of the run, which it throws.</summary>
    public Task<T> WaitForEndAsync<T>(Wait wait, CancellationToken cancellation) =>
        WaitAsync(wait, end => new TaskCompletionSource<T>().Task.WaitAsync(end), cancellation);

    /// <summary>The branch may do nothing more. This throws the end of the run.</summary>
    public Task<T> HaltAsync<T>() => WaitForEndAsync<T>(new(), CancellationToken.None);

    /// <summary>The waits for this signal return without an outcome.</summary>
    public void Wake(string signal) =>
        Change(() =>
        {
            foreach (var (wait, end) in _waits.Where(each => each.Key.Signal == signal))
            {
                (wait.IsWoken, wait.HasOutcome) = (true, true);
                _ = end.CancelAsync();
            }
        });

    /// <summary>The function has ended. Begins nothing new, and gives the steps that still run this time to end.</summary>
    public async Task FinishAsync(TimeSpan time)
    {
        Close();
        var idle = Task.CompletedTask;
        await AfterHandOverAsync(() => idle = _workCount > 0 ? _hasNoWork.Task : idle)
            .ConfigureAwait(false);
        await idle.WaitAsync(time, Over).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        _ = _over.CancelAsync();
    }

    /// <summary>Ends the branches that wait.</summary>
    public void Close() =>
        Change(() =>
        {
            _isClosed = true;
            run.Dispatcher.WakeAll();
            foreach (var end in _waits.Values)
            {
                _ = end.CancelAsync();
            }
        });

    private void ThrowIfSuspended()
    {
        if (IsSuspended)
        {
            throw new OperationCanceledException(
                "The task waits, and the function runs again afterwards."
            );
        }
    }

    private void ThrowIfClosed()
    {
        ThrowIfSuspended();
        run.Link.Stopping.ThrowIfCancellationRequested();
        if (_isClosed)
        {
            throw new OperationCanceledException("The function has ended.");
        }
    }

    public void AddWork(int count) =>
        Change(() =>
        {
            _workCount += count;
            if (_workCount == 0)
            {
                _hasNoWork.Set();
            }
            else
            {
                _hasNoWork.Clear();
            }
        });

    private void Add(Wait wait, CancellationTokenSource end) =>
        Change(() =>
        {
            ThrowIfClosed();
            _waits.Add(wait, end);
            _timerCount += wait.IsTimer ? 1 : 0;
            if (wait.Question is not null && !IsDurable)
            {
                BeginHandOver();
            }
        });

    private void Remove(Wait wait) =>
        Change(() =>
        {
            _waits.Remove(wait);
            _timerCount -= wait.IsTimer ? 1 : 0;
        });

    /// <summary>Calls the action with the lock, when the broker is not getting the waits.</summary>
    private async ValueTask AfterHandOverAsync(Action action)
    {
        while (true)
        {
            Task? handOver;
            lock (_gate)
            {
                handOver = _handOver;
                if (handOver is null)
                {
                    action();
                    return;
                }
            }
            await handOver.ConfigureAwait(false);
        }
    }

    /// <summary>Each change begins the pause again.</summary>
    private void Change(Action action)
    {
        lock (_gate)
        {
            action();
            _ = _pause?.CancelAsync();
            _pause = CanEnd && _handOver is null && !IsSuspended && !_isClosed ? new() : null;
            _ = _pause is null ? null : WatchAsync(_pause.Token);
        }
    }

    private async Task WatchAsync(CancellationToken news)
    {
        const ConfigureAwaitOptions Later =
            ConfigureAwaitOptions.SuppressThrowing | ConfigureAwaitOptions.ForceYielding;
        await Task.Delay(Settle, news).ConfigureAwait(Later);
        if (!news.IsCancellationRequested && !IsUrgent)
        {
            await LingerAsync(news).ConfigureAwait(false);
        }
        lock (_gate)
        {
            // A branch whose wait has its outcome, or is canceled, is about to continue.
            var isAboutToContinue = _waits.Any(each =>
                each.Key.HasOutcome || each.Value.IsCancellationRequested
            );
            if (!news.IsCancellationRequested && !isAboutToContinue)
            {
                BeginHandOver();
            }
        }
    }

    /// <summary>Returns when the run may end, or there is news.</summary>
    private async Task LingerAsync(CancellationToken news)
    {
        Wait[] waits;
        lock (_gate)
        {
            waits = [.. _waits.Keys];
        }
        var (place, hasQuestion) = (run.Link.Place, Wait.FirstQuestion(waits) is not null);
        var isInAHurry = hasQuestion || await ending.IsInAHurryAsync().ConfigureAwait(false);
        var busyMax =
            hasQuestion || place.Linger == TimeSpan.Zero || run.IsCollecting
                ? BusyInAHurry
                : BusyMax;
        for (
            var (start, active) = (Clock.Now, Clock.Now);
            !news.IsCancellationRequested && !IsOver;

        )
        {
            var activity = run.Dispatcher.ActivityBeside(waits.Length);
            var isActive = activity is Activity.Busy or Activity.Replaying;
            active = isActive ? Clock.Now : active;
            var hasLingered = !isActive && Clock.Now - active >= place.Linger - Settle;
            var isOverdue = activity == Activity.Busy && Clock.Now - start >= busyMax;
            if (isOverdue && !run.IsCollecting)
            {
                place.Client.Log.Warning(
                    "a task waits, although its function awaits something else: put such work into a step"
                );
            }
            if (hasLingered || isOverdue || (isInAHurry && activity == Activity.Blocked))
            {
                return;
            }
            if (activity == Activity.Busy && Clock.Now - start >= BusyInAHurry)
            {
                OnLongBusy();
            }
            await Task.Delay(Settle, news).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        }
    }

    /// <summary>The function may only seem busy, so it must hold up neither a shutdown nor other tasks.</summary>
    private void OnLongBusy()
    {
        if (run.Link.Place.IsDraining)
        {
            BecomeUrgent();
        }
        else if (run.Link.Place.YieldsPlace)
        {
            run.Link.GiveUpPlace();
        }
    }

    /// <summary>The caller holds the lock.</summary>
    private void BeginHandOver()
    {
        Wait[] waits = [.. _waits.Keys];
        _handOver = Task.Run(() => HandOverAsync(waits), CancellationToken.None);
    }

    private async Task HandOverAsync(Wait[] waits)
    {
        try
        {
            await ending.HandOverAsync(waits).ConfigureAwait(false);
            IsSuspended = true;
            ending.OnSuspended();
            Close();
            _ = _over.CancelAsync();
        }
        catch (Exception failure) // the branches get it
        {
            Change(() =>
                Refuse(Wait.FirstQuestion(waits) is { } asking ? [asking] : waits, failure)
            );
        }
        Change(() => _handOver = null);
    }

    private void Refuse(Wait[] waits, Exception failure)
    {
        foreach (var wait in waits)
        {
            (wait.Failure, wait.HasOutcome) = (failure, true);
            _ = _waits[wait].CancelAsync();
        }
    }

    /// <summary>Work of a branch.</summary>
    internal sealed class Work(Waits waits) : IDisposable
    {
        public void Dispose() => waits.AddWork(-1);
    }
}
