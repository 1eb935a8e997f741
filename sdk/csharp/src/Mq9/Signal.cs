using System.Diagnostics;

namespace Mq9;

/// <summary>Something that happens, and that others can wait for. It never runs their code on the thread that sets it.</summary>
internal sealed class Signal
{
    private volatile TaskCompletionSource _source = new(
        TaskCreationOptions.RunContinuationsAsynchronously
    );

    public bool IsSet => _source.Task.IsCompleted;

    public Task Task => _source.Task;

    public void Set() => _source.TrySetResult();

    public void Clear()
    {
        if (_source is { Task.IsCompleted: true } source)
        {
            Interlocked.CompareExchange(
                ref _source,
                new(TaskCreationOptions.RunContinuationsAsynchronously),
                source
            );
        }
    }

    public Task WaitAsync(CancellationToken cancellation) => Task.WaitAsync(cancellation);

    /// <summary>Whether the signal is set within this time.</summary>
    public Task<bool> WaitAsync(TimeSpan timeout) => Task.EndsWithinAsync(timeout);
}

/// <summary>Time that only advances, and waiting with a limit.</summary>
internal static class Clock
{
    private static readonly TimeSpan TimerMax = TimeSpan.FromDays(49); // a timer accepts no more
    private static readonly long Start = Stopwatch.GetTimestamp();

    public static TimeSpan Now => Stopwatch.GetElapsedTime(Start);

    public static TimeSpan Min(TimeSpan one, TimeSpan other) => one < other ? one : other;

    public static TimeSpan Max(TimeSpan one, TimeSpan other) => one > other ? one : other;

    /// <summary>When a timeout of the program ends. Without one, this is never.</summary>
    public static TimeSpan EndOf(TimeSpan? timeout) =>
        timeout is { } limit ? Now + Bounded(limit) : TimeSpan.MaxValue;

    /// <summary>The time until an end: at least zero, and at most what a timer accepts.</summary>
    public static TimeSpan Until(TimeSpan end) => Min(TimerMax, Max(TimeSpan.Zero, end - Now));

    /// <summary>A timeout of the program as a time that a timer accepts. The longest one stands for no limit.</summary>
    public static TimeSpan Bounded(TimeSpan timeout) =>
        timeout == Timeout.InfiniteTimeSpan ? TimerMax : Min(TimerMax, Max(TimeSpan.Zero, timeout));

    /// <summary>A task for code that expects a result.</summary>
    public static async Task<object?> WithoutResultAsync(this Task task)
    {
        await task.ConfigureAwait(false);
        return null;
    }

    /// <summary>Whether the task ends within this time, with or without an exception.</summary>
    public static async Task<bool> EndsWithinAsync(this Task task, TimeSpan timeout)
    {
        await task.WaitAsync(Bounded(timeout))
            .ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        return task.IsCompleted;
    }
}
