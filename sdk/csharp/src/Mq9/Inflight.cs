namespace Mq9;

/// <summary>A message that goes back to the group.</summary>
internal readonly record struct Returned(string Fence, long MsgId);

/// <summary>The messages that one consumer has fetched and not acknowledged yet: a state machine with explicit time.</summary>
/// <remarks>
/// <para>A message is <i>in flight</i> from the FETCH that delivered it until its acknowledgement is durable or the consumer
/// returned it to the group. It passes three states: buffered, in progress, handled. Without automatic acknowledgements, it is
/// <i>kept</i> instead of handled, until the program acknowledges it. A message of a <see cref="Mq9.Window"/> is <i>reported</i>
/// instead: its acknowledgement is sent, and has no reply.</para>
/// <para>The consumer holds only messages that its workers can start soon, because other members of the group could start them
/// now. The <i>window</i> is the number of messages that the workers handle in that time, calculated from the slowest of the
/// latest messages. So slow work is fetched one by one, and fast work in batches. From the first message with a time limit or a
/// rate limit on, the window is one message for each worker.</para>
/// <para>mq9/client/consumers/inflight.py explains all rules.</para>
/// </remarks>
/// <param name="limit">The largest window.</param>
/// <param name="workers">How many messages the program handles at the same time.</param>
internal sealed class InflightMessages(int limit, int workers)
{
    public static readonly TimeSpan Stalled = TimeSpan.FromSeconds(1);

    private const double SoonSeconds = 0.25; // a person does not notice this delay, and a fetch takes about 1 % of it
    private const double Decay = 0.8; // after a slow message, the window grows again by a quarter with each fast one
    private const int PendingAcksMax = 2000; // of messages, except those of the current window

    private readonly Dictionary<long, Lease> _leases = []; // of every message in flight
    private readonly Dictionary<long, string> _firstFences = []; // of the messages that continue under a new lease
    private readonly Dictionary<long, TimeSpan> _started = []; // the messages in progress
    private readonly Dictionary<long, Message> _handled = []; // not acknowledged yet
    private readonly Dictionary<long, Message> _reported = []; // acknowledged, but the broker has not confirmed it
    private readonly HashSet<long> _kept = []; // the program will acknowledge these messages itself
    private readonly Dictionary<long, DateTimeOffset> _finished = []; // the create times of messages; see OnAckRejected
    private readonly HashSet<long> _acknowledged = []; // since the last FETCH was sent, whose reply may still contain them
    private Queue<Message> _buffer = [];
    private double _slowestSeconds = SoonSeconds; // for one message; until the first one is handled, assume slow work
    private TimeSpan _waitingSince; // when the workers last kept up, or when the buffer was last empty

    /// <summary>One more for each run that waits for a subtask in the same mailbox.</summary>
    public int Workers { get; set; } = workers;

    /// <summary>How many messages may be buffered or in progress.</summary>
    public int Window =>
        IsUnbuffered
            ? Workers
            : Math.Max(Workers, (int)Math.Min(limit, Workers * SoonSeconds / _slowestSeconds));

    /// <summary>Whether a message has arrived that must not wait.</summary>
    public bool IsUnbuffered { get; private set; }

    public bool IsBuffering => _buffer.Count > 0;

    /// <summary>The messages in flight that the broker counts too.</summary>
    public int Count => _leases.Count - _reported.Count;

    public int ReportedCount => _reported.Count;

    public bool IsIdle => !IsBuffering && _started.Count == 0;

    public bool HasPendingAcks => _handled.Count > 0;

    /// <summary>The buffered messages and those in progress that have not arrived in this window.</summary>
    public int CountOutside(Window window) =>
        _buffer
            .Select(message => message.MsgId)
            .Concat(_started.Keys)
            .Count(msgId => LeaseOf(msgId) is { } lease && lease.Window != window);

    /// <summary>How many messages to fetch: if the consumer fetches ahead, none until half of the window is free.</summary>
    public int FetchSize()
    {
        var free = Window - _buffer.Count - _started.Count;
        return
            _handled.Count + _kept.Count < PendingAcksMax
            && free > 0
            && (Window == Workers || 2 * free >= Window)
            ? free
            : 0;
    }

    /// <summary>
    /// Returns the lease of a message, or null if the message is lost or acknowledged.
    /// </summary>
    public Lease? LeaseOf(long msgId) => _leases.GetValueOrDefault(msgId);

    /// <summary>Whether the lease of a message belongs to a later attempt, which the end of this one must not change.</summary>
    public bool IsReplaced(Message message) =>
        LeaseOf(message.MsgId) is { } lease
        && message.Fence.Length > 0
        && message.Fence != lease.Fence
        && message.Fence != _firstFences.GetValueOrDefault(message.MsgId);

    public bool IsInProgress(long msgId) => _started.ContainsKey(msgId);

    /// <summary>Whether a message has arrived again, while the program still has an attempt that the broker has ended.</summary>
    public bool IsNextAttempt(Message message, TimeSpan now) =>
        IsUnbuffered
        && IsInProgress(message.MsgId)
        && LeaseOf(message.MsgId) is { } lease
        && (
            !lease.Unfinished.Contains(message.MsgId)
            || now >= lease.Arrived + TimeLimits.Of(message) - TimeLimits.Earlier
        );

    /// <summary>The reply to this FETCH cannot contain messages that were acknowledged before.</summary>
    public void OnFetchSent() => _acknowledged.Clear();

    /// <summary>Buffers the new messages of a FETCH reply and returns them. The others continue under the new lease.</summary>
    public List<Message> Add(IEnumerable<Message> messages, Lease lease, TimeSpan now)
    {
        List<Message> added = [];
        foreach (var message in messages)
        {
            // A window gets a message again only if its acknowledgement was lost.
            if (lease.Outcome.Length == 0 && _acknowledged.Contains(message.MsgId))
            {
                continue;
            }
            Repeat(message.MsgId);
            IsUnbuffered |= TimeLimits.MustNotWait(message);
            var old = LeaseOf(message.MsgId);
            if (old is not null)
            {
                old.Unfinished.Remove(message.MsgId);
                _firstFences.TryAdd(message.MsgId, old.Fence);
            }
            if (_kept.Remove(message.MsgId) || old is null)
            {
                added.Add(message);
            }
            _leases[message.MsgId] = lease;
            if (!_handled.ContainsKey(message.MsgId))
            {
                lease.Unfinished.Add(message.MsgId);
            }
        }
        _waitingSince = IsBuffering ? _waitingSince : now;
        added.ForEach(_buffer.Enqueue);
        return added;
    }

    /// <summary>The next buffered message whose lease is valid. It is now in progress.</summary>
    public Message? Next(TimeSpan now)
    {
        while (_buffer.TryDequeue(out var message))
        {
            if (LeaseOf(message.MsgId)?.End > now)
            {
                _started[message.MsgId] = now;
                if (_buffer.Count < 2 * Window) // the workers keep up
                {
                    _waitingSince = now;
                }
                return message;
            }
            Remove(message.MsgId);
        }
        return null;
    }

    /// <summary>Whether buffered messages wait for workers that have not kept up for too long.</summary>
    public bool IsStalled(TimeSpan now) => IsBuffering && now - _waitingSince >= Stalled;

    /// <summary>Forgets the buffered messages if they are stalled.</summary>
    public List<Returned> StopWaiting(TimeSpan now)
    {
        if (!IsStalled(now))
        {
            return [];
        }
        _slowestSeconds = Math.Max(_slowestSeconds, (now - _waitingSince).TotalSeconds);
        return ClearBuffer();
    }

    /// <summary>The program has handled a message. Returns false if the message was lost meanwhile.</summary>
    public bool OnHandled(Message message, TimeSpan now)
    {
        if (IsReplaced(message))
        {
            return false;
        }
        Measure(message.MsgId, now);
        if (LeaseOf(message.MsgId) is not { } lease)
        {
            return false;
        }
        lease.Unfinished.Remove(message.MsgId);
        _kept.Remove(message.MsgId);
        if (!_reported.ContainsKey(message.MsgId))
        {
            _handled[message.MsgId] = message;
        }
        return true;
    }

    /// <summary>
    /// Like <see cref="OnHandled"/> for a message that can be acknowledged without a reply: it is in progress, and has arrived in
    /// a window of this connection. Returns the subject for this. For other messages, changes nothing and returns null.
    /// </summary>
    public string? Report(Message message, int generation, TimeSpan now)
    {
        if (
            !IsInProgress(message.MsgId)
            || LeaseOf(message.MsgId) is not { Outcome.Length: > 0 } lease
            || lease.Generation != generation
            || _reported.Count >= PendingAcksMax
            || IsReplaced(message)
        )
        {
            return null;
        }
        _reported[message.MsgId] = message;
        OnHandled(message, now);
        return lease.Outcome;
    }

    /// <summary>The reported messages with their leases.</summary>
    public (Message Message, Lease Lease)[] Confirmable() =>
        [.. _reported.Values.Select(each => (each, _leases[each.MsgId]))];

    /// <summary>Lets a message that is already reported get an ordinary acknowledgement.</summary>
    public void Repeat(long msgId)
    {
        if (_reported.Remove(msgId, out var message))
        {
            _handled[msgId] = message;
        }
    }

    /// <summary>The program has finished with a message, and will acknowledge it itself.</summary>
    public void OnKept(long msgId, TimeSpan now)
    {
        Measure(msgId, now);
        if (_leases.ContainsKey(msgId) && !_handled.ContainsKey(msgId))
        {
            _kept.Add(msgId);
        }
    }

    /// <summary>The message goes back to the group. Returns its lease, or null if it was lost or acknowledged before.</summary>
    public Lease? OnReturned(long msgId, TimeSpan now)
    {
        Measure(msgId, now);
        return _reported.ContainsKey(msgId) ? null : Remove(msgId);
    }

    /// <summary>The messages that are handled and not acknowledged, by their leases.</summary>
    public ILookup<Lease, Message> PendingAcks() =>
        _handled.Values.ToLookup(message => _leases[message.MsgId]);

    /// <summary>The acknowledgement is durable, or the broker has finally rejected it.</summary>
    public void OnAcknowledged(long msgId)
    {
        Remove(msgId);
        _acknowledged.Add(msgId);
    }

    /// <summary>
    /// The lease had ended. If the broker delivers the message again, a worker must get it, unless it is finished.
    /// </summary>
    public void OnAckRejected(Message message, bool isFinished)
    {
        Remove(message.MsgId);
        if (_finished.Count >= PendingAcksMax)
        {
            _finished.Clear();
        }
        if (isFinished)
        {
            _finished[message.MsgId] = message.CreateTime;
        }
    }

    /// <summary>Whether this consumer has handled the message before, and needs only to acknowledge it again.</summary>
    public bool TakeFinished(Message message) =>
        _finished.Remove(message.MsgId, out var created) && created == message.CreateTime;

    /// <summary>Another worker has the message, or will get it. Returns whether it is in progress here.</summary>
    public bool OnLost(long msgId)
    {
        var isInProgress = IsInProgress(msgId);
        _buffer = new(_buffer.Where(message => message.MsgId != msgId));
        Remove(msgId);
        return isInProgress;
    }

    public List<Returned> ClearBuffer()
    {
        var returned = Forget([.. _buffer.Select(message => message.MsgId)]);
        _buffer.Clear();
        return returned;
    }

    /// <summary>Forgets the buffered messages for which no worker is free, if messages must not wait.</summary>
    public List<Returned> ClearSurplus()
    {
        var free = Math.Max(0, Workers - _started.Count);
        if (!IsUnbuffered || _buffer.Count <= free)
        {
            return [];
        }
        var returned = Forget([.. _buffer.Skip(free).Select(message => message.MsgId)]);
        _buffer = new(_buffer.Take(free));
        return returned;
    }

    /// <summary>Forgets the messages that were handed out, and are neither handled nor returned.</summary>
    public List<Returned> ClearUnfinished() => Forget([.. _started.Keys, .. _kept]);

    /// <summary>A worker is free again.</summary>
    private void Measure(long msgId, TimeSpan now)
    {
        if (_started.Remove(msgId, out var started))
        {
            _slowestSeconds = Math.Max((now - started).TotalSeconds, _slowestSeconds * Decay);
        }
    }

    private Lease? Remove(long msgId)
    {
        _leases.Remove(msgId, out var lease);
        lease?.Unfinished.Remove(msgId);
        _firstFences.Remove(msgId);
        _started.Remove(msgId);
        _handled.Remove(msgId);
        _reported.Remove(msgId);
        _kept.Remove(msgId);
        return lease;
    }

    private List<Returned> Forget(long[] msgIds)
    {
        List<Returned> returned = [];
        foreach (var msgId in msgIds)
        {
            // A message without a lease was delivered again after a failure of the broker, and acknowledged meanwhile.
            if (Remove(msgId) is { } lease)
            {
                returned.Add(new(lease.Fence, msgId));
            }
        }
        return returned;
    }
}
