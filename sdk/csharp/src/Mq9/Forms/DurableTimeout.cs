using System.Text.Json.Nodes;
using Mq9.Runs;

namespace Mq9.Forms;

/// <summary>A sleep that runs beside a body, and cancels it when the sleep ends.</summary>
/// <remarks>
/// The end of a sleep is an outcome, so each replay cancels the body at the same point of the
/// journal. If the body ends first, it cancels the sleep, and the journal records that too.
/// </remarks>
internal sealed class DurableTimeout
{
    private const string Verdict = "mq9:expired";

    private readonly Run _run;
    private readonly string _name;
    private readonly long? _atMs;
    private readonly long _durationMs;
    private long? _remainingMs; // null: an earlier run has set the deadline

    public DurableTimeout(Run run, string name, TimeSpan duration)
    {
        Decisions.CheckName(name, "a timeout");
        (_run, _name, _durationMs) = (run, name, Sleeps.CheckedMs(duration, "a timeout"));
    }

    public DurableTimeout(Run run, string name, DateTimeOffset deadline)
        : this(run, name, TimeSpan.Zero)
    {
        var remaining = deadline - Reply.Time(Decisions.ClockMs(run));
        Sleeps.CheckedMs(Clock.Max(TimeSpan.Zero, remaining), "a timeout");
        _atMs = deadline.ToUnixTimeMilliseconds();
    }

    /// <summary>The exception with which this timeout has ended its body.</summary>
    public TimeoutException? Expiry { get; private set; }

    public async Task<T> RunAsync<T>(
        Func<CancellationToken, Task<T>> body,
        CancellationToken cancellation
    )
    {
        using var form = Decisions.CanRecord(_run) ? _run.Forms.OpenRecorded() : null;
        var start = await Decisions
            .DecideAsync(_run, _name + Decisions.Start, ChooseDeadlineAsync, cancellation)
            .ConfigureAwait(false);
        var id = $"{start.GetProperty("id")}";
        using var block = new Block(_run, cancellation)
        {
            DeadlineMs = start.GetProperty("deadline_ms").GetInt64(),
        };
        using var bodyEnded = new CancellationTokenSource();
        var timer = RunTimerAsync(id, block, bodyEnded.Token);
        var running = CallBodyAsync(id, block, body);
        await ((Task)running).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        var deferral = running.Exception is { } failure
            ? _run.Link.Deciding(failure) as RetryLaterException
            : null;
        if (deferral is not null && Decisions.CanRecord(_run))
        {
            await LimitDeferralAsync(deferral, id, block, timer).ConfigureAwait(false);
        }

        // A sleep with an outcome cannot be canceled, so each run gets the same answer here.
        bodyEnded.Cancel();
        var hasFired = await timer.ConfigureAwait(false);
        var hasOwnError = running.IsFaulted && deferral is null;
        if (hasFired && !hasOwnError)
        {
            var isInterrupted = !running.IsCompletedSuccessfully || block.HasInterrupted;
            var verdict = await Decisions
                .DecideAsync(_run, Verdict, _ => Chosen(isInterrupted), cancellation, key: id)
                .ConfigureAwait(false);
            if (verdict.GetBoolean() || !running.IsCompletedSuccessfully)
            {
                ThrowExpiry();
            }
        }
        return await running.ConfigureAwait(false);

        // Work outside steps can be slower or faster in a replay, so the verdict is recorded.
        static Task<JsonNode> Chosen(bool hasExpired) => Task.FromResult<JsonNode>(hasExpired);
    }

    private static async Task<T> CallBodyAsync<T>(
        string id,
        Block block,
        Func<CancellationToken, Task<T>> body
    )
    {
        block.Enter(id);
        return await body(block.Token).ConfigureAwait(false);
    }

    private async Task<JsonNode> ChooseDeadlineAsync(string id)
    {
        var nowMs = await Decisions.SynchronizedClockMsAsync(_run).ConfigureAwait(false);
        _remainingMs = _atMs - nowMs ?? _durationMs;
        return new JsonObject { ["id"] = id, ["deadline_ms"] = nowMs + _remainingMs };
    }

    /// <summary>Returns whether the deadline has come.</summary>
    private async Task<bool> RunTimerAsync(string id, Block block, CancellationToken bodyEnded)
    {
        var remainingMs = _remainingMs ?? block.DeadlineMs!.Value - Decisions.ClockMs(_run);
        var remaining = TimeSpan.FromMilliseconds(Math.Max(remainingMs, 0));
        Scope.Current = TimerScope(id);
        try
        {
            var sleeping = Decisions.CanRecord(_run)
                ? Sleeps.SleepAsync(_run, _name, remaining, bodyEnded)
                : Task.Delay(Clock.Bounded(remaining), bodyEnded);
            await sleeping.ConfigureAwait(false);
        }
        catch (OperationCanceledException)
        {
            return false; // the body has ended, or gets the same cancellation
        }
        catch
        {
            block.Cancel(); // the body must not continue without a timer
            throw;
        }
        block.Cancel();
        return true;
    }

    private Scope TimerScope(string id) =>
        Scope.Of(_run.Owner).InBranch($"{id}.timer") with { IsTimer = true };

    /// <summary>Keeps a deferral that leaves the body from postponing the timeout.</summary>
    /// <remarks>
    /// Before the deadline, the worker shortens its delay. After it, this waits for the timer,
    /// because code that throws at once would outrun the timer in every run.
    /// </remarks>
    private async Task LimitDeferralAsync(
        RetryLaterException deferral,
        string id,
        Block block,
        Task timer
    )
    {
        var remainingMs = block.DeadlineMs!.Value - Decisions.ClockMs(_run);
        if (remainingMs > 0)
        {
            _run.Link.LimitDeferral(deferral, TimeSpan.FromMilliseconds(remainingMs));
            return;
        }
        var path = TimerScope(id).Path;
        if (_run.Dispatcher.OpenCalls.FirstOrDefault(each => each.Path == path) is not { } sleep)
        {
            return; // the timer has ended
        }
        await sleep
            .Registered.Task.WaitAsync(block.Token)
            .ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);

        // An earlier run may have left the body in time, and have continued after it.
        var wasLeftInTime = _run.Dispatcher.With(replay =>
            replay.IsBehind() || sleep.Call.Record?.Dropped is not null
        );
        if (!wasLeftInTime)
        {
            await timer.ConfigureAwait(false);
        }
    }

    private void ThrowExpiry()
    {
        Expiry = new($"the timeout {_name} has expired");
        if (Decisions.CanRecord(_run)) // each further attempt would replay it
        {
            _run.Link.AsFinal(Expiry);
        }
        throw Expiry;
    }
}
