namespace Mq9;

/// <summary>The messages of one FETCH: they share a fencing token and an end. The lock of the keeper protects it.</summary>
/// <param name="mailAddress">Their mailbox.</param>
/// <param name="groupName">Their group.</param>
/// <param name="fence">Their fencing token.</param>
/// <param name="length">How long the broker waits for a renewal.</param>
/// <param name="onLost">Gets each message that the program must not process any more, with the reason.</param>
internal sealed class Lease(
    string mailAddress,
    string groupName,
    string fence,
    TimeSpan length,
    Action<long, Mq9Exception> onLost
)
{
    public static readonly TimeSpan DefaultLength = TimeSpan.FromSeconds(30); // that of the broker

    public string MailAddress => mailAddress;

    public string GroupName => groupName;

    public string Fence => fence;

    public TimeSpan Length => length;

    /// <summary>The window in which the messages have arrived.</summary>
    public Window? Window { get; init; }

    /// <summary>The subject that acknowledges the only message, if it has arrived in a window.</summary>
    public string Outcome { get; init; } = "";

    /// <summary>When the client has got the messages.</summary>
    public TimeSpan Arrived { get; private set; }

    public TimeSpan End { get; private set; }

    /// <summary>The connection that holds the lease.</summary>
    public int Generation { get; private set; }

    /// <summary>The ids of the messages that the program still works on.</summary>
    public HashSet<long> Unfinished { get; } = [];

    public void Begin(TimeSpan now, int generation) =>
        (Arrived, End, Generation) = (now, now + Length, generation);

    public void OnRenewed(TimeSpan start, int generation) =>
        (End, Generation) = (start + Length, generation);

    public void OnLost(long msgId, Mq9Exception reason) => onLost(msgId, reason);
}

/// <summary>Renews the leases of one client while there are any.</summary>
/// <remarks>
/// It renews a lease after each third of its time, and at once after a reconnect, because the broker waits only a few seconds for
/// a worker without a connection. If the broker has given a message to another worker meanwhile, it reports the message as lost.
/// </remarks>
internal sealed class LeaseKeeper(Mq9Client client)
{
    private static readonly TimeSpan Tick = TimeSpan.FromMilliseconds(500); // between two checks, or less for short leases
    private static readonly TimeSpan RenewalTimeout = TimeSpan.FromSeconds(3); // the next check repeats a slower renewal

    private readonly HashSet<Lease> _leases = [];
    private readonly Signal _hasShorterLease = new();
    private TimeSpan _pause;
    private bool _isRunning;

    /// <summary>
    /// The lock for the leases. It also protects the messages in flight of all consumers, because
    /// they change together with the leases.
    /// </summary>
    public Lock Gate { get; } = new();

    /// <summary>Renews the lease until none of its messages is unfinished. The caller holds the lock.</summary>
    public void Keep(Lease lease)
    {
        _leases.Add(lease);
        if (!_isRunning)
        {
            _isRunning = true;
            _ = Task.Run(RunAsync);
        }
        else if (lease.Length / 6 < _pause)
        {
            _hasShorterLease.Set();
        }
    }

    private async Task RunAsync()
    {
        while (true)
        {
            lock (Gate)
            {
                _leases.RemoveWhere(lease => lease.Unfinished.Count == 0);
                _isRunning = _leases.Count > 0 && !client.Connection.IsClosed;
                if (!_isRunning)
                {
                    return;
                }
                _pause = Clock.Max(
                    TimeSpan.FromMilliseconds(1),
                    Clock.Min(Tick, _leases.Min(lease => lease.Length) / 6)
                );
                _hasShorterLease.Clear();
            }
            await _hasShorterLease.WaitAsync(_pause).ConfigureAwait(false);
            await Task.WhenAll(Due().Select(RenewAsync)).ConfigureAwait(false);
        }
    }

    private Lease[] Due()
    {
        var (now, generation) = (Clock.Now, client.Connection.Generation);
        lock (Gate)
        {
            return
            [
                .. _leases.Where(lease =>
                    lease.Unfinished.Count > 0
                    && (lease.Generation != generation || lease.End - now < lease.Length * 2 / 3)
                ),
            ];
        }
    }

    /// <summary>Renews a lease for one unfinished message, and reports each message that it does not hold any more.</summary>
    private async Task RenewAsync(Lease lease)
    {
        var options = new AckOptions
        {
            Outcome = Outcome.Working,
            Fence = lease.Fence,
            AckWait = lease.Length,
        };
        while (OneUnfinished(lease) is { } msgId)
        {
            var (start, generation) = (Clock.Now, client.Connection.Generation);
            try
            {
                await client
                    .WithTimeout(RenewalTimeout)
                    .SettleAsync(lease.MailAddress, lease.GroupName, [msgId], options)
                    .ConfigureAwait(false);
                lock (Gate)
                {
                    lease.OnRenewed(start, generation);
                }
                return;
            }
            catch (Mq9Exception failure)
                when (failure is DeliveryLostException or NotFoundException or TaskEndedException)
            {
                if (Forget(lease, msgId))
                {
                    lease.OnLost(msgId, failure);
                }
            }
            catch (Mq9Exception)
            {
                return; // the next check repeats the renewal
            }
        }
    }

    private long? OneUnfinished(Lease lease)
    {
        lock (Gate)
        {
            return lease.Unfinished.Count > 0 ? lease.Unfinished.First() : null;
        }
    }

    /// <summary>Stops renewing the lease for this message. Returns whether it was unfinished.</summary>
    public bool Forget(Lease lease, long msgId)
    {
        lock (Gate)
        {
            return lease.Unfinished.Remove(msgId);
        }
    }
}
