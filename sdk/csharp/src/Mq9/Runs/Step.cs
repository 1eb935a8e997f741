using System.Globalization;
using System.Runtime.ExceptionServices;
using System.Text.Json;
using Mq9.Replays;

namespace Mq9.Runs;

/// <summary>One call of a step, as the program has written it.</summary>
internal sealed record StepPlan(
    string Name,
    Func<CancellationToken, Task<object?>> Function,
    StepOptions Options,
    byte[]? Input
)
{
    // Those of the attempts of an agent.
    private static readonly TimeSpan[] RetryDelays = Array.ConvertAll(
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
            options.Input is null ? null : CallInput.Of(values, options.Input)
        );
    }

    /// <summary>The pause after so many failed tries.</summary>
    public TimeSpan Delay(int failures) =>
        (Options.RetryDelay ?? RetryDelays).Take(failures).LastOrDefault();
}

/// <summary>Runs one step: it returns the stored result, or calls the function of the step and stores its result.</summary>
/// <remarks><code>
/// the function of the step     row        then
/// returns a value              step       the caller gets the value, as JSON and its type make it
/// throws TaskFailedException   failure    the caller gets it, also in later runs
/// throws RetryLaterException   -          the caller gets it
/// throws another exception     failure    with Attempts: a pause and the next try, and after the last one TaskFailedException.
///                                         Without: the caller gets it, and so does a replay unless it has ended the attempt
/// </code></remarks>
internal sealed class Step<T>(Run run, StepPlan plan, CancellationToken cancellation)
{
    private JsonElement[] _parts = []; // that an earlier run has emitted
    private bool _sharesKey; // see StepKeys

    private TaskLink Link => run.Link;

    private Values Values => run.Link.Client.Values;

    public async Task<T> ResultAsync()
    {
        if (!Link.HasTask || run.Step is not null)
        {
            return Converted(await TryWithoutRowsAsync().ConfigureAwait(false));
        }
        run.BecomeDurable();
        var call = run.Describe(Kind.Step, plan.Name, plan.Input);
        call.Shape = CallNames.Shape(run.Secret, plan.Input);
        // A text or a number names an item, for example of a set whose order differs between runs.
        call.Exact = plan.Input is [not ((byte)'{' or (byte)'['), ..] && run.KnowsShape(call);
        var result = await run.PerformAsync(
                call,
                opened => opened.IsNew ? TryUntilEndedAsync(opened) : ReplayedAsync(opened),
                cancellation
            )
            .ConfigureAwait(false);
        Array.ForEach(run.IsCollecting ? [] : _parts, part =>
            run.Owner.Output!.Add(part, source: null)
        );
        return result;
    }

    /// <summary>Whether the type belongs to the program, so that its subclasses can be the cases of a union.</summary>
    private static bool IsOwn(Type type) =>
        !type.IsGenericType
        && !type.IsArray
        && !type.Assembly.IsDynamic
        && type.Namespace?.Split('.')[0] != nameof(System);

    private async Task<T> ReplayedAsync(OpenCall opened)
    {
        var value = await opened.ValueAsync().ConfigureAwait(false);
        if (opened.Rows[^1].Kind == Kind.Failure)
        {
            var failure = value.Exception?.Restore(Values);
            var isOfOtherClient = value.Reason is not null && failure is not TaskFailedException;
            throw isOfOtherClient || failure is null ? value.ToFailure() : failure;
        }
        _parts = value.Parts ?? [];
        try
        {
            return Converted(value);
        }
        catch (TaskFailedException unfit) when (!value.Unfit)
        {
            return await opened.PauseForTypeAsync<T>(unfit.Reason).ConfigureAwait(false);
        }
    }

    private T Converted(RowValue value)
    {
        try
        {
            if (value.Class is null || !IsOwn(typeof(T)))
            {
                return Values.Convert<T>(value.ToResult());
            }
            var type =
                StoredError.LoadedClass<T>(value.Class)
                ?? throw new JsonException($"it is a {value.Class}");
            return (T)value.Result.Deserialize(Values.TypeInfo(type))!;
        }
        catch (Exception failure) // a constructor can throw anything
        {
            throw new TaskFailedException(
                $"the result of the step {plan.Name} does not have its type: {failure.Message}"
            );
        }
    }

    private async Task<T> TryUntilEndedAsync(OpenCall opened)
    {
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
            if (Link.Place.IsDraining)
            {
                run.Waits.BecomeUrgent();
                return await run.Waits.HaltAsync<T>().ConfigureAwait(false);
            }
            using var work = await run.Waits.BeginWorkAsync().ConfigureAwait(false);
            if (await TryAsync(opened, failures.Count + 1).ConfigureAwait(false) is { } write)
            {
                return End(opened, write);
            }
        }
    }

    private T End(OpenCall opened, RowWrite write)
    {
        try
        {
            return Converted(write.Row.Value!);
        }
        catch (TaskFailedException)
        {
            write.Row.Value!.Unfit = true;
            throw;
        }
        finally // the work is done, also if its result has the wrong type
        {
            opened.End(write);
        }
    }

    /// <summary>Calls the function once. Stores and throws a failure, or returns null if there is a further try.</summary>
    private async Task<RowWrite?> TryAsync(OpenCall opened, int number)
    {
        var (step, start, output) = (
            new StepTry(run.StableKey(opened.Label)),
            Clock.Now,
            run.Owner.Output!
        );
        RowValue value;
        try
        {
            value = await run
                .Writer.WhileRunningAsync(opened.Call, () =>
                    CallFunctionAsync(step, new(step.Key, _sharesKey))
                )
                .ConfigureAwait(false);
        }
        catch (Exception failure)
        {
            output.Withdraw(step.Output);
            if (!IsFailedTry(failure))
            {
                throw;
            }
            await OnFailureAsync(opened, number, failure, Clock.Now - start).ConfigureAwait(false);
            return null;
        }
        value.Parts = output.PartsOf(step.Output) is [_, ..] parts ? parts : null;
        var times = new RowTimes(DurationMs: Wire.Milliseconds(Clock.Now - start));
        return new(opened.Label.Row(Kind.Step, value), times, [.. step.Sends]);
    }

    /// <summary>Not if the function was told to stop, or wants the whole task to wait.</summary>
    private bool IsFailedTry(Exception failure)
    {
        var isCanceled =
            failure is OperationCanceledException && cancellation.IsCancellationRequested;
        return !isCanceled
            && !run.Waits.Over.IsCancellationRequested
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
    private TaskFailedException? FinalFailure(Exception reason, int number) =>
        reason as TaskFailedException
        ?? (
            number >= plan.Options.Attempts
                ? new(
                    $"the step {plan.Name} has failed in try {number}: {Failures.Describe(reason)}"
                )
                : null
        );

    /// <summary>The step is inside another one, or there is no task.</summary>
    private async Task<RowValue> TryWithoutRowsAsync()
    {
        using var end = CancellationTokenSource.CreateLinkedTokenSource(
            run.Waits.Over,
            cancellation
        );
        var keys = Scope.KeysOf(run.Owner)?.Nested(plan.Name, plan.Input);
        for (var number = 1; ; number++)
        {
            try
            {
                return await CallFunctionAsync(run.Step, keys?.ForNextTry()).ConfigureAwait(false);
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

    private async Task<RowValue> CallFunctionAsync(StepTry? step, StepKeys? keys)
    {
        Scope.Current = new(run.Owner, step, keys);
        using var end = CancellationTokenSource.CreateLinkedTokenSource(
            run.Waits.Over,
            cancellation
        );
        var running = plan.Options.Timeout is { Ticks: > 0 } limit
            ? CallWithLimitAsync(limit, end)
            : CallCountedAsync(end.Token);
        var result = await running.ConfigureAwait(false);
        try
        {
            var type = result?.GetType() ?? typeof(T);
            var isCase = type != typeof(T) && IsOwn(typeof(T)) && IsOwn(type);
            return RowValue.Of(Values, result, "its result") with
            {
                Class = isCase ? $"{type}" : null,
            };
        }
        catch (RequestException invalid) // another try would repeat the work, and return the same kind of value
        {
            throw new TaskFailedException(
                $"the step {plan.Name} has ended, but cannot be stored: {invalid.Text}"
            );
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
