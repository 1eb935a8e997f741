using System.Globalization;
using System.Runtime.ExceptionServices;
using System.Text.Json;
using Mq9.Replays;
using Mq9.Results;
using Mq9.Traces;

namespace Mq9.Runs;

/// <summary>One call of a step, as the program has written it.</summary>
internal sealed record StepPlan(
    string Name,
    Func<CancellationToken, Task<object?>> Function,
    StepOptions Options,
    InputForms? Input
)
{
    // Those of the attempts of an agent.
    public static readonly TimeSpan[] RetryDelays = Array.ConvertAll(
        [1, 2, 5, 10, 30, 60],
        (long each) => TimeSpan.FromSeconds(each)
    );

    /// <summary>Throws INVALID_REQUEST.</summary>
    public static StepPlan Of(
        Values values,
        string name,
        Func<CancellationToken, Task<object?>> function,
        StepOptions? options
    )
    {
        CallNames.CheckName(name, "a step");
        options ??= new();
        if (options.Attempts < 1)
        {
            throw Errors.InvalidRequest("Attempts of a step must be at least 1");
        }
        if (options is { RetryDelay: not null, Attempts: null })
        {
            throw Errors.InvalidRequest("RetryDelay of a step needs Attempts");
        }
        foreach (var pause in options.RetryDelay ?? [])
        {
            Sleeps.CheckedMs(pause, "RetryDelay");
        }
        return new(
            name,
            function,
            options,
            options.Input is null ? null : CallInput.FormsOf(values, options.Input)
        );
    }

    /// <summary>The pause after so many failed tries.</summary>
    public TimeSpan Delay(int failures) =>
        (Options.RetryDelay ?? RetryDelays).Take(failures).LastOrDefault();
}

/// <summary>Runs one step: it returns the stored result, or calls the function of the step and stores its result.</summary>
/// <remarks><code>
/// the function of the step     row        then
/// returns a value              step       the caller gets the value: see StepResults
/// throws TaskFailedException   failure    the caller gets it, also in later runs
/// throws RetryLaterException   -          the caller gets it
/// throws another exception     failure    with Attempts: a pause and the next try, and after the last one TaskFailedException.
///                                         Without: the caller gets it, and so does a replay unless it has ended the attempt
/// </code></remarks>
internal sealed class Step<T>(Run run, StepPlan plan, CancellationToken cancellation)
{
    private const string Unstored = "unstored"; // the code of a warning

    private JsonElement[] _parts = []; // that an earlier run has emitted
    private bool _sharesKey; // see StepKeys
    private CancellationToken _cancellation = cancellation; // with that of the forms around it

    private TaskLink Link => run.Link;

    private Values Values => run.Link.Client.Values;

    public async Task<T> ResultAsync()
    {
        if (!Link.HasTask || run.Step is not null)
        {
            return WithoutRow(await TryWithoutRowsAsync().ConfigureAwait(false));
        }
        run.BecomeDurable();
        var input = run.InputOf(Kind.Step, plan.Name, plan.Input);
        var call = run.Describe(Kind.Step, plan.Name, input);
        call.Shape = CallNames.Shape(run.Secret, input);
        call.Args = CallArguments.Of(run.Secret, "input", input);

        // A text or a number names an item, for example of a set whose order differs between runs.
        call.Shuffled = input is [not ((byte)'{' or (byte)'['), ..] && run.KnowsShape(call);
        call.NamesItem = call.Shuffled && !Link.Place.IsStrict && !run.Store.MayHaveRowsOfOldInput;
        var result = await run.PerformAsync(
                call,
                opened => opened.IsNew ? TryUntilEndedAsync(opened) : ReplayedAsync(opened),
                _cancellation
            )
            .ConfigureAwait(false);
        Array.ForEach(run.IsCollecting ? [] : _parts, part =>
            run.Owner.Output!.Add(part, source: null)
        );
        return result;
    }

    private async Task<T> ReplayedAsync(OpenCall opened)
    {
        var value = await opened.ValueAsync().ConfigureAwait(false);
        if (opened.Rows[^1].Kind == Kind.Failure)
        {
            throw await StoredFailureAsync(opened, value).ConfigureAwait(false);
        }
        _parts = value.Parts ?? [];
        if (Values.Results.TryDecode<T>(value, out var result, out var problem))
        {
            return result;
        }
        return value.Unfit
            ? throw new TaskFailedException(MisfitText(problem)) { IsDeliberate = false }
            : await opened.PauseForTypeAsync<T>(MisfitText(problem)).ConfigureAwait(false);
    }

    private async Task<Exception> StoredFailureAsync(OpenCall opened, RowValue value)
    {
        // A final failure has a reason. Another client stores its own class beside it.
        var isOwnFinal = value.Exception?.Type == $"{typeof(TaskFailedException)}";
        if (value.Exception is null || (value.Reason is not null && !isOwnFinal))
        {
            return value.ToFailure(isDeliberate: false);
        }
        try
        {
            return value.Exception.Restore(Values);
        }
        catch (TypeLoadException gone)
        {
            return await opened.PauseForTypeAsync<Exception>(gone.Message).ConfigureAwait(false);
        }
    }

    private string MisfitText(string problem) =>
        $"the result of the step {plan.Name} does not have its type: {problem}";

    /// <summary>Nothing replays this result, so the original can stand in for it.</summary>
    private T WithoutRow(T original)
    {
        var encoded = Values.Results.Encode(original);
        if ((encoded.Loss ?? encoded.Misfit) is { } problem)
        {
            Link.Client.Log.Warning($"a row could not store the result of a step{Detail(problem)}");
        }
        return encoded.Result;
    }

    /// <summary>The names in the types of a sealed task are secret.</summary>
    private string Detail(string text) => Link.IsSealed ? "" : $": {text}";

    /// <summary>Refuses or reports what the declared type shows, before the step acts.</summary>
    private void CheckType(OpenCall opened)
    {
        string[] unstored;
        try
        {
            unstored = Values.Results.Check<T>(plan.Name);
        }
        catch (RequestException invalid)
        {
            throw Link.AsFinal(invalid);
        }
        if (unstored is not [])
        {
            var text = "the result of a step has fields that JSON does not store";
            run.Dispatcher.Warn(
                opened.Call.Name,
                Unstored,
                text + Detail(string.Join(", ", unstored))
            );
        }
    }

    private async Task<T> TryUntilEndedAsync(OpenCall opened)
    {
        _cancellation = opened.Cancellation;
        CheckType(opened);
        _sharesKey = opened.Rows is [var first, ..]
            ? !(await run.ValueAsync(first).ConfigureAwait(false)).NestedKeys
            : run.Owner.Stored.HasSharedKeys;
        while (true)
        {
            var failures = opened.Rows.FindAll(each => each.Number > run.Store.RetriedAt);
            await opened
                .SleepUntilAsync(failures.LastOrDefault()?.DueMs ?? 0)
                .ConfigureAwait(false);
            await opened.BeginNewWorkAsync().ConfigureAwait(false);
            if (await run.Draining.MustHandOverAsync(plan.Name).ConfigureAwait(false))
            {
                run.Waits.BecomeUrgent();
                return await run.Waits.HaltAsync<T>().ConfigureAwait(false);
            }
            await opened.PassBlocksAsync().ConfigureAwait(false);
            EncodedResult<T>? encoded;
            try
            {
                encoded = await TryAsync(opened, failures.Count + 1).ConfigureAwait(false);
            }
            finally
            {
                opened.Block?.EndStep();
            }
            if (encoded is not null)
            {
                return encoded.Misfit is { } problem
                    ? await opened.PauseForTypeAsync<T>(MisfitText(problem)).ConfigureAwait(false)
                    : encoded.Result;
            }
        }
    }

    /// <summary>
    /// Calls the function once, and stores its outcome. Null: another try follows.
    /// </summary>
    private async Task<EncodedResult<T>?> TryAsync(OpenCall opened, int number)
    {
        using var work = await run.Waits.BeginWorkAsync().ConfigureAwait(false);
        var step = new StepTry(run.StableKey(opened.Label));
        var (start, output) = (Clock.Now, run.Owner.Output!);
        T result;
        try
        {
            var keys = new StepKeys(step.Key, _sharesKey);
            result = await run
                .Writer.WhileRunningAsync(opened.Call, () => CallFunctionAsync(step, keys, number))
                .ConfigureAwait(false);
        }
        catch (Exception failure)
        {
            run.Draining.OnStepEnded(plan.Name, Clock.Now - start);
            output.Withdraw(step.Output);
            if (!IsFailedTry(failure))
            {
                run.Ending.OnUnrecorded(failure);
                throw;
            }
            await OnFailureAsync(opened, number, failure, Clock.Now - start).ConfigureAwait(false);
            return null;
        }
        run.Draining.OnStepEnded(plan.Name, Clock.Now - start);
        var encoded = Values.Results.Encode(result);
        encoded.Value.Parts = output.PartsOf(step.Output) is [_, ..] parts ? parts : null;
        var times = new RowTimes(DurationMs: Wire.Milliseconds(Clock.Now - start));
        opened.End(new(opened.Label.Row(Kind.Step, encoded.Value), times, [.. step.Sends]));
        if (encoded.Loss is { } loss)
        {
            var text = "the result of a step cannot be stored, so a replay would pause";
            run.Dispatcher.Warn(opened.Call.Name, Unstored, text + Detail(loss));
        }
        return encoded;
    }

    /// <summary>
    /// Whether an exception counts as a failed try. It does not if the function was told to stop,
    /// or wants the whole task to wait.
    /// </summary>
    private bool IsFailedTry(Exception failure)
    {
        var isCanceled =
            failure is OperationCanceledException && _cancellation.IsCancellationRequested;
        return !isCanceled
            && !run.Waits.Over.IsCancellationRequested
            && Link.KeyReason(failure) is null
            && Link.Deciding(failure) is not RetryLaterException;
    }

    private async Task OnFailureAsync(
        OpenCall opened,
        int number,
        Exception failure,
        TimeSpan duration
    )
    {
        var (reason, times) = (
            Link.Deciding(failure),
            new RowTimes(DurationMs: Wire.Milliseconds(duration))
        );
        var final = FinalFailure(reason, number);
        var value = (final is null ? new RowValue() : RowValue.Of(final)) with
        {
            NestedKeys = !_sharesKey,
        };
        var row = opened.Label.Row(Kind.Failure, value, final is null ? 0 : Row.LastTry);
        row.Error = Link.IsSealed ? reason.GetType().Name : Wire.Reason(Failures.Describe(reason));
        if (final is null && plan.Options.Attempts is not null)
        {
            Link.Client.Log.Warning(
                $"try {number} of the step {row.Label.Name} has failed: {row.Error}"
            );
            await opened
                .NoteAsync(row, times with { DelayMs = Wire.Milliseconds(plan.Delay(number)) })
                .ConfigureAwait(false);
            return;
        }
        value.Exception = StoredError.Of(Values, final ?? failure);
        opened.End(new(row, times), isFinal: final is not null);
        ExceptionDispatchInfo.Throw(final ?? failure);
    }

    /// <summary>What the caller gets if the step has no further try.</summary>
    private TaskFailedException? FinalFailure(Exception reason, int number)
    {
        if (reason is TaskFailedException own)
        {
            return own;
        }
        var text = $"the step {plan.Name} has failed in try {number}: {Failures.Describe(reason)}";
        return number >= plan.Options.Attempts
            ? new(text, reason) { IsOfLastTry = true, IsDeliberate = false }
            : null;
    }

    /// <summary>The step is inside another one, or there is no task.</summary>
    private async Task<T> TryWithoutRowsAsync()
    {
        using var end = CancellationTokenSource.CreateLinkedTokenSource(
            run.Waits.Over,
            _cancellation
        );
        var keys = Scope.KeysOf(run.Owner)?.Nested(plan.Name, plan.Input?.Sorted);
        for (var number = 1; ; number++)
        {
            try
            {
                return await CallFunctionAsync(run.Step, keys?.ForNextTry(), number)
                    .ConfigureAwait(false);
            }
            catch (Exception failure)
                when (plan.Options.Attempts is not null && IsFailedTry(failure))
            {
                if (FinalFailure(Link.Deciding(failure), number) is { } final)
                {
                    throw final;
                }
            }
            await Task.Delay(Clock.Bounded(plan.Delay(number)), end.Token).ConfigureAwait(false);
        }
    }

    private async Task<T> CallFunctionAsync(StepTry? step, StepKeys? keys, int number)
    {
        using var span = Spans.StartStep(run.Owner, plan.Name, number);
        Scope.Current = new(run.Owner, step, keys);
        using var end = CancellationTokenSource.CreateLinkedTokenSource(
            run.Waits.Over,
            _cancellation
        );
        var running = plan.Options.Timeout is { Ticks: > 0 } limit
            ? CallWithLimitAsync(limit, end)
            : CallCountedAsync(end.Token);
        try
        {
            return (T)(await running.ConfigureAwait(false))!;
        }
        catch (Exception failure) when (span is not null && IsFailedTry(failure))
        {
            span.SetError(Link.Deciding(failure), Link.IsSealed);
            throw;
        }
    }

    private async Task<object?> CallCountedAsync(CancellationToken end)
    {
        run.CountSteps(1);
        try
        {
            return await plan.Function(end).ConfigureAwait(false);
        }
        finally
        {
            run.CountSteps(-1);
        }
    }

    /// <summary>The function may block its thread, or ignore its token.</summary>
    private async Task<object?> CallWithLimitAsync(TimeSpan limit, CancellationTokenSource end)
    {
        var token = end.Token;
        var running = Task.Run(() => CallCountedAsync(token), token);
        if (await running.EndsWithinAsync(limit).ConfigureAwait(false))
        {
            return await running.ConfigureAwait(false);
        }
        await end.CancelAsync().ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        var seconds = limit.TotalSeconds.ToString("0.###", CultureInfo.InvariantCulture);
        throw new TimeoutException($"the step {plan.Name} took longer than {seconds} s");
    }
}
