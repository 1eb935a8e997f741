using System.Text.Json.Nodes;

namespace Mq9.Runs;

/// <summary>What one branch of a function waits for.</summary>
internal sealed class Wait
{
    public long UntilMs { get; init; }

    /// <summary>That of the sleep.</summary>
    public string? Name { get; init; }

    /// <summary>The node of a subtask.</summary>
    public string? Child { get; init; }

    public string? Signal { get; init; }

    /// <summary>No signal up to this number is the right one.</summary>
    public long SignalsAfter { get; set; }

    public Asked? Question { get; init; }

    /// <summary>The broker has refused the wait.</summary>
    public Exception? Failure { get; set; }

    public bool HasOutcome { get; set; }

    /// <summary>The field <c>wait</c>. The results of children can wait for an answer, but a time and a signal cannot.</summary>
    public static JsonObject? Fields(Wait[] waits, bool isAsking)
    {
        var first = waits.Where(wait => wait.UntilMs != 0).MinBy(wait => wait.UntilMs);
        var forSignals = waits.Where(wait => wait.Signal is not null).ToArray();
        var fields = new JsonObject
        {
            ["until_ms"] = first?.UntilMs,
            ["name"] = first?.Name,
            ["children"] = isAsking ? null : Wire.List(waits.Select(wait => wait.Child).OfType<string>().Distinct()),
            ["signals"] = Wire.List(forSignals.Select(wait => wait.Signal!).Distinct()),
            ["signals_after"] = forSignals.Min(wait => (long?)wait.SignalsAfter),
        };
        return fields.WithoutNulls().Count > 0 ? fields : null;
    }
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
/// A function can have branches that run at the same time. Each one either works, for example in a step, or waits. What a branch
/// does between these calls is invisible. So the run ends only after a pause in which no work or wait has begun or ended.
/// </remarks>
internal sealed class Waits(IEnding ending, TaskLink link)
{
    public static readonly TimeSpan Settle = TimeSpan.FromMilliseconds(20); // enough to get from one step to the next
    public static readonly TimeSpan Linger = TimeSpan.FromSeconds(1); // a shorter wait costs less than a new run
    private const int PausesMax = 3000; // a minute for other branches. Their steps could wait for the branch that lets them pass

    private readonly CancellationTokenSource _over = CancellationTokenSource.CreateLinkedTokenSource(link.Stopping);
    private readonly Lock _gate = new(); // protects the next fields
    private readonly Dictionary<Wait, CancellationTokenSource> _waits = []; // with the ends of their outcomes
    private readonly Signal _hasNoWork = new();
    private int _workCount;
    private int _patientCount; // the part of this work that is in LetOthersPassAsync
    private int _quietCount; // how often only such work was left
    private CancellationTokenSource? _pause; // news cancels it
    private Task? _handOver; // the broker is getting the waits
    private bool _isClosed;

    /// <summary>It is canceled when nothing of this run can be stored any more.</summary>
    public CancellationToken Over => _over.Token;

    public bool IsSuspended { get; private set; }

    /// <summary>Only a question ends a run that is not durable.</summary>
    public bool IsDurable { get; private set; }

    /// <summary>Whether the run ends unless something happens soon.</summary>
    public bool CanEnd => IsDurable && _waits.Count > 0 && _workCount == 0;

    public void BecomeDurable()
    {
        if (!IsDurable)
        {
            Change(() => IsDurable = true);
        }
    }

    /// <summary>Returns if a branch may continue. Otherwise throws what ends it.</summary>
    public ValueTask EnterAsync() => AfterHandOverAsync(ThrowIfClosed);

    /// <summary>The run does not end until the caller disposes the result.</summary>
    public ValueTask<Work> BeginWorkAsync() => BeginAsync(ThrowIfClosed);

    /// <summary>The same for storing what is done, which is also possible while the worker finishes a failed run.</summary>
    public ValueTask<Work> BeginStoringAsync() => BeginAsync(ThrowIfSuspended);

    /// <summary>Waits until the other branches have had no work for a pause. All that do this continue together.</summary>
    public async Task LetOthersPassAsync(Func<bool> isNeeded)
    {
        using var work = await BeginWorkAsync().ConfigureAwait(false);
        var (quietCount, wasQuiet) = (0, false);
        Change(() =>
        {
            _patientCount++;
            quietCount = _quietCount;
        });
        try
        {
            for (var pauses = 0; pauses < PausesMax && isNeeded() && !MayContinue(); pauses++)
            {
                await Task.Delay(Settle, Over).ConfigureAwait(false);
            }
        }
        finally
        {
            Change(() => _patientCount--);
        }

        bool MayContinue()
        {
            lock (_gate)
            {
                var isQuiet = _workCount == _patientCount;
                if (isQuiet && wasQuiet && quietCount == _quietCount)
                {
                    _quietCount++;
                }
                wasQuiet = isQuiet;
                return quietCount != _quietCount;
            }
        }
    }

    /// <summary>Returns the outcome if it arrives while the run lasts.</summary>
    public async Task<T> WaitAsync<T>(Wait wait, Func<CancellationToken, Task<T>> outcome, CancellationToken cancellation)
    {
        using var end = CancellationTokenSource.CreateLinkedTokenSource(Over, cancellation);
        end.Token.ThrowIfCancellationRequested();
        await AfterHandOverAsync(() => Add(wait, end)).ConfigureAwait(false);
        var result = outcome(end.Token);
        await ((Task)result).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        wait.HasOutcome = true;
        await AfterHandOverAsync(() => Change(() => _waits.Remove(wait))).ConfigureAwait(false);
        await EnterAsync().ConfigureAwait(false);
        return await (wait.Failure is { } failure ? Task.FromException<T>(failure) : result).ConfigureAwait(false);
    }

    /// <summary>The same for an outcome without a value.</summary>
    public Task WaitAsync(Wait wait, Func<CancellationToken, Task> outcome, CancellationToken cancellation) =>
        WaitAsync(wait, end => outcome(end).WithoutResultAsync(), cancellation);

    /// <summary>Waits for the end of the run, which it throws.</summary>
    public Task<T> WaitForEndAsync<T>(Wait wait, CancellationToken cancellation) =>
        WaitAsync(wait, end => new TaskCompletionSource<T>().Task.WaitAsync(end), cancellation);

    /// <summary>The function has ended. Begins nothing new, and gives the steps that still run this time to end.</summary>
    public async Task FinishAsync(TimeSpan time)
    {
        Close();
        var idle = Task.CompletedTask;
        await AfterHandOverAsync(() => idle = _workCount > 0 ? _hasNoWork.Task : idle).ConfigureAwait(false);
        await idle.WaitAsync(time, Over).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        _ = _over.CancelAsync();
    }

    /// <summary>Ends the branches that wait.</summary>
    public void Close() => Change(() =>
    {
        _isClosed = true;
        foreach (var end in _waits.Values)
        {
            _ = end.CancelAsync();
        }
    });

    private void ThrowIfSuspended()
    {
        if (IsSuspended)
        {
            throw new OperationCanceledException("The task waits, and the function runs again afterwards.");
        }
    }

    private void ThrowIfClosed()
    {
        ThrowIfSuspended();
        link.Stopping.ThrowIfCancellationRequested();
        if (_isClosed)
        {
            throw new OperationCanceledException("The function has ended.");
        }
    }

    private async ValueTask<Work> BeginAsync(Action check)
    {
        await AfterHandOverAsync(() =>
        {
            check();
            AddWork(1);
        }).ConfigureAwait(false);
        return new(this);
    }

    private void AddWork(int count) => Change(() =>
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

    private void Add(Wait wait, CancellationTokenSource end) => Change(() =>
    {
        ThrowIfClosed();
        _waits.Add(wait, end);
        if (wait.Question is not null && !IsDurable)
        {
            BeginHandOver();
        }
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
        const ConfigureAwaitOptions Later = ConfigureAwaitOptions.SuppressThrowing | ConfigureAwaitOptions.ForceYielding;
        await Task.Delay(Settle, news).ConfigureAwait(Later);
        if (!news.IsCancellationRequested && !HasQuestion() && !await ending.IsInAHurryAsync().ConfigureAwait(false))
        {
            await Task.Delay(Clock.Bounded(link.Place.Linger - Settle), news).ConfigureAwait(Later);
        }
        lock (_gate)
        {
            // A branch whose outcome has arrived is about to continue.
            if (!news.IsCancellationRequested && !_waits.Keys.Any(wait => wait.HasOutcome))
            {
                BeginHandOver();
            }
        }
    }

    private bool HasQuestion()
    {
        lock (_gate)
        {
            return _waits.Keys.Any(wait => wait.Question is not null);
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
            Change(() => Refuse(Array.Find(waits, wait => wait.Question is not null) is { } asking ? [asking] : waits, failure));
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
