using Mq9.Forms;
using Mq9.Inspection;
using Mq9.Replays;
using Mq9.Traces;

namespace Mq9.Runs;

/// <summary>One call of the function. The lock of the dispatcher protects its properties.</summary>
internal sealed class OpenCall(Run run, Call call, Task result, CancellationToken cancellation)
{
    private readonly SemaphoreSlim _news = new(0);
    private readonly DateTimeOffset? _began = Spans.IsEnabled ? DateTimeOffset.UtcNow : null;

    public Call Call => call;

    /// <summary>What the function awaits.</summary>
    public Task Result => result;

    /// <summary>A token of the program that only the present run could fire.</summary>
    public CancellationToken? ForeignToken { get; private init; }

    public Block? Block { get; } = Scope.BlockOf(run.Owner);

    /// <summary>Whether the call is the sleep of a durable timeout.</summary>
    public bool IsTimer { get; } = Scope.Of(run.Owner).IsTimer;

    /// <summary>The cancellation of the caller, and of the form around it.</summary>
    public CancellationToken Cancellation => cancellation;

    public Turn Turn { get; } = Turn.Current();

    /// <summary>The path of <see cref="RunningTask.Branch"/>.</summary>
    public string? Path { get; } = Scope.PathOf(run.Owner);

    /// <summary>The outermost async method that waits for nothing else.</summary>
    public Task? Branch { get; set; }

    /// <summary>What waits for this branch and its siblings.</summary>
    public Task? Join { get; set; }

    /// <summary>The call waits for this race or choice among tasks of the function.</summary>
    public Task? Race { get; set; }

    /// <summary>The wait that follows if the call's latest search finds no signal.</summary>
    public Wait? SignalWait { get; set; }

    /// <summary>A form makes it for itself, at the same point of the journal in each run.</summary>
    public bool IsOfForm => IsTimer || call is { IsDecision: true, Keyed: true };

    /// <summary>Timing has not decided its place among the calls of other branches.</summary>
    public bool HasCertainOrder { get; set; }

    /// <summary>Set when the dispatcher has looked for its record.</summary>
    public Signal Registered { get; } = new();

    /// <summary>The journal has no outcome, and the work may begin.</summary>
    public bool IsNew { get; set; }

    public bool IsDelivered { get; set; }

    public TimeSpan? Returned { get; set; }

    /// <summary>The failed write of its outcome.</summary>
    public Task? Refusal { get; set; }

    public Label Label => call.Record!.Label;

    /// <summary>The rows that all runs have written for the call.</summary>
    public List<Row> Rows => call.Record!.Rows;

    private bool HasOutcome => call.Record is { Ended: not null, Dropped: null };

    /// <summary>The body reads the outcome, or makes it if the call is new. The function gets it in its turn.</summary>
    public static Task<T> PerformAsync<T>(
        Run run,
        Call call,
        Func<OpenCall, Task<T>> body,
        CancellationToken cancellation
    )
    {
        var source = new TaskCompletionSource<T>(); // it continues the function at once, so the turn has an end
        var scope = Scope.Of(run.Owner);
        var linked = scope.Block is { } block
            ? CancellationTokenSource.CreateLinkedTokenSource(block.Token, cancellation)
            : null;
        var isForeign =
            cancellation.CanBeCanceled
            && !scope.IsTimer
            && !NativeTimeouts.IsKnown(run, cancellation);
        var opened = new OpenCall(run, call, source.Task, linked?.Token ?? cancellation)
        {
            ForeignToken = isForeign ? cancellation : null,
        };
        var mayPause = run.Dispatcher.With(replay =>
            replay.Index.UnclaimedCount > 0
            && !(opened.Turn.IsPrompt && replay.Index.HasInput(call))
        );
        call.Site = mayPause && !run.Link.IsSealed ? CallSite.OfCaller() : null;
        run.Dispatcher.Add(opened);
        _ = Task.Run(() => opened.CompleteAsync(body, source, linked), CancellationToken.None);
        return source.Task;
    }

    /// <summary>A form cancels all of its calls at once, and their tokens one by one.</summary>
    public void ThrowIfCanceled()
    {
        cancellation.ThrowIfCancellationRequested();
        if (Block is { IsCanceled: true })
        {
            throw new OperationCanceledException(Block.Token);
        }
    }

    /// <summary>Returns when the forms around a step let a try begin, and count it.</summary>
    public async Task PassBlocksAsync()
    {
        while (Block?.TryBeginStep() == false)
        {
            // The form cancels this wait. If the task is suspended before, it continues at once.
            var wait = new Wait { UntilMs = run.Store.NowMs, Name = call.Name };
            await run
                .Waits.WaitAsync(wait, end => Task.Delay(Waits.Linger, end), cancellation)
                .ConfigureAwait(false);
        }
    }

    public void Wake() => _news.Release();

    public ValueTask<RowValue> ValueAsync() => run.ValueAsync(Rows[^1]);

    /// <summary>Stores a row that is not the outcome.</summary>
    public Task NoteAsync(Row row, RowTimes times) =>
        run.Dispatcher.WriteAsync(new(row, times), call);

    /// <summary>Sets the outcome. After a final error, only a retry of the task repeats the call.</summary>
    public void End(RowWrite? write, bool isFinal = false) =>
        run.Dispatcher.End(this, write, isFinal);

    /// <summary>
    /// Ends the call of a wait that has ended at this time of the broker, perhaps while no run was
    /// active.
    /// </summary>
    public Task EndAtAsync(long timeMs, Row? row)
    {
        run.Dispatcher.EndInOrder(this, timeMs, row);
        return UntilAsync(() => HasOutcome);
    }

    /// <summary>Adds the span of a wait whose outcome this run has recorded.</summary>
    /// <remarks>
    /// It starts at the given time of the broker, or else at the first row of an earlier run, or
    /// else with this call. The timer of a durable timeout is no wait of the program.
    /// </remarks>
    public void TraceWait(string kind, string? name, long? startMs = null)
    {
        if (_began is { } began && !IsTimer && !run.IsCollecting)
        {
            startMs ??= Rows.FirstOrDefault()?.Stored?.TimeMs;
            Spans.AddWait(run.Owner, kind, name, Reply.OptionalTime(startMs) ?? began);
        }
    }

    /// <summary>The wait has not ended yet, so it cannot be earlier than another one.</summary>
    public void BeginWaiting() => run.Dispatcher.StopLooking(this);

    /// <summary>This does not return if the run may do nothing new.</summary>
    public async Task BeginNewWorkAsync()
    {
        if (run.IsCollecting)
        {
            BeginWaiting();
            await run.Waits.HaltAsync<bool>().ConfigureAwait(false);
        }
        if (call.Kind is Kind.Step or Kind.Sleep)
        {
            await YieldToQuestionAsync().ConfigureAwait(false);
        }
        await run.EnterAsync().ConfigureAwait(false);
        ThrowIfCanceled();
        run.HasNewWork = true;
    }

    /// <summary>A question and its answer pass only between runs, so a busy branch must let the run end.</summary>
    private Task YieldToQuestionAsync()
    {
        var age = run.Waits.QuestionAge();
        if (age <= Waits.QuestionMax || run.Link.IsSealed)
        {
            return Task.CompletedTask;
        }
        BeginWaiting();
        var wait = new Wait { UntilMs = run.Store.NowMs, Name = call.Name };
        return run.Waits.WaitAsync(wait, end => Task.Delay(age, end), cancellation);
    }

    /// <summary>
    /// Prolongs a wait until the run suspends, so that the paused mailbox holds the task back.
    /// </summary>
    /// <remarks>Beside other calls, the wait could lose a race that it has won.</remarks>
    public Task YieldToDeliveryPauseAsync(long dueMs)
    {
        var mustYield = run.Link.IsDeliveryPaused && !run.IsCollecting && !IsTimer;
        if (!mustYield || run.Dispatcher.OpenCalls.Count > 1)
        {
            return Task.CompletedTask;
        }
        BeginWaiting();
        var wait = new Wait { UntilMs = dueMs, Name = call.Name };
        var length = run.Link.Place.Linger + Waits.SuspendMax;
        return run.Waits.WaitAsync(wait, end => Task.Delay(length, end), cancellation);
    }

    /// <summary>Returns when the clock of the broker has reached this time.</summary>
    public async Task SleepUntilAsync(long dueMs)
    {
        var remainingMs = dueMs - run.Store.NowMs;
        if (remainingMs <= 0)
        {
            return;
        }
        await BeginNewWorkAsync().ConfigureAwait(false);
        BeginWaiting();
        var isShort = remainingMs <= run.Link.Place.Linger.TotalMilliseconds;
        using var work = isShort ? await run.Waits.BeginWorkAsync().ConfigureAwait(false) : null;
        var wait = new Wait
        {
            UntilMs = dueMs,
            Name = call.Name,
            IsTimer = IsTimer,
        };
        await run
            .Waits.WaitAsync(wait, end => DelayAsync(dueMs, end), cancellation)
            .ConfigureAwait(false);
    }

    /// <summary>The present code cannot read the stored outcome. This does not return.</summary>
    public Task<T> PauseForTypeAsync<T>(string problem)
    {
        run.Dispatcher.Apply(_ =>
            throw new MismatchException(Difference.Type, call.Record, call, problem)
        );
        return run.Waits.HaltAsync<T>();
    }

    /// <summary>A timer can end early, and cannot last for a year.</summary>
    private async Task DelayAsync(long dueMs, CancellationToken end)
    {
        while (dueMs - run.Store.NowMs is > 0 and var remainingMs)
        {
            await Task.Delay(Clock.Bounded(TimeSpan.FromMilliseconds(remainingMs)), end)
                .ConfigureAwait(false);
        }
    }

    private async Task CompleteAsync<T>(
        Func<OpenCall, Task<T>> body,
        TaskCompletionSource<T> source,
        CancellationTokenSource? linked
    )
    {
        var outcome = OutcomeAsync(body);
        await ((Task)outcome).ConfigureAwait(
            ConfigureAwaitOptions.SuppressThrowing | ConfigureAwaitOptions.ForceYielding
        );
        linked?.Dispose();
        var isCanceled =
            outcome.IsCanceled
            && (cancellation.IsCancellationRequested || Block is { IsCanceled: true });
        if (isCanceled)
        {
            Block?.OnInterrupted();
        }
        Turn.Run(call, turn =>
        {
            run.Dispatcher.Remove(this, turn, isCanceled);
            source.SetFromTask(outcome);
        });
    }

    private async Task<T> OutcomeAsync<T>(Func<OpenCall, Task<T>> body)
    {
        using var canceled = cancellation.Register(Wake);
        using var over = run.Waits.Over.Register(Wake);
        await UntilAsync(() => IsNew || IsDelivered || HasOutcome).ConfigureAwait(false);
        try
        {
            return await body(this).ConfigureAwait(false);
        }
        catch (Exception failure) when (call.HasError)
        {
            run.Ending.OnThrown(failure, [call]);
            throw;
        }
        catch (Mq9Exception failure) when (run.Link.KeyReason(failure) is { } reason)
        {
            // The function could take this failure for the outcome of the call.
            run.Link.MissingKey = reason;
            run.BecomeDurable();
            return await PauseForTypeAsync<T>(reason).ConfigureAwait(false);
        }
        finally
        {
            await UntilAsync(() => IsDelivered || !HasOutcome).ConfigureAwait(false);
        }
    }

    /// <summary>A token cancels only a call without an outcome. So it has the same effect in each run.</summary>
    private async Task UntilAsync(Func<bool> isDue)
    {
        while (true)
        {
            await (Refusal ?? run.EnterAsync()).ConfigureAwait(false);
            if (run.Dispatcher.With(_ => IsDueOrThrow()))
            {
                return;
            }
            await _news.WaitAsync(CancellationToken.None).ConfigureAwait(false);
        }

        bool IsDueOrThrow()
        {
            if (!isDue() && Registered.IsSet && !HasOutcome)
            {
                ThrowIfCanceled();
            }
            return isDue();
        }
    }
}
