namespace Mq9.Runs;

/// <summary>A sleep of a task: its row fixes the end, so each run waits for the same time.</summary>
internal static class Sleeps
{
    private const long ClockErrorMs = 2000; // between two workers

    private static readonly TimeSpan DurationMax = TimeSpan.FromDays(365); // the limit of the broker

    private static long NowMs => DateTimeOffset.UtcNow.ToUnixTimeMilliseconds();

    /// <summary>The milliseconds of a time that a task waits. Throws INVALID_REQUEST, with this name.</summary>
    public static long CheckedMs(TimeSpan time, string name) =>
        time >= TimeSpan.Zero && time <= DurationMax
            ? Wire.Milliseconds(time)!.Value
            : throw Errors.InvalidRequest(
                $"{name} can last 0 to {DurationMax.Days} days; it is {time}"
            );

    public static Task SleepAsync(
        Run run,
        string name,
        TimeSpan duration,
        CancellationToken cancellation
    ) => SleepAsync(run, name, new RowTimes(DelayMs: CheckedMs(duration, "a sleep")), cancellation);

    public static Task SleepAsync(
        Run run,
        string name,
        DateTimeOffset end,
        CancellationToken cancellation
    )
    {
        CheckedMs(Clock.Max(TimeSpan.Zero, end - DateTimeOffset.UtcNow), "a sleep");
        return SleepAsync(
            run,
            name,
            new RowTimes(AtMs: Math.Max(1, end.ToUnixTimeMilliseconds())),
            cancellation
        );
    }

    private static async Task SleepAsync(
        Run run,
        string name,
        RowTimes times,
        CancellationToken cancellation
    )
    {
        CallNames.CheckName(name, "a sleep");
        run.BeginWait(nameof(RunningTask.SleepAsync));
        run.BecomeDurable();
        var call = run.Describe(Kind.Sleep, name);
        var time = CallInput.Of(Values.Default, times.DelayMs ?? times.AtMs);
        call.Captured = CallNames.Digest(run.Secret, time);
        call.Args = CallArguments.Of(run.Secret, times.AtMs is null ? "delay_ms" : "at_ms", time);
        await run.PerformAsync(
                call,
                opened => EndAsync(run, opened, name, times).WithoutResultAsync(),
                cancellation
            )
            .ConfigureAwait(false);
    }

    private static async Task EndAsync(Run run, OpenCall opened, string name, RowTimes times)
    {
        if (!opened.IsNew)
        {
            return;
        }
        if (opened.Rows is [])
        {
            await opened.BeginNewWorkAsync().ConfigureAwait(false);
            var value = run.Link.IsSealed
                ? new RowValue { EndMs = times.AtMs ?? NowMs + times.DelayMs!.Value }
                : null;
            await opened
                .NoteAsync(opened.Label.Row(Kind.Sleep, value), times)
                .ConfigureAwait(false);
        }
        var row = opened.Rows[0];
        if (run.IsCollecting && row.Order is [_, ..]) // the task has not seen its end. Format 1 does not say this
        {
            await opened.BeginNewWorkAsync().ConfigureAwait(false);
        }
        var dueMs = row.DueMs;
        if (run.Link.IsSealed) // the broker must not be able to shorten it
        {
            var remainingMs = (await run.ValueAsync(row).ConfigureAwait(false)).EndMs - NowMs;
            dueMs = Math.Max(dueMs, run.Store.NowMs + remainingMs - ClockErrorMs);
        }
        await opened.YieldToDeliveryPauseAsync(dueMs).ConfigureAwait(false);
        await opened.SleepUntilAsync(dueMs).ConfigureAwait(false);
        await opened.EndAtAsync(dueMs, run.IsCollecting ? null : Row.Calls()).ConfigureAwait(false);
        opened.TraceWait("sleep", name);
    }
}
