using System.Globalization;
using System.Text.Json;

namespace Mq9.Runs;

/// <summary>One call of a step, as the program has written it.</summary>
internal sealed record StepPlan(string Name, Func<CancellationToken, Task<object?>> Function, StepOptions Options, byte[]? Input)
{
    // Those of the attempts of an agent.
    private static readonly TimeSpan[] RetryDelays =
        Array.ConvertAll([1, 2, 5, 10, 30, 60], (long each) => TimeSpan.FromSeconds(each));

    /// <summary>Throws INVALID_REQUEST.</summary>
    public static StepPlan Of(Values values, string name, Func<CancellationToken, Task<object?>> function, StepOptions? options)
    {
        History.CheckName(name, "a step");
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
        return new(name, function, options, options.Input is null ? null : CallInput.Of(values, options.Input));
    }

    /// <summary>The pause after so many failed tries.</summary>
    public TimeSpan Delay(int failures) => (Options.RetryDelay ?? RetryDelays).Take(failures).LastOrDefault();
}

/// <summary>Runs one step: it returns the stored result, or calls the function of the step and stores its result.</summary>
/// <remarks><code>
/// the function of the step     row        then
/// returns a value              step       the caller gets the value, as JSON and its type make it
/// throws TaskFailedException   failure    the caller gets it, also in later runs
/// throws RetryLaterException   -          the caller gets it
/// throws another exception     failure    with Attempts: a pause and the next try, and after the last one TaskFailedException.
///                                         Without: the caller gets it, and the next run tries again
/// </code></remarks>
internal sealed class Step(Run run, StepPlan plan, CancellationToken cancellation)
{
    private const long LastTry = 1; // `ref` of a failure

    private bool _sharesKey; // see StepKeys

    private TaskLink Link => run.Link;

    public async Task<T> ResultAsync<T>()
    {
        var hasRows = Link.HasTask && run.Step is null;
        var value = await (hasRows ? StoredValueAsync() : TryWithoutRowsAsync()).ConfigureAwait(false);
        try
        {
            return Link.Client.Values.Convert<T>(value.ToResult());
        }
        catch (JsonException failure)
        {
            throw new TaskFailedException($"the result of the step {plan.Name} does not have its type: {failure.Message}");
        }
    }

    private async Task<RowValue> StoredValueAsync()
    {
        run.Waits.BecomeDurable();
        var call = run.History.Count(Kind.Step, plan.Name, plan.Input); // before the first wait, so in the order of the calls
        await run.Waits.EnterAsync().ConfigureAwait(false);
        var row = run.History.Take(Kind.Step, call);
        var failures = run.History.TakeAll(Kind.Failure, call, row);
        if (row is null)
        {
            _sharesKey = failures is [var first, ..]
                ? !(await run.ValueAsync(first).ConfigureAwait(false)).NestedKeys
                : run.Owner.HasSharedKeys;
            var sinceRetry = failures.FindAll(each => each.Number > run.Store.RetriedAt);
            return await TryUntilStoredAsync(call, sinceRetry).ConfigureAwait(false);
        }
        var value = await run.ValueAsync(row).ConfigureAwait(false);
        foreach (var part in run.IsCollecting ? [] : value.Parts ?? [])
        {
            run.Owner.Output!.Add(part, source: null);
        }
        return value;
    }

    private async Task<RowValue> TryUntilStoredAsync(Call call, List<Row> failures)
    {
        var last = failures.LastOrDefault();
        if (last?.Ref == LastTry)
        {
            throw (await run.ValueAsync(last).ConfigureAwait(false)).ToFailure();
        }
        for (var number = failures.Count + 1; last?.Kind != Kind.Step; number++)
        {
            await run.SleepUntilAsync(call.Name, last?.DueMs ?? 0, cancellation).ConfigureAwait(false);
            await run.BeginNewWorkAsync(cancellation).ConfigureAwait(false);
            using var work = await run.Waits.BeginWorkAsync().ConfigureAwait(false);
            last = await TryAsync(call, number).ConfigureAwait(false);
        }
        return last.Value!;
    }

    /// <summary>Calls the function once, and stores its row. Throws the failure unless there is a further try.</summary>
    private async Task<Row> TryAsync(Call call, int number)
    {
        var (step, start, output) = (new StepTry(run.StableKey(call)), Clock.Now, run.Owner.Output!);
        RowValue value;
        try
        {
            value = await CallFunctionAsync(step, new(step.Key, _sharesKey)).ConfigureAwait(false);
        }
        catch (Exception failure)
        {
            output.Withdraw(step.Output);
            if (!IsFailedTry(failure))
            {
                throw;
            }
            var reason = Link.Deciding(failure);
            var final = FinalFailure(reason, number);
            var row = await RecordFailureAsync(call, number, reason, Clock.Now - start).ConfigureAwait(false);
            if (final == failure || (final is null && plan.Options.Attempts is null))
            {
                throw;
            }
            return final is null ? row : throw final;
        }
        value.Parts = output.PartsOf(step.Output) is [_, ..] parts ? parts : null;
        var times = new RowTimes(DurationMs: Wire.Milliseconds(Clock.Now - start));
        return await run.RecordAsync(call.Row(Kind.Step, value), times, [.. step.Sends]).ConfigureAwait(false);
    }

    /// <summary>Not if the function was told to stop, or wants the whole task to wait.</summary>
    private bool IsFailedTry(Exception failure)
    {
        var isCanceled = failure is OperationCanceledException && cancellation.IsCancellationRequested;
        return !isCanceled && !run.Waits.Over.IsCancellationRequested && Link.Deciding(failure) is not RetryLaterException;
    }

    private Task<Row> RecordFailureAsync(Call call, int number, Exception reason, TimeSpan duration)
    {
        var (row, times) = (call.Row(Kind.Failure), new RowTimes(DurationMs: Wire.Milliseconds(duration)));
        row.Error = Link.IsSealed ? reason.GetType().Name : Wire.Reason(Failures.Describe(reason));
        if (FinalFailure(reason, number) is { } final)
        {
            (row.Ref, row.Value) = (LastTry, RowValue.Of(final));
        }
        else if (plan.Options.Attempts is not null)
        {
            Link.Client.Log.Warning($"try {number} of the step {call.Name} has failed: {row.Error}");
            times = times with { DelayMs = Wire.Milliseconds(plan.Delay(number)) };
        }
        row.Value = (row.Value ?? new()) with { NestedKeys = !_sharesKey };
        return run.RecordAsync(row, times);
    }

    /// <summary>What the caller gets if the step has no further try.</summary>
    private TaskFailedException? FinalFailure(Exception reason, int number) =>
        reason as TaskFailedException ?? (number >= plan.Options.Attempts
            ? new($"the step {plan.Name} has failed in try {number}: {Failures.Describe(reason)}")
            : null);

    /// <summary>The step is inside another one, or there is no task.</summary>
    private async Task<RowValue> TryWithoutRowsAsync()
    {
        using var end = CancellationTokenSource.CreateLinkedTokenSource(run.Waits.Over, cancellation);
        var keys = Scope.KeysOf(run.Owner)?.Nested(plan.Name, plan.Input);
        for (var number = 1; ; number++)
        {
            try
            {
                return await CallFunctionAsync(run.Step, keys?.ForNextTry()).ConfigureAwait(false);
            }
            catch (Exception failure) when (plan.Options.Attempts is not null && IsFailedTry(failure))
            {
                if (FinalFailure(Link.Deciding(failure), number) is { } final)
                {
                    throw final;
                }
            }
            await Task.Delay(Clock.Bounded(plan.Delay(number)), end.Token).ConfigureAwait(false);
        }
    }

    private async Task<RowValue> CallFunctionAsync(StepTry? step, StepKeys? keys)
    {
        Scope.Current = new(run.Owner, step, keys);
        using var end = CancellationTokenSource.CreateLinkedTokenSource(run.Waits.Over, cancellation);
        var running = plan.Options.Timeout is { Ticks: > 0 } limit ? CallWithLimitAsync(limit, end) : plan.Function(end.Token);
        var result = await running.ConfigureAwait(false);
        try
        {
            return RowValue.Of(Link.Client.Values, result, "its result");
        }
        catch (RequestException invalid) // another try would repeat the work, and return the same kind of value
        {
            throw new TaskFailedException($"the step {plan.Name} has ended, but cannot be stored: {invalid.Text}");
        }
    }

    /// <summary>The function may block its thread, or ignore its token.</summary>
    private async Task<object?> CallWithLimitAsync(TimeSpan limit, CancellationTokenSource end)
    {
        var token = end.Token;
        var running = Task.Run(() => plan.Function(token), token);
        if (await running.EndsWithinAsync(limit).ConfigureAwait(false))
        {
            return await running.ConfigureAwait(false);
        }
        await end.CancelAsync().ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        var seconds = limit.TotalSeconds.ToString("0.###", CultureInfo.InvariantCulture);
        throw new TimeoutException($"the step {plan.Name} took longer than {seconds} s");
    }
}
