using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Runs;

namespace Mq9;

/// <summary>What an item of the live output of a task is.</summary>
public enum PartKind
{
    /// <summary>A kind of a newer broker.</summary>
    Unknown,

    /// <summary>One value that the function has emitted.</summary>
    Part,

    /// <summary>The joined text of older parts.</summary>
    Summary,

    /// <summary>The earlier parts are void, for example after a failed attempt.</summary>
    Restart,

    /// <summary>The result of the task. This is the last item.</summary>
    Result,

    /// <summary>An open question of the task or a subtask: <see cref="TaskPart.Question"/>.</summary>
    Question,
}

/// <summary>One item of <see cref="Mq9Task.StreamAsync(CancellationToken)"/>.</summary>
/// <param name="Kind">What it is.</param>
/// <param name="Value">As in <see cref="Message.Value"/>; null for a restart.</param>
/// <param name="Omitted">Of a summary: the number of parts that are not in its text.</param>
public sealed record TaskPart(PartKind Kind, object? Value, long Omitted)
{
    /// <summary>The text that this item adds to the output; empty for other values, a restart and the result.</summary>
    public string Text =>
        Kind is PartKind.Part or PartKind.Summary && Value is string text ? text : "";

    /// <summary>The position behind this item, from which a stream can continue.</summary>
    public string Cursor { get; init; } = "";

    /// <summary>The value of a question; null for other items.</summary>
    public TaskQuestion? Question => Value as TaskQuestion;

    internal Values Values { get; init; } = Values.Default;

    /// <summary>The value in a type of the program.</summary>
    /// <exception cref="JsonException">The value does not have this type.</exception>
    public T As<T>() => Values.Convert<T>(Value);

    /// <summary>Compares the content, and not the cursor.</summary>
    public bool Equals(TaskPart? other) =>
        other is not null
        && (Kind, Value, Omitted).Equals((other.Kind, other.Value, other.Omitted));

    /// <inheritdoc/>
    public override int GetHashCode() => HashCode.Combine(Kind, Value, Omitted);
}

internal sealed record WirePart(string? Kind, JsonElement? Value, long? Omitted, string? Cursor);

internal sealed record PartsReply(WirePart[]? Parts, string? Next, bool Ended, string? MovedTo)
    : Reply;

/// <summary>Sends the parts of one attempt in their order. docs/build/web.md has the rules.</summary>
/// <remarks>
/// The function never waits for its parts. A request costs the broker far more than a part in it,
/// so the first part leaves at once, and those of the next <see cref="BatchTime"/> share a request.
/// The wait ends early for a full request, a restart, a subtask and a flush.
/// Only one request is in flight.
/// Parts are a preview of the result, and must not cost the work. So if the broker rejects parts, or is not available at the end
/// of the attempt, the client drops them and logs a warning.
/// </remarks>
internal sealed class PartSender(TaskLink link)
{
    private const int PartBytesMax = 64 * 1024; // as JSON; the limit of the broker
    private const int RequestPartsMax = 1000; // the limit of the broker
    private const int RequestBytesMax = 128 * 1024; // of the parts of one request; well below the maximum payload
    public const int UnsentBytesMax = 1024 * 1024; // with more, the client drops the oldest parts

    // No part may wait for 100 ms, and timers are a little late.
    private static readonly TimeSpan BatchTime = TimeSpan.FromMilliseconds(90);

    private readonly Signal _batchEnded = new();
    private readonly Queue<(JsonNode Json, int Bytes)> _unsent = []; // its lock also protects the next six fields
    private int _unsentBytes;
    private long _number = 1; // of the first unsent part
    private long _first; // the parts before this number are void
    private TimeSpan _batchEnd; // until then, parts wait for others
    private bool _isRestartUnsent;
    private Task? _sending; // null if no request is in flight, and no part is unsent
    private volatile bool _isFlushing;
    private volatile bool _isClosed;
    private bool _hasWarned;

    /// <summary>Sends a part. Any thread can call this.</summary>
    public void Add(JsonNode part)
    {
        var bytes = Wire.Json(part).Length;
        if (bytes > PartBytesMax)
        {
            throw Errors.Create(
                "PAYLOAD_TOO_LARGE",
                $"the part has {bytes} bytes as JSON; the limit is {PartBytesMax}"
            );
        }
        var hasDropped = false;
        lock (_unsent)
        {
            _unsent.Enqueue((part, bytes));
            for (_unsentBytes += bytes; _unsentBytes > UnsentBytesMax; hasDropped = true)
            {
                TakeOldest();
            }
            BeginSending();
        }
        if (hasDropped)
        {
            Warn("the function emits them faster than the broker takes them");
        }
    }

    /// <summary>Makes all earlier parts void. Any thread can call this.</summary>
    public void Restart()
    {
        lock (_unsent)
        {
            while (_unsent.Count > 0)
            {
                TakeOldest();
            }
            (_first, _isRestartUnsent) = (_number, true);
            BeginSending();
        }
    }

    /// <summary>
    /// A subtask's question goes straight to the readers, and would overtake waiting parts.
    /// </summary>
    public void SendNow()
    {
        lock (_unsent)
        {
            if (_unsent.Count > 0)
            {
                _batchEnd = TimeSpan.Zero;
                _batchEnded.Set();
            }
        }
    }

    /// <summary>Waits until the broker has all parts, or has not answered within the deadline of a call.</summary>
    /// <remarks>With a time limit, half of the remaining time is reserved for the result.</remarks>
    public async Task FlushAsync(CancellationToken cancellation)
    {
        Task sending;
        lock (_unsent)
        {
            sending = _sending ?? Task.CompletedTask;
            _isFlushing = true;
            _batchEnded.Set();
        }
        var time = link.LimitEnd is { } end
            ? Clock.Bounded(Clock.Max(TimeSpan.Zero, end - Clock.Now) / 2)
            : Timeout.InfiniteTimeSpan;
        await sending
            .WaitAsync(time, cancellation)
            .ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        _isFlushing = false;
        if (!sending.IsCompleted && !cancellation.IsCancellationRequested)
        {
            Warn("the attempt is near its time limit");
        }
    }

    /// <summary>The attempt has ended: drops all parts.</summary>
    public void Close() => _isClosed = true;

    /// <summary>The caller holds the lock.</summary>
    private void BeginSending()
    {
        if (!MayWait())
        {
            _batchEnded.Set();
        }
        _sending ??= Task.Run(SendAllAsync);
    }

    /// <summary>Whether the unsent parts may wait for others. The caller holds the lock.</summary>
    private bool MayWait()
    {
        var hasFullRequest = _unsent.Count >= RequestPartsMax || _unsentBytes >= RequestBytesMax;
        var isUrgent = _isFlushing || _isRestartUnsent || hasFullRequest;
        return link.Place.BatchesOutput && !isUrgent && _unsent.Count > 0;
    }

    private Task WaitForMorePartsAsync()
    {
        lock (_unsent)
        {
            _batchEnded.Clear();
            var timeLeft = MayWait() ? _batchEnd - Clock.Now : TimeSpan.Zero;
            return timeLeft > TimeSpan.Zero ? _batchEnded.WaitAsync(timeLeft) : Task.CompletedTask;
        }
    }

    private async Task SendAllAsync()
    {
        while (!BecomeIdle())
        {
            await WaitForMorePartsAsync().ConfigureAwait(false);
            await SendAsync(NextRequest()).ConfigureAwait(false);
        }
    }

    /// <summary>Becomes idle if nothing is unsent, and returns whether that is so.</summary>
    private bool BecomeIdle()
    {
        lock (_unsent)
        {
            if (_unsent.Count > 0 || _isRestartUnsent)
            {
                return false;
            }
            _sending = null;
            return true;
        }
    }

    private JsonObject NextRequest()
    {
        lock (_unsent)
        {
            var (number, before, parts) = (_number, _unsentBytes, new List<JsonNode?>());
            while (
                parts.Count < RequestPartsMax
                && _unsent.TryPeek(out var next)
                && before - _unsentBytes + next.Bytes <= RequestBytesMax
            )
            {
                parts.Add(TakeOldest());
            }
            _isRestartUnsent = false;

            // Parts that did not fit have waited already. The part after a restart is a first one.
            var beginsBatch = parts.Count > 0 && _unsent.Count == 0;
            _batchEnd = beginsBatch ? Clock.Now + BatchTime : TimeSpan.Zero;
            return new()
            {
                ["number"] = number,
                ["first"] = Wire.Optional(_first),
                ["parts"] = Wire.List(parts) ?? [],
            };
        }
    }

    private JsonNode TakeOldest()
    {
        var (json, bytes) = _unsent.Dequeue();
        _unsentBytes -= bytes;
        _number++;
        return json;
    }

    /// <summary>Repeats the request while the function runs and no broker is available. Known numbers are ignored.</summary>
    private async Task SendAsync(JsonObject body)
    {
        while (!_isClosed && link.Place.LeaseOf(link.Current) is { } lease)
        {
            body["fence"] = lease.Fence;
            try
            {
                await link
                    .Client.CallAsync(
                        new("TASK.EMIT", body, lease.MailAddress, link.Name),
                        link.Stopping
                    )
                    .ConfigureAwait(false);
                return;
            }
            catch (Exception failure)
                when (failure
                        is DeliveryLostException
                            or TaskEndedException
                            or OperationCanceledException
                )
            {
                Close();
            }
            catch (UnavailableException failure) when (_isFlushing || !failure.Retryable)
            {
                Warn(failure.Message);
                Close();
            }
            catch (UnavailableException failure)
            {
                link.Client.Log.Verbose(
                    $"cannot send live output to {lease.MailAddress}; retrying: {failure.Message}"
                );
            }
            catch (Mq9Exception failure) // the next parts may be accepted
            {
                Warn(failure.Message);
                return;
            }
        }
    }

    private void Warn(string reason)
    {
        if (!Interlocked.Exchange(ref _hasWarned, true))
        {
            link.Client.Log.Warning($"parts of the live output of a task are dropped: {reason}");
        }
    }
}
