using System.Collections.Concurrent;
using Mq9.Inspection;
using Mq9.Replays;

namespace Mq9.Runs;

/// <summary>Connects the replay with the function: it wakes each call when that may work, or gets its outcome.</summary>
internal sealed class Dispatcher(Run run, Replay replay)
{
    private const int WarningsMax = 20; // rows of a task

    private readonly ConcurrentDictionary<Call, OpenCall> _open = [];
    private readonly Lock _gate = new(); // protects the replay and the next fields
    private readonly Branches _branches = new(run, replay);
    private readonly Timing _timing = new(run, replay);
    private readonly HashSet<Turn> _turns = []; // that may still run
    private readonly Queue<OpenCall> _new = []; // the calls of these turns
    private readonly HashSet<OpenCall> _looking = []; // waits that do not know yet whether they have ended
    private readonly PriorityQueue<(OpenCall Opened, Row? Row), long> _ready = new(); // those that have, by the broker's time
    private readonly HashSet<Label> _warned =
    [
        .. run.Store.All(Kind.Warning).Select(row => row.Label),
    ];
    private OpenCall? _receiver; // it has not taken its outcome yet
    private OpenCall? _endedWait; // the same for the latest one that was ready
    private OpenCall? _reacting; // its branch has got its outcome, and has made no call since
    private int _holds;
    private TimeSpan _news = Clock.Now;
    private bool _hasTimer;

    // The time since the news, without that by which an overloaded machine has delayed the timer.
    private TimeSpan _silence;

    /// <summary>Why the task pauses. Then no call proceeds.</summary>
    public MismatchException? Mismatch { get; private set; }

    /// <summary>The function itself has made all calls.</summary>
    public bool IsSequential { get; private set; } = true;

    public ConcurrentQueue<string> Warnings { get; } = [];

    public ICollection<OpenCall> OpenCalls => _open.Values;

    public T With<T>(Func<Replay, T> action)
    {
        lock (_gate)
        {
            return action(replay);
        }
    }

    /// <summary>Applies an event to the replay, and does what follows from it.</summary>
    public void Apply(Action<Replay> change)
    {
        lock (_gate)
        {
            _news = Clock.Now;
            _silence = TimeSpan.Zero;
            StopAtMismatch(() => change(replay));
            Advance();
        }
    }

    public void WakeAll()
    {
        foreach (var opened in _open.Values)
        {
            opened.Wake();
        }
    }

    /// <summary>
    /// Runs a request that a replay does not repeat, so that no outcome overtakes its branch.
    /// </summary>
    public async Task<T> HoldingAsync<T>(Func<Task<T>> request)
    {
        using var work = await run.Waits.BeginWorkAsync().ConfigureAwait(false);
        Apply(_ => _holds++);
        try
        {
            return await request().ConfigureAwait(false);
        }
        finally
        {
            var turn = Turn.Current(); // the branch continues in it
            Apply(_ =>
            {
                _holds--;
                Follow(turn);
            });
        }
    }

    public void Add(OpenCall opened) =>
        Apply(_ =>
        {
            _open[opened.Call] = opened;
            _new.Enqueue(opened);
            opened.Turn.OnCall();
            Follow(opened.Turn);
            run.Waits.OnNews();
        });

    /// <summary>The caller continues. Without an outcome or a cancellation, a replay does the work of the call again.</summary>
    public void Remove(OpenCall opened, Turn turn, bool isCanceled) =>
        Apply(machine =>
        {
            var call = opened.Call;
            var isDropped =
                replay.Open.Remove(call) && isCanceled && Mismatch is null && !run.Waits.IsOver;
            _receiver = _receiver == opened ? null : _receiver;
            _endedWait = _endedWait == opened ? null : _endedWait;
            _open.TryRemove(call, out _);
            _looking.Remove(opened);
            Follow(turn);
            opened.Returned = Clock.Now;
            if (call.Record is not null && (isDropped || opened.IsDelivered))
            {
                _branches.OnReceived(opened);
                _reacting = opened;
            }
            if (isDropped)
            {
                machine.Drop(call, Run.AgeMs(run.Owner.Started));
            }
        });

    /// <summary>Stores a row with the events so far. It can belong to a call without being its outcome.</summary>
    public Task WriteAsync(RowWrite write, Call? owner = null)
    {
        lock (_gate)
        {
            if (owner is not null)
            {
                Attach(owner, write.Row);
            }
            run.Writer.Add(write, replay.TakeEvents());
            return write.Stored.Task;
        }
    }

    /// <summary>A call has its outcome. Without a write, the next row has this event.</summary>
    public void End(OpenCall opened, RowWrite? write, bool isFinal)
    {
        lock (_gate)
        {
            if (write is not null)
            {
                Attach(opened.Call, write.Row);
            }
            replay.End(opened.Call, isError: write?.Row.Error is not null, isFinal);
            _looking.Remove(opened);
            var stored = write is null ? Task.CompletedTask : WriteAsync(write);
            _ = ReleaseOutcomeAsync(opened, run.Waits.IsDurable ? stored : Task.CompletedTask);
        }
    }

    /// <summary>Logs a warning. The task gets one row for each name and code.</summary>
    public void Warn(string name, string code, string text)
    {
        lock (_gate)
        {
            var label = new Label(name, code);
            if (_warned.Count >= WarningsMax || !_warned.Add(label))
            {
                return;
            }
            Warnings.Enqueue(text);
            if (!run.IsCollecting)
            {
                run.Link.Client.Log.Warning($"replay of a task of {run.Link.Address}: {text}");
                _ = WriteAsync(new(new Row(Kind.Warning, label) { Error = Wire.Reason(text) }));
            }
        }
    }

    /// <summary>A wait has not ended while no run was active.</summary>
    public void StopLooking(OpenCall opened) => Apply(_ => _looking.Remove(opened));

    /// <summary>Ends a wait after those that have ended earlier.</summary>
    public void EndInOrder(OpenCall opened, long timeMs, Row? row) =>
        Apply(_ =>
        {
            _ready.Enqueue((opened, row), timeMs);
            _looking.Remove(opened);
        });

    /// <summary>The function has passed a save, and continues like a run that starts from it.</summary>
    public void RestartCounts() =>
        Apply(_ =>
        {
            replay.Matcher.Keys.Restart();
            _branches.Forget();
            _timing.Forget();
        });

    /// <summary>What the function does beside so many waits.</summary>
    public Activity ActivityBeside(int waitCount) =>
        With(_ =>
        {
            var isReplaying =
                _turns.Count > 0
                || _open.Values.Count(each => each.Race is not { IsCompleted: false }) > waitCount;
            return isReplaying ? Activity.Replaying : _branches.ActivityBeside(_open.Values);
        });

    private void Attach(Call call, Row row)
    {
        replay.Wrote(call);
        call.Record!.Rows.Add(row);
    }

    private async Task ReleaseOutcomeAsync(OpenCall opened, Task stored)
    {
        await stored.ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        Apply(_ =>
        {
            if (stored.IsFaulted)
            {
                replay.Open.Remove(opened.Call);
                opened.Refusal = stored;
                opened.Wake();
            }
            replay.Stored(opened.Call);
        });
    }

    /// <summary>The task pauses when the running steps are stored.</summary>
    private void StopAtMismatch(Action action)
    {
        try
        {
            action();
        }
        catch (MismatchException found)
        {
            Mismatch ??= found;
            run.BecomeDurable();
            run.Waits.BecomeUrgent();
            WakeAll();
        }
    }

    private void Follow(Turn turn)
    {
        if (_turns.Add(turn))
        {
            turn.Ended.Task.ContinueWith(
                _ => Apply(_ => _turns.Remove(turn)),
                TaskScheduler.Default
            );
        }
    }

    private void AdvanceLater()
    {
        if (!_hasTimer)
        {
            _hasTimer = true;
            Task.Delay(Waits.Settle).ContinueWith(_ => OnTimer(), TaskScheduler.Default);
        }
    }

    private void OnTimer()
    {
        lock (_gate)
        {
            _hasTimer = false;
            _silence += Waits.Settle;
            var blocking = _new.Where(each =>
                Awaiters.BlocksThread(each.Result, run.Owner.Function)
            );
            blocking.ToList().ForEach(each => each.Turn.Ended.Set());
            Advance();
        }
    }

    private void Advance()
    {
        if (Mismatch is null && !run.Waits.IsOver)
        {
            StopAtMismatch(Decide);
        }
        while (replay.Warnings.TryDequeue(out var warning))
        {
            Report(warning);
        }
    }

    private void Decide()
    {
        _turns.RemoveWhere(turn => turn.IsOver);
        if (_turns.Count > 0 || MayBeAwaitedSoon())
        {
            AdvanceLater();
            return;
        }
        if (_receiver is not null || _holds > 0)
        {
            return;
        }
        if (_reacting is { } reacting && !_new.Any(each => each.Turn.Cause == reacting.Call))
        {
            _timing.OnSilentTurn(reacting, _open.Values);
        }
        _reacting = null;
        _timing.Judge(_new);
        while (_new.TryDequeue(out var opened))
        {
            Register(opened);
        }
        if (replay.Held.Any(call => _open[call].Block is { IsCanceled: true }))
        {
            return; // it leaves without a record, like a call that comes later
        }
        Release();
        if (TakeReady() is var (wait, row)) // one at a time, so that a loser can be canceled before it takes a signal
        {
            _endedWait = wait;
            End(wait, row is null ? null : new(row), isFinal: row?.Error is not null);
            wait.Wake();
        }
        else if (replay.ToDeliver() is { } call)
        {
            _receiver = _open[call];
            _receiver.IsDelivered = true;
            _receiver.Wake();
        }
        else
        {
            var nextOutcome = replay.NextOutcome();
            Release();
            if (replay.NextOutcome() != nextOutcome) // a call has got a displaced record
            {
                Decide();
                return;
            }
            StallIfDue();
        }
    }

    /// <summary>Whether the branch of a new call may still get its awaiter.</summary>
    /// <remarks>
    /// After Task.Run or Task.Yield, a branch can make its calls before its parent awaits it.
    /// </remarks>
    private bool MayBeAwaitedSoon()
    {
        if (!run.Owner.RunsElsewhere)
        {
            return false;
        }
        var function = run.Owner.Function;
        if (_new.Any(each => MayWait(each) && Awaiters.IsLoose(each.Result, function)))
        {
            return true;
        }

        // Only the order of several calls in a turn that is not prompt depends on who awaits their
        // join: see Timing.Judge. Other calls ignore it, because a function may keep a join for long.
        return _new.GroupBy(each => each.Turn)
            .Where(calls => !calls.Key.IsPrompt && calls.Skip(1).Any())
            .SelectMany(calls => calls)
            .Any(each => MayWait(each) && Awaiters.HasLooseRoot(each.Result, function));

        static bool MayWait(OpenCall opened) =>
            opened is { Turn.IsOld: false, Block: null, IsOfForm: false };
    }

    private void Register(OpenCall opened)
    {
        if (opened.Block is { IsCanceled: true }) // a replay may not get as far as this call
        {
            opened.Registered.Set();
            opened.Wake();
            return;
        }
        _branches.Describe(opened);
        _timing.OnCall(opened);
        if (!replay.Index.HasReadSnapshot)
        {
            run.Trimming.BeforeSnapshot.Add(opened.Call);
        }
        IsSequential &= opened.Call.Main;
        replay.Add(opened.Call);
        opened.Registered.Set();
        opened.Wake();
    }

    private (OpenCall, Row?)? TakeReady()
    {
        while (_looking.Count == 0 && _endedWait is null && _ready.TryDequeue(out var next, out _))
        {
            if (!next.Opened.Cancellation.IsCancellationRequested)
            {
                return next;
            }
        }
        return null;
    }

    private void Release()
    {
        foreach (var opened in replay.ToExecute().Select(call => _open[call]))
        {
            if (opened.Call.Kind is Kind.Sleep or Kind.Signal or Kind.Answer or Kind.Result)
            {
                _looking.Add(opened);
            }
            opened.IsNew = true;
            opened.Wake();
        }
    }

    private void StallIfDue()
    {
        if (replay.PatienceMs() is not { } patienceMs)
        {
            return;
        }
        var isBlocked = replay.Open.All(call => call.Main && call.Record?.Dropped is null);
        var isDue =
            (isBlocked && replay.Missing() is { Began.Main: true })
            || (Run.AgeMs(_news) >= patienceMs && _silence.TotalMilliseconds >= patienceMs);
        if (isDue && (!run.Waits.HasWork || Clock.Now - _news > Waits.BusyMax))
        {
            _branches.Stalled = Clock.Now;
            Apply(_ => replay.Stall(MayBeQueued()));
        }
        else
        {
            AdvanceLater();
        }
    }

    /// <summary>.NET does not show who waits for a semaphore, so any branch may.</summary>
    private bool MayBeQueued()
    {
        var open = replay.Open.Select(call => _open[call]).ToList();
        if (open.Exists(each => each.Branch != run.Owner.Function))
        {
            return true;
        }

        // The function itself may have made a missing call, in a scope that had another name.
        var isInScope = open.TrueForAll(each => each.Path is not null);
        return replay.Missing() is { Began.Main: false } next && !(next.InSequence && isInScope);
    }

    private void Report(MismatchException warning) =>
        Warn(warning.Name ?? Kind.Warning, $"{warning.Code}".ToLowerInvariant(), warning.Message);
}
