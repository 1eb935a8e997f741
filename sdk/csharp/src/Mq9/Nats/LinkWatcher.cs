namespace Mq9.Nats;

/// <summary>How long the links of a connection have been congested, in total.</summary>
/// <remarks>The deadline of a request moves by the growth of this time since it began.</remarks>
internal sealed class Congestion
{
    /// <summary>
    /// A link that takes longer to answer a PING, and is not silent, is congested.
    /// </summary>
    public static readonly TimeSpan Tick = TimeSpan.FromMilliseconds(500);

    private long _ticks;

    public TimeSpan Time => new(Volatile.Read(ref _ticks));

    public void Add(TimeSpan time) => Interlocked.Add(ref _ticks, time.Ticks);
}

/// <summary>Tells a slow link from a dead one, which TCP reports only after minutes.</summary>
/// <remarks>
/// <para>While requests wait, the watcher checks the link after each tick. If a request has waited
/// for a whole tick, it sends a PING, which queues behind all data in both directions. So a late
/// PONG means that the link is either slow or dead, and arriving bytes show which:</para>
/// <para>If bytes arrive, the link is <i>congested</i>, and the clocks of its requests stop.</para>
/// <para>If none arrives for the silence time, the link is <i>silent</i>, and the clocks run. After
/// twice this time, the watcher aborts the link, so that the client dials again.</para>
/// <para>A long poll is no reason for further PINGs: after a quick PONG, the next PING follows only
/// when something is written or read, or the link is silent. Open windows have no deadline, so for
/// them the watcher wakes only once per silence time.</para>
/// </remarks>
internal sealed class LinkWatcher(
    Link link,
    Exchange exchange,
    Congestion congestion,
    TimeSpan silence
)
{
    private readonly TimeSpan _tick = Clock.Min(Congestion.Tick, silence);
    private long _reads = link.Reads; // at the previous check
    private bool _wasWaiting; // for a request or a window, at the previous check
    private TimeSpan _quiet; // how long the client has waited without an arriving byte
    private Probe? _probe;
    private (long Reads, long Writes)? _lastQuickPong; // the traffic of the link at that time

    /// <summary>Waits for the end of the link. Returns whether its silence has ended it.</summary>
    public async Task<bool> RunAsync()
    {
        _ = link.Lost.ContinueWith(_ => exchange.RequestSent.Set(), TaskScheduler.Default);
        while (!link.Lost.IsCompleted)
        {
            exchange.RequestSent.Clear();
            var needsTick = exchange.HasRequests || link.Lost.IsCompleted;
            if (!needsTick)
            {
                needsTick = await IdleAsync().ConfigureAwait(false);
            }
            if (needsTick)
            {
                await TickAsync().ConfigureAwait(false);
            }
            if (IsDead)
            {
                link.Abort("the server does not respond");
                await link.Lost.ConfigureAwait(false);
                return true;
            }
        }
        return false;
    }

    private bool IsDead =>
        _probe is { IsAnswered: false } probe && probe.Age >= silence && _quiet >= 2 * silence;

    /// <summary>Returns whether a request has ended the pause early.</summary>
    private async Task<bool> IdleAsync()
    {
        _wasWaiting = exchange.HasListeners;
        var start = Clock.Now;
        var hasRequest = await exchange.RequestSent.WaitAsync(silence).ConfigureAwait(false);
        CountTime(hasRequest ? Clock.Min(Clock.Now - start, silence) : silence);
        PingIfDue();
        return hasRequest;
    }

    private async Task TickAsync()
    {
        _wasWaiting = true;
        var start = Clock.Now;
        await link.Lost.EndsWithinAsync(_tick).ConfigureAwait(false);

        // A pause of this process is no silence of the server, so only the planned time counts.
        CountTime(_tick);
        if (_probe is { IsLate: true } probe && link.Reads != probe.Reads && _quiet < silence)
        {
            congestion.Add(Clock.Now - start);
        }
        PingIfDue();
    }

    private void CountTime(TimeSpan elapsed)
    {
        var reads = link.Reads;
        _quiet = reads == _reads && _wasWaiting ? _quiet + elapsed : TimeSpan.Zero;
        _reads = reads;
        if (_probe is { IsAnswered: false })
        {
            _probe.Age += elapsed;
        }
    }

    private void PingIfDue()
    {
        var hasOldRequest = exchange.MarkRequests();
        if (_probe is { IsAnswered: false })
        {
            return;
        }
        if (_probe is { } answered)
        {
            _lastQuickPong = answered.IsLate ? null : (link.Reads, answered.Writes);
        }
        var mayBeSlow = hasOldRequest && _lastQuickPong != (link.Reads, link.Outbox.AddedCount);
        var mayBeDead = _quiet >= silence && (hasOldRequest || exchange.HasListeners);
        var writes = link.Outbox.AddedCount + 1; // with the PING itself
        _probe = mayBeSlow || mayBeDead ? new(link.Reads, writes, link.PingAsync()) : null;
    }

    /// <summary>One PING of the watcher, with the traffic of the link when it was sent.</summary>
    private sealed record Probe(long Reads, long Writes, Task Pong)
    {
        /// <summary>How long it had been outstanding at the last check that found it so.</summary>
        public TimeSpan Age { get; set; }

        public bool IsAnswered => Pong.IsCompleted;

        /// <summary>
        /// Whether the PING is late, also in the tick of its PONG. Otherwise each PING of a long
        /// transfer would cost a tick.
        /// </summary>
        public bool IsLate => Age > TimeSpan.Zero;
    }
}
