using System.Security.Cryptography;
using Mq9.Nats;
using Mq9.Runs;

namespace Mq9;

/// <summary>The pauses between attempts: random, between a tenth of a step and the whole step. The steps double.</summary>
internal sealed class Backoff(Func<double>? random = null)
{
    public static readonly TimeSpan First = TimeSpan.FromMilliseconds(50);
    public static readonly TimeSpan Longest = TimeSpan.FromSeconds(2);

    private TimeSpan _step = First;

    public TimeSpan Next()
    {
        var pause = _step * (0.1 + (0.9 * (random?.Invoke() ?? Random.Shared.NextDouble())));
        _step = Clock.Min(_step * 2, Longest);
        return pause;
    }

    public void Reset() => _step = First;

    /// <summary>Repeats a call while no broker is available, for example because it restarts.</summary>
    public static Task<T> OutlastAsync<T>(
        Func<Task<T>> call,
        Log log,
        string action,
        CancellationToken cancellation
    ) => OutlastAsync(call, log, action, TimeSpan.MaxValue, cancellation);

    /// <summary>Repeats a call during an outage, until this time of the clock.</summary>
    public static async Task<T> OutlastAsync<T>(
        Func<Task<T>> call,
        Log log,
        string action,
        TimeSpan end,
        CancellationToken cancellation
    )
    {
        var pauses = new Backoff();
        while (true)
        {
            try
            {
                return await call().ConfigureAwait(false);
            }
            catch (UnavailableException failure) when (failure.Retryable && Clock.Now < end)
            {
                log.Warning($"cannot {action}; retrying: {failure.Message}");
                await Task.Delay(Clock.Min(pauses.Next(), Clock.Until(end)), cancellation)
                    .ConfigureAwait(false);
            }
        }
    }
}

/// <summary>Creates the ends of reply subjects: 128 random bits as hexadecimal digits.</summary>
/// <remarks>Each call of the secure generator has a high fixed cost, so a thread gets the bytes of many tokens at once.</remarks>
internal static class ReplyTokens
{
    private const int TokenBytes = 16;
    private const int BlockBytes = 64 * TokenBytes;

    [ThreadStatic]
    private static ReadOnlyMemory<byte> _unused;

    public static string Next()
    {
        var bytes = _unused.IsEmpty ? RandomNumberGenerator.GetBytes(BlockBytes) : _unused;
        _unused = bytes[TokenBytes..];
        return Convert.ToHexStringLower(bytes.Span[..TokenBytes]);
    }
}

/// <summary>The attempts of one call.</summary>
/// <remarks>
/// A call has one deadline. Until then, the client retries an attempt that fails because the broker cannot answer at the moment.
/// Retries are safe: SEND has an mq9-msg-id, and repeating another command changes nothing.
/// For a request of a run, the deadline begins again as long as the run lasts.
/// </remarks>
internal sealed class Attempts(TimeSpan timeout, Congestion congestion, CancellationToken caller)
{
    private static readonly TimeSpan ReplyTimeMax = TimeSpan.FromSeconds(1);

    /// <summary>Canceled by the caller, or at the deadline.</summary>
    public CancellationToken Cancellation { get; private set; }

    /// <summary>
    /// The end of the reply subject. All attempts have the same one, so the broker recognizes a repeated FETCH.
    /// </summary>
    public string Token { get; init; } = ReplyTokens.Next();

    /// <summary>Why the last attempt was not sent before the deadline.</summary>
    public string? BlockedBy { get; set; }

    /// <summary>Whether an attempt was sent and got no response: the caller cannot know its effect.</summary>
    public bool HasLostResponse { get; private set; }

    /// <summary>Whether the latest attempt may have ended the connection.</summary>
    public bool IsSuspect { get; private set; }

    /// <summary>
    /// Whether to retry. False if the same request would fail again after UNAVAILABLE.
    /// </summary>
    public bool Retries { get; init; } = true;

    /// <summary>The run whose request this is.</summary>
    public TaskLink? Owner { get; init; }

    /// <summary>The decoded reply of the first successful attempt. Throws the first error that a retry cannot fix.</summary>
    /// <remarks>At the deadline, the error is TIMEOUT if the client waited for a response, otherwise what prevented it.</remarks>
    public async Task<T> RunAsync<T>(
        Func<Task<ReadOnlyMemory<byte>>> attempt,
        Func<ReadOnlyMemory<byte>, T> decode
    )
    {
        while (true)
        {
            try
            {
                return await RunUntilDeadlineAsync(attempt, decode).ConfigureAwait(false);
            }
            catch (UnavailableException outage) when (Owner is { HasEnded: false } && Retries)
            {
                Owner.OnOutage(outage);
                HasLostResponse |= outage is RequestTimeoutException;
                BlockedBy = null;
            }
        }
    }

    private async Task<T> RunUntilDeadlineAsync<T>(
        Func<Task<ReadOnlyMemory<byte>>> attempt,
        Func<ReadOnlyMemory<byte>, T> decode
    )
    {
        var limit = Clock.Bounded(timeout);
        using var deadline = new Deadline(limit, congestion, caller);
        Cancellation = deadline.Token;
        UnavailableException? last = null;
        try
        {
            for (
                var pauses = new Backoff();
                ;
                await Task.Delay(pauses.Next(), Cancellation).ConfigureAwait(false)
            )
            {
                caller.ThrowIfCancellationRequested();
                if (last is not null && deadline.Remaining < Clock.Min(limit / 10, ReplyTimeMax))
                {
                    // The reply would be late, and TIMEOUT would hide why the attempts have failed.
                    await Task.Delay(Timeout.InfiniteTimeSpan, Cancellation).ConfigureAwait(false);
                }
                try
                {
                    last = null;
                    return decode(await attempt().ConfigureAwait(false));
                }
                catch (UnavailableException failure) when (failure.Retryable && Retries)
                {
                    IsSuspect = failure.Outage == Outage.LinkRejected;
                    var isLostByBroker = failure.Text.Contains(
                        "it is not known whether",
                        StringComparison.Ordinal
                    );
                    HasLostResponse |= failure.Outage != Outage.Other || isLostByBroker;
                    last = failure.Outage == Outage.Other ? failure : null;
                }
            }
        }
        catch (OperationCanceledException) when (Cancellation.IsCancellationRequested)
        {
            caller.ThrowIfCancellationRequested();
            throw BlockedBy is null
                ? last ?? Errors.Timeout("no reply", timeout)
                : Errors.Unavailable(BlockedBy);
        }
    }
}
