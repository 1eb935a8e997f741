using System.Collections.Immutable;
using System.Runtime.CompilerServices;
using Mq9.Inspection;
using Mq9.Replays;
using Mq9.Runs;
using Mq9.Traces;
using Activity = System.Diagnostics.Activity;

namespace Mq9;

/// <summary>What a function can do while it processes a message: run steps, wait, ask, call other agents, and report.</summary>
/// <remarks>
/// After a crash, a question or a long wait, any worker runs the function again from its first line, with the same input. Each
/// call then returns or throws what it has before, in the same order. If the function differs from its journal, the task pauses.
/// A call that ends a run throws an <see cref="OperationCanceledException"/>.
/// If the message belongs to no task, it has no caller and cannot wait, and steps and snapshots store nothing.
/// If it is sealed, the events, the parts and the result are sealed for the caller, and the snapshot and steps for this agent.
/// </remarks>
public sealed partial class RunningTask
{
    // After an exception in one branch, the steps of the others have this time to end and to be stored.
    private static readonly TimeSpan FinishTime = TimeSpan.FromSeconds(60);

    private readonly TaskSnapshot _snapshot;
    private Run? _run; // most functions need none
    private object? _runGate;
    private int _threadCount;
    private volatile Answered? _lastAnswer;
    private ImmutableDictionary<string, Answered> _namedAnswers = [];
    private Run? _collecting; // if this is the clean-up of another task, or a replay check

    internal RunningTask(IWorkplace place, Message message)
    {
        Link = new(place, message);
        message.Client = Link.Client;
        _snapshot = new(Link);
        Output = Link.HasTask ? new(Link) : null;
    }

    /// <summary>The running task, for code that the function of a worker calls, for example a tool. Null elsewhere.</summary>
    public static RunningTask? Current => Scope.Current?.Task;

    /// <summary>The id of the task, or an empty text for an ordinary message.</summary>
    public string Id =>
        _collecting is null ? Link.Current.TaskId : $"{Link.Address}/{_collecting.Store.Name}";

    /// <summary>The first message of the task.</summary>
    public Message Message => Link.First;

    /// <summary>Whether this or an earlier run has saved a value other than null.</summary>
    public bool HasSnapshot => ReadSnapshot() is not null;

    /// <summary>
    /// Whether an earlier run has passed this code, for example to log only once.
    /// </summary>
    /// <remarks>It is false inside a step. No durable call may depend on it.</remarks>
    public bool IsReplaying =>
        Scope.StepOf(this) is null
        && ((_collecting ?? _run) is { IsRepeating: true } || IsBeforeEarlierQuestion);

    /// <summary>
    /// Without a journal, only the questions show how far an earlier run has come.
    /// </summary>
    private bool IsBeforeEarlierQuestion =>
        _run is not { HasNewWork: true, Waits.IsDurable: true }
        && _snapshot.Answered.Exists(each => !each.IsUsed && !each.IsSaved);

    /// <summary>Names the running step for other systems, as their idempotency key: the same in each try and each run.</summary>
    public string StepKey =>
        Scope.KeysOf(this)?.Own
        ?? throw Link.OnCallFailed(
            Errors.InvalidRequest("only the function of a step of a task has a StepKey")
        );

    internal TaskLink Link { get; }

    /// <summary>
    /// The span of this run. The worker ends it when it has reported the outcome.
    /// </summary>
    internal Activity? Span { get; private set; }

    internal TaskSnapshot Stored => _snapshot;

    /// <summary>The call of the function, from its first await on.</summary>
    internal Task<object?>? Function { get; private set; }

    /// <summary>Whether a thread beside the caller runs in the context of the function, outside steps.</summary>
    internal bool RunsElsewhere =>
        Volatile.Read(ref _threadCount) > (Scope.Current?.OutsideSteps == this ? 1 : 0);

    internal TimeSpan Started { get; private set; }

    internal bool IsChecking => _collecting is not null && _collecting.Store.Name == Link.Name;

    internal bool IsCleanup => _collecting is not null && !IsChecking;

    /// <inheritdoc cref="RunEnd.Release"/>
    internal RetryLaterException? Release => _run?.Ending.Release;

    /// <summary>The live output of the task, or null for an ordinary message.</summary>
    internal RunOutput? Output { get; }

    /// <summary>The broker has the task back, because it asks, waits or is paused.</summary>
    internal bool IsSuspended => _run is { Waits.IsSuspended: true } or { Ending.IsPaused: true };

    /// <summary>The message and the snapshot belong together, so the function may run.</summary>
    internal bool IsLoaded { get; private set; }

    internal Run OwnRun =>
        LazyInitializer.EnsureInitialized(ref _run, ref _runGate, () =>
            NewRun(new(Link, Link.Name))
        );

    private Mq9Client Client => Link.Client;

    /// <summary>
    /// The collecting run of a clean-up, for a caller outside its steps. In a clean-up, only its
    /// steps may do something new. Branches that the function has left may not.
    /// </summary>
    private Run? CollectingRun =>
        _collecting is not null && Scope.StepOf(this) is null ? _collecting : null;

    private Run RunOfCaller => CollectingRun ?? OwnRun;

    /// <summary>The first message, as in <see cref="Message.As{T}"/>. This also loads a file of up to 256 MiB.</summary>
    /// <exception cref="System.Text.Json.JsonException">The value does not have this type.</exception>
    public Task<T> InputAsync<T>(CancellationToken cancellationToken = default) =>
        Message.LoadAsync<T>(cancellationToken);

    /// <summary>What this or an earlier run has saved, or the default of the type.</summary>
    public T? Snapshot<T>() => HasSnapshot ? Client.Values.Convert<T>(ReadSnapshot()) : default;

    /// <summary>Calls a function, and stores its result for all later runs.</summary>
    /// <remarks>
    /// The result is anything that JSON can represent, or a <c>byte[]</c>. It passes through JSON, also in the first run. Steps
    /// with the same name need an <see cref="StepOptions.Input"/> or a <see cref="Branch"/> if timing decides their order.
    /// </remarks>
    /// <example><c>var draft = await task.StepAsync("draft", stop => WriteAsync(topic, stop));</c></example>
    public async Task<T> StepAsync<T>(
        string name,
        Func<CancellationToken, Task<T>> function,
        StepOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var plan = Checked(() =>
            StepPlan.Of(
                Client.Values,
                name,
                async stop => await function(stop).ConfigureAwait(false),
                options
            )
        );
        return await new Step<T>(RunOfCaller, plan, cancellationToken)
            .ResultAsync()
            .ConfigureAwait(false);
    }

    /// <summary>Runs a step without a result.</summary>
    public Task StepAsync(
        string name,
        Func<CancellationToken, Task> function,
        StepOptions? options = null,
        CancellationToken cancellationToken = default
    ) => StepAsync(name, stop => function(stop).WithoutResultAsync(), options, cancellationToken);

    /// <summary>Tells the calls in a block from equal ones of other branches. The name must be the same in each run.</summary>
    /// <example><c>using var branch = task.Branch(customer);</c></example>
    public IDisposable Branch(string name) =>
        Checked(() =>
        {
            CallNames.CheckName(name, "a branch");
            return Scope.Of(this).InBranch(name).Enter();
        });

    /// <summary>Waits until one of the tasks has ended, and returns its index. Each replay gets the same one.</summary>
    /// <remarks>The others continue. Unlike <c>Task.WhenAny</c>, this also suits tasks that work outside steps.</remarks>
    public Task<int> FirstAsync(
        string name,
        IEnumerable<Task> tasks,
        CancellationToken cancellationToken = default
    ) => CheckedAsync(() => Races.FirstAsync(RunOfCaller, name, [.. tasks], cancellationToken));

    /// <summary>Marks a deliberate change of the function. False if the task has passed here without this marker.</summary>
    public bool Patched(string name) =>
        Checked(() =>
        {
            CallNames.CheckName(name, "a patch");
            var run = RunOfCaller;
            return run.Step is not null
                || run.Dispatcher.With(replay =>
                    replay.Patched(CallNames.StoredName(run.Secret, name))
                );
        });

    /// <summary>Waits for up to a year without a worker: the run ends here, and in the next one this call returns.</summary>
    public Task SleepAsync(
        string name,
        TimeSpan duration,
        CancellationToken cancellationToken = default
    ) => CheckedAsync(() => Sleeps.SleepAsync(RunOfCaller, name, duration, cancellationToken));

    /// <summary>Sleeps durably until a time.</summary>
    public Task SleepAsync(
        string name,
        DateTimeOffset end,
        CancellationToken cancellationToken = default
    ) => CheckedAsync(() => Sleeps.SleepAsync(RunOfCaller, name, end, cancellationToken));

    /// <summary>The value of the next signal with this name, from <see cref="Mq9Task.SignalAsync"/>.</summary>
    /// <remarks>The task waits for it without a worker, and ignores values that do not have the type.</remarks>
    public Task<T> WaitForAsync<T>(string name, CancellationToken cancellationToken = default) =>
        CheckedAsync(() =>
            RunOfCaller.Signals.WaitForAsync<T>(name, timeout: null, default!, cancellationToken)
        );

    /// <summary>
    /// Waits for a signal with a deadline, after which it returns the given value. With zero, it
    /// only looks.
    /// </summary>
    public Task<T> WaitForAsync<T>(
        string name,
        TimeSpan timeout,
        T otherwise,
        CancellationToken cancellationToken = default
    ) =>
        CheckedAsync(() =>
            RunOfCaller.Signals.WaitForAsync(name, timeout, otherwise, cancellationToken)
        );

    /// <summary>Asks the caller, and returns the answer.</summary>
    /// <remarks>
    /// The first call ends the run. When the answer has arrived, the function starts again, and this call returns it. Without
    /// <see cref="AskOptions.Name"/>, the question must be the same in each run.
    /// After an answer that does not have the type, the task asks again with the reason.
    /// </remarks>
    [OverloadResolutionPriority(1)]
    public Task<T> AskAsync<T>(object? question, CancellationToken cancellationToken = default) =>
        AskAsync<T>(question, null, cancellationToken);

    /// <summary>
    /// Asks the caller a question with a name, choices or a deadline. The question stays open after
    /// an answer that does not fit.
    /// </summary>
    public Task<T> AskAsync<T>(
        object? question,
        AskOptions? options,
        CancellationToken cancellationToken = default
    ) =>
        CheckedAsync(() =>
            new Asking<T>(RunOfCaller, question, options?.Expecting<T>() ?? new()).AskAsync(
                cancellationToken
            )
        );

    /// <summary>
    /// Who has given the latest answer that <c>AskAsync</c> or <c>ApproveAsync</c> has returned.
    /// </summary>
    /// <remarks>It is the same in each replay. <see cref="SaveAsync"/> clears it.</remarks>
    /// <param name="name">Only the answers to the question with this name count.</param>
    public Answered? LastAnswer(string? name = null) =>
        name is null ? _lastAnswer : _namedAnswers.GetValueOrDefault(name);

    /// <summary>Adds a step that runs only if the task is canceled or fails, also while it waits.</summary>
    /// <remarks>The last one runs first. Call this before the step that it undoes: the task can end during that step.</remarks>
    public Task OnAbortAsync(
        string name,
        Func<CancellationToken, Task> function,
        StepOptions? options = null,
        CancellationToken cancellationToken = default
    ) =>
        CheckedAsync(() =>
        {
            var plan = StepPlan.Of(
                Client.Values,
                name,
                stop => function(stop).WithoutResultAsync(),
                options
            );
            return Cleanup.AddAsync(RunOfCaller, plan, cancellationToken);
        });

    /// <summary>Opens a subtask, which the broker cancels when this task ends.</summary>
    /// <remarks>
    /// In a later run, the same call finds the same subtask. If the payload can differ then, the call needs a
    /// <see cref="SendOptions.Name"/>. With a name, or after a step, the task waits for the result without a worker.
    /// </remarks>
    public Task<Mq9Task> SubmitAsync(
        string mailAddress,
        object? payload,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    ) =>
        CheckedAsync(() =>
            SubmitChildAsync(Outgoing.To(mailAddress, payload, options), cancellationToken)
        );

    /// <summary>
    /// Submits a subtask to an agent that has this capability. A later run gets the same subtask,
    /// or NO_AGENT again.
    /// </summary>
    public Task<Mq9Task> SubmitAsync(
        Capability capability,
        object? payload,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    ) =>
        CheckedAsync(() =>
            SubmitChildAsync(Outgoing.To(capability, payload, options), cancellationToken)
        );

    /// <summary>Opens a subtask, and waits for its result.</summary>
    /// <exception cref="TaskFailedException">It has no result. Unless the function catches this, its task fails too.</exception>
    public async Task<T> CallAsync<T>(
        string mailAddress,
        object? payload,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var child = await SubmitAsync(mailAddress, payload, options, cancellationToken)
            .ConfigureAwait(false);
        return await ResultOfAsync<T>(child, mailAddress, cancellationToken).ConfigureAwait(false);
    }

    /// <summary>
    /// Submits a subtask to an agent that has this capability, and returns its result.
    /// </summary>
    public async Task<T> CallAsync<T>(
        Capability capability,
        object? payload,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var child = await SubmitAsync(capability, payload, options, cancellationToken)
            .ConfigureAwait(false);
        return await ResultOfAsync<T>(
                child,
                TaskId.Parse(child.Id, "a task").Address,
                cancellationToken
            )
            .ConfigureAwait(false);
    }

    private static async Task<T> ResultOfAsync<T>(
        Mq9Task child,
        string mailAddress,
        CancellationToken cancellationToken
    )
    {
        try
        {
            return await child.ResultAsync<T>(null, cancellationToken).ConfigureAwait(false);
        }
        catch (TaskFailedException end)
        {
            throw FailureOfChild(mailAddress, end);
        }
    }

    /// <summary>Passes on the live output of a subtask, and returns its result. Failed attempts are withdrawn.</summary>
    /// <inheritdoc cref="CallAsync{T}(string, object, SendOptions, CancellationToken)" path="/exception"/>
    public async Task<T> RelayAsync<T>(Mq9Task child, CancellationToken cancellationToken = default)
    {
        using var ending = CancellationTokenSource.CreateLinkedTokenSource(
            Link.Stopping,
            cancellationToken
        );
        var attempt = new OutputSource(Scope.StepOf(this)?.Output);
        try
        {
            await foreach (var part in child.PartsAsync([], ending.Token).ConfigureAwait(false))
            {
                if (part.Kind == PartKind.Restart)
                {
                    Output?.Withdraw(attempt);
                    attempt = new(attempt.Outer);
                }
                else if (part.Kind == PartKind.Part || part.Text.Length > 0)
                {
                    AddPart(part.Value, attempt);
                    Output?.Sender.SendNow();
                }
            }
            return await child.ResultAsync<T>(null, cancellationToken).ConfigureAwait(false);
        }
        catch (TaskFailedException end)
        {
            Output?.Withdraw(attempt);
            throw FailureOfChild(TaskId.Parse(child.Id, "a task").Address, end);
        }
    }

    /// <summary>Sends a message together with the running step, or else with the result, the next wait or snapshot.</summary>
    /// <remarks>The broker stores both or nothing. So the message arrives exactly once, even if this program crashes.</remarks>
    public void Send(string mailAddress, object? payload, SendOptions? options = null) =>
        Enqueue(Checked(() => Outgoing.To(mailAddress, payload, options).Frozen(Client.Values)));

    /// <summary>Sends a message to an agent that has this capability.</summary>
    public void Send(Capability capability, object? payload, SendOptions? options = null) =>
        Enqueue(Checked(() => Outgoing.To(capability, payload, options).Frozen(Client.Values)));

    private void Enqueue(Outgoing item)
    {
        Checked(() => item.Encode(Client.Values, Client.Sealer, msgId: null)); // wrong options must fail at once
        if (Link.IsSealed)
        {
            var isInStep = Scope.StepOf(this) is not null;
            var wasSent = !isInStep && RunOfCaller.Sends.IsReplayed(item);
            if (Link.WouldLeak(item) && !wasSent)
            {
                Checked<Outgoing>(() => throw Link.PlainRefusal(isInStep));
            }
        }
        if (Scope.StepOf(this) is { } step)
        {
            step.Sends.Enqueue(item);
        }
        else
        {
            RunOfCaller.Sends.Add(item);
        }
    }

    /// <summary>Stores the state of the work, which JSON can represent. After a crash, the next run gets it.</summary>
    /// <remarks>For a run that has read it, it replaces and frees the steps before it. So continue from there.</remarks>
    public Task SaveAsync(object? snapshot, CancellationToken cancellationToken = default) =>
        CheckedAsync(() =>
        {
            // A run that starts from a snapshot could not continue a form that was open then.
            if (Scope.BlockOf(this) is not null || (Link.HasTask && RunOfCaller.Forms.HasRecorded))
            {
                throw Errors.InvalidRequest(
                    "SaveAsync cannot be inside a fan-out or a timeout: call it before or after"
                );
            }
            _snapshot.Value = Client.Values.ForSnapshots.ToJson(snapshot, "snapshot");

            // A run that starts from the snapshot does not pass the questions before it.
            (_lastAnswer, _namedAnswers) = (null, []);
            return Link.HasTask
                ? _snapshot.SaveAsync(RunOfCaller, cancellationToken)
                : Task.CompletedTask;
        });

    /// <summary>Tells everyone who watches the task how far it is. The value is anything that JSON can represent.</summary>
    public Task ProgressAsync(object? value, CancellationToken cancellationToken = default) =>
        CheckedAsync(async () =>
        {
            var (progress, run) = (Client.Values.ToJson(value, "progress"), CollectingRun ?? _run);
            if (Link.HasTask && run is not { IsRepeating: true })
            {
                await (
                    run is { Step: null } ? run.Dispatcher.HoldingAsync(SendAsync) : SendAsync()
                ).ConfigureAwait(false);
            }

            Task<object?> SendAsync() =>
                Link.UpdateAsync(new() { ["event"] = Wire.Raw(progress) }, cancellationToken)
                    .WithoutResultAsync();
        });

    /// <summary>Adds a part to the live output of the task, for example some words of a model.</summary>
    /// <remarks>
    /// This never waits, and any thread can call it. The value is anything that JSON can represent, up to 64 KiB. The broker
    /// stores parts only with their step, so the result must be complete without them.
    /// </remarks>
    /// <exception cref="OperationCanceledException">The function must stop.</exception>
    /// <seealso cref="Mq9Task.StreamAsync(CancellationToken)"/>
    public void Emit(object? value) => AddPart(value, Scope.StepOf(this)?.Output);

    /// <summary>Runs the function, or the clean-up of its task. Throws NOT_SEALED if the snapshot is of another one.</summary>
    internal async Task<object?> ExecuteAsync(WorkFunction function)
    {
        await LoadAsync().ConfigureAwait(false);
        Span = Spans.StartRun(Link);
        Scope.Current = new(this, null);
        Exception? failure = null;
        try
        {
            var running =
                !Link.HasTask ? function(this, Link.Stopping)
                : Link.Current.Headers.TryGetValue(Cleanup.Header, out var aborted)
                    ? CleanUpAsync(function, aborted)
                : StartAsync(() => function(this, Link.Stopping));
            return await running.ConfigureAwait(false);
        }
        catch (Exception thrown)
        {
            failure = thrown;
            throw;
        }
        finally
        {
            await (_run is null ? Task.CompletedTask : FinishAsync(_run, failure)).ConfigureAwait(
                false
            );
        }
    }

    /// <summary>Replays this task in place of <see cref="ExecuteAsync"/>. Returns why it would pause.</summary>
    internal async Task<MismatchException?> CheckAsync(Cleanup replay, WorkFunction function)
    {
        (_collecting, Scope.Current) = (replay.Collecting, new(this, null));
        return await replay.CollectAsync(function).ConfigureAwait(false);
    }

    internal void OnAnswered(string? name, Answered record)
    {
        _lastAnswer = record;
        if (name is not null)
        {
            ImmutableInterlocked.Update(ref _namedAnswers, all => all.SetItem(name, record));
        }
    }

    internal void CountThreads(int change) => Interlocked.Add(ref _threadCount, change);

    /// <summary>The first turn of a function.</summary>
    internal Task<object?> StartAsync(Func<Task<object?>> function)
    {
        Started = Clock.Now;
        Turn.Run(cause: null, _ => Function = function());
        return Function!;
    }

    /// <inheritdoc cref="TaskEnd.CompleteAsync"/>
    internal Task<bool> CompleteAsync(object? result) =>
        new TaskEnd(Link).CompleteAsync(result, _run?.Sends.Take() ?? []);

    /// <summary>
    /// Stops the function when somebody cancels the task, or its deadline passes. The broker then rejects the request.
    /// </summary>
    internal async Task WatchAsync(TimeSpan pause, CancellationToken cancellation)
    {
        await Task.Delay(pause, cancellation)
            .ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        try
        {
            while (!cancellation.IsCancellationRequested && !IsSuspended)
            {
                var body = Mq9Task.WaitForEnd(Mq9Task.Wait);
                body["objects"] = true;
                await Link.CommandAsync(new("TASK.GET", body) { Wait = Mq9Task.Wait }, cancellation)
                    .ConfigureAwait(false);
            }
        }
        catch (Mq9Exception failure) // if the function must stop for another reason, the renewal of its lease finds it
        {
            Client.Log.Verbose(
                $"the worker does not watch a task of {Link.Place.MailAddress} any more: {failure.Message}"
            );
        }
    }

    private static TaskFailedException FailureOfChild(
        string mailAddress,
        TaskFailedException end
    ) =>
        new($"subtask of {Wire.PublicAddress(mailAddress)} is {Words.Of(end.State)}: {end.Text}")
        {
            Origin = end,
            IsDeliberate = end.IsDeliberate,
        };

    private object? ReadSnapshot()
    {
        _snapshot.IsRead = true;
        (_collecting ?? _run)?.OnSnapshotRead();
        return Values.FromJson(_snapshot.Value);
    }

    private async Task FinishAsync(Run run, Exception? failure)
    {
        var isCutOff = run.Waits.IsOver;
        var isLastRun =
            failure is null
            || (Link.Deciding(failure) is TaskFailedException && run.Cleanups.IsEmpty);
        var time = isLastRun || !run.Waits.IsDurable ? TimeSpan.Zero : FinishTime;
        var end = Clock.Now + time;
        await run.Waits.FinishAsync(time).ConfigureAwait(false);
        if (
            isCutOff
            || !run.Waits.IsDurable
            || IsSuspended
            || Link.Stopping.IsCancellationRequested
        )
        {
            return;
        }
        await Cleanup.WaitForStepsAsync(run, end).ConfigureAwait(false);
        await run.Ending.CloseJournalAsync(failure).ConfigureAwait(false);
        if (
            failure is null
            && !IsSuspended
            && _snapshot.Answered.Exists(each => !each.IsUsed && !each.IsSaved)
        )
        {
            Client.Log.Warning(
                "a task ends without using all of its answers: its questions have changed"
            );
        }
    }

    private async Task LoadAsync()
    {
        await _snapshot.LoadAsync().ConfigureAwait(false);
        if (_snapshot.HasRows)
        {
            _run = NewRun(await new StepStore(Link, Link.Name).LoadAsync().ConfigureAwait(false));
        }
        IsLoaded = true;
    }

    private async Task<object?> CleanUpAsync(WorkFunction function, string aborted)
    {
        var cleanup = await Cleanup.LoadAsync(this, aborted).ConfigureAwait(false);
        _collecting = cleanup.Collecting;
        return await cleanup.RunAsync(function).ConfigureAwait(false);
    }

    private Run NewRun(StepStore store)
    {
        _snapshot.ForgetAnswersIn(store);
        var run = new Run(this, store, _snapshot.Floor, new HandOver(this, _snapshot));
        if (_snapshot.IsRead)
        {
            run.OnSnapshotRead();
        }
        if (!store.Rows.IsEmpty)
        {
            run.BecomeDurable();
        }
        if (Link.Place.LeaseOf(Link.Current) is { } lease)
        {
            Link.Stopping.Register(() => _ = Cleanup.HoldAsync(run, lease));
        }
        return run;
    }

    private Task<Mq9Task> SubmitChildAsync(Outgoing message, CancellationToken cancellation)
    {
        Output?.Sender.SendNow();
        return RunOfCaller.Subtasks.SubmitAsync(message, cancellation);
    }

    private void AddPart(object? value, OutputSource? source)
    {
        Link.Stopping.ThrowIfCancellationRequested();
        CheckRunning(nameof(Emit));
        var part = Client.Values.ToJson(value, "part");
        if (CollectingRun is null)
        {
            Output?.Add(part, source);
        }
    }

    /// <summary>Makes a call of the function. An error that no attempt can repair fails the task at once.</summary>
    private T Checked<T>(Func<T> body, [CallerMemberName] string call = "")
    {
        CheckRunning(call);
        try
        {
            return body();
        }
        catch (Mq9Exception failure)
        {
            Link.OnCallFailed(failure);
            throw;
        }
    }

    private Task<T> CheckedAsync<T>(Func<Task<T>> body, [CallerMemberName] string call = "") =>
        Link.OwnCallAsync(() =>
        {
            CheckRunning(call);
            return body();
        });

    private Task<object?> CheckedAsync(Func<Task> body, [CallerMemberName] string call = "") =>
        CheckedAsync(() => body().WithoutResultAsync(), call);

    /// <summary>A call that the function has not awaited would be lost silently.</summary>
    private void CheckRunning(string call)
    {
        if (Link.HasEnded)
        {
            throw Errors.InvalidRequest(
                $"{call} was called after the end of the function, which must await all that it starts"
            );
        }
    }
}
