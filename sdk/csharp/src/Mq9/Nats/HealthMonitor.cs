namespace Mq9.Nats;

/// <summary>Keeps the health of one connection, and reports its changes.</summary>
/// <remarks>
/// The end of a link is no warning, because a broker also ends a link whose token has expired, and
/// the next dial then succeeds at once. Only a failed dial shows that something is wrong.
/// </remarks>
/// <param name="names">The configured servers, for messages.</param>
/// <param name="onChange">The function of the program.</param>
/// <param name="log">Gets each new cause once, and the recovery.</param>
internal sealed class HealthMonitor(string names, Action<Mq9Health>? onChange, Log log)
{
    private readonly Lock _gate = new(); // protects the next fields
    private readonly Dictionary<Server, string> _causes = []; // of the present outage
    private bool _wasConnected;
    private Task _delivery = Task.CompletedTask;
    private volatile Mq9Health _health = new(
        Mq9ConnectionState.Closed,
        Server: null,
        DateTimeOffset.UtcNow,
        LastError: null,
        Reconnects: 0
    );

    public Mq9Health Health => _health;

    /// <summary>Ends when the function of the program has got all changes so far.</summary>
    public Task Delivery => _delivery;

    /// <summary>The program runs while the client dials for the first time.</summary>
    public void OnFirstDial()
    {
        lock (_gate)
        {
            _health = Entering(Mq9ConnectionState.Reconnecting);
        }
    }

    public void OnConnected(Server server)
    {
        bool isReconnect;
        bool hasWarned;
        lock (_gate)
        {
            isReconnect = _wasConnected;
            _wasConnected = true;
            hasWarned = _causes.Count > 0;
            _causes.Clear();
            var reconnects = _health.Reconnects + (isReconnect ? 1 : 0);
            Report(Entering(Mq9ConnectionState.Connected, server) with { Reconnects = reconnects });
        }
        if (hasWarned) // who has seen the warning must also see the recovery
        {
            log.Warning($"reconnected to {server}");
        }
        else if (isReconnect)
        {
            log.Info($"reconnected to {server}");
        }
    }

    /// <summary>The client has followed the suggestion of a broker, without a disconnect.</summary>
    public void OnMoved(Server server)
    {
        lock (_gate)
        {
            _health = _health with { Server = $"{server}" };
        }
    }

    public void OnLost(string cause)
    {
        lock (_gate)
        {
            Report(Entering(Mq9ConnectionState.Reconnecting) with { LastError = cause });
        }
        log.Info($"the connection to {names} has ended: {cause}; reconnecting");
    }

    public void OnDialFailed(Server server, string cause)
    {
        string causes;
        lock (_gate)
        {
            if (_causes.GetValueOrDefault(server) == cause)
            {
                return;
            }
            _causes[server] = cause;
            causes = DescribeCauses();
            if (causes != _health.LastError)
            {
                Report(_health with { LastError = causes });
            }
        }
        log.Warning($"not connected to {names}: {causes}; retrying");
    }

    public void OnClosed()
    {
        lock (_gate)
        {
            Report(Entering(Mq9ConnectionState.Closed));
        }
    }

    private Mq9Health Entering(Mq9ConnectionState state, Server? server = null) =>
        _health with
        {
            State = state,
            Server = server?.ToString(),
            Since = DateTimeOffset.UtcNow,
        };

    /// <summary>The latest cause of each address, those of configured addresses first.</summary>
    private string DescribeCauses()
    {
        if (_causes.Count == 1 && $"{_causes.Keys.Single()}" == names)
        {
            return _causes.Values.Single();
        }
        var causes = _causes
            .OrderBy(each => each.Key.Origin is not null)
            .ThenBy(each => each.Key.Address, StringComparer.Ordinal)
            .Select(each => $"{each.Key}: {each.Value}");
        return string.Join("; ", causes);
    }

    /// <summary>The function of the program gets the changes in order, on another thread.</summary>
    private void Report(Mq9Health health)
    {
        _health = health;
        if (onChange is not null)
        {
            _delivery = _delivery.ContinueWith(_ => Deliver(health), TaskScheduler.Default);
        }
    }

    private void Deliver(Mq9Health health)
    {
        try
        {
            onChange!(health);
        }
        catch (Exception failure) // the function belongs to the program, and gets later changes too
        {
            log.Error($"{nameof(ConnectOptions.OnConnection)} has failed", failure);
        }
    }
}
