using System.Net.Sockets;
using System.Text;

namespace Mq9.Nats;

/// <summary>A NATS connection that reconnects automatically. The rest of the client uses only this class of the folder.</summary>
/// <remarks>
/// When the link to the server breaks, every waiting request fails at once. <see cref="Generation"/> counts the links. When it
/// changes, the broker has ended everything that it tied to the old one. A broker of a cluster can suggest another one, which has
/// the mailboxes of this connection. The client then opens the next link before it leaves the present one.
/// </remarks>
internal sealed class Connection : ILinkEvents
{
    private const long MovePauseMs = 60_000; // between two suggestions that the client follows

    private static readonly TimeSpan LeaveTimeout = TimeSpan.FromSeconds(2); // a broker needs at most one second
    private static readonly TimeSpan LastEventTime = TimeSpan.FromSeconds(1); // for OnConnection

    private readonly ConnectOptions _options;
    private readonly Log _log;
    private readonly Servers _servers;
    private readonly TlsSettings _tls;
    private readonly Exchange _exchange;
    private readonly HealthMonitor _monitor;
    private readonly CancellationTokenSource _closing = new();
    private readonly Signal _connected = new(); // also set at the end
    private readonly Lock _gate = new();
    private volatile Link? _link;
    private volatile int _generation;
    private volatile bool _isMoving; // `_link` is the next one, and writes nothing before the end of the present one
    private volatile bool _hasGivenUp; // the last attempt to reconnect has failed
    private long _nextMoveMs;
    private Task? _opening;
    private Task _running = Task.CompletedTask;

    public Connection(string urls, ConnectOptions options, Log log)
    {
        Login.CheckSources(options);
        (_options, _log, _servers) = (
            options,
            log,
            new(urls) { Policy = Variables.AnnouncedPolicy(options) }
        );
        (_tls, _exchange) = (
            new(options, _servers),
            new(options.ReplyPrefix(), _servers, WaitConnectedAsync)
        );
        _monitor = new(Names, options.OnConnection, log);
    }

    /// <summary>The servers, for messages.</summary>
    public string Names => _servers.Names;

    public int Generation => _generation;

    public Mq9Health Health => _monitor.Health;

    public Congestion Congestion { get; } = new();

    /// <summary>Whether the program has closed the connection, or the last attempt to reconnect has failed.</summary>
    public bool IsClosed => _closing.IsCancellationRequested;

    public bool IsConnected => _link is not null;

    /// <summary>Whether the server checks who its clients are.</summary>
    public bool NeedsCredentials => _link?.Info.AuthRequired ?? false;

    /// <summary>The size limit of a request, with its headers. While the client reconnects, that of the last server.</summary>
    public int MaxPayload { get; private set; } = Exchange.PayloadBytesMax;

    /// <summary>
    /// The function that answers all requests in place of a server, in a simulation.
    /// </summary>
    public Func<Attempts, Request, Task<ReadOnlyMemory<byte>>>? StandIn { get; set; }

    /// <summary>Connects. After a failure, the program can call it again.</summary>
    public Task OpenAsync(CancellationToken cancellation)
    {
        lock (_gate)
        {
            if (_opening is null or { IsFaulted: true } or { IsCanceled: true })
            {
                _opening = Task.Run(() => OpenFirstLinkAsync(cancellation), cancellation);
            }
            return _opening;
        }
    }

    /// <summary>Waits until every running request has its reply.</summary>
    public Task WaitIdleAsync() => _exchange.WaitIdleAsync();

    /// <summary>Closes now. Waiting requests fail. Further calls have no effect.</summary>
    public async Task CloseAsync()
    {
        await _closing.CancelAsync().ConfigureAwait(false);
        _connected.Set();
        await _running.ConfigureAwait(false);

        // The program may exit next. The wait has a limit, because its function may be the caller.
        await _monitor.Delivery.EndsWithinAsync(LastEventTime).ConfigureAwait(false);
    }

    /// <summary>Publishes a request, and waits for the payload of the reply.</summary>
    public Task<ReadOnlyMemory<byte>> RequestAsync(Attempts attempts, Request request) =>
        StandIn is null ? _exchange.RequestAsync(attempts, request) : StandIn(attempts, request);

    /// <summary>Sends a request whose replies go to the listener. Returns false if the client is not connected.</summary>
    public bool Open(string token, Request request, IListener listener) =>
        _link is { } link && !_isMoving && _exchange.Open(link, token, request, listener);

    public void StopListening(string token) => _ = _exchange.StopListeningAsync(token);

    /// <summary>Publishes an empty message without a reply, if the client is connected.</summary>
    public void Publish(string subject) => _link?.Write(Frames.Publish(subject, "", [], []));

    void ILinkEvents.OnMessage(Frame message)
    {
        if (_exchange.IsSuggestion(message))
        {
            _ = OnSuggestionAsync(Encoding.UTF8.GetString(message.Payload.Span));
        }
        _exchange.OnMessage(message);
    }

    void ILinkEvents.OnInfo(Link link) => _servers.OnInfo(link);

    void ILinkEvents.OnServerError(string text) => _exchange.OnServerError(text);

    private async ValueTask<Link> WaitConnectedAsync(Attempts attempts)
    {
        while (!IsClosed)
        {
            if (_link is { } link)
            {
                return link;
            }
            if (_opening is null or { IsFaulted: true } or { IsCanceled: true })
            {
                throw Errors.Unavailable(
                    "not connected yet: use Mq9Client.ConnectAsync, or call OpenAsync",
                    Outage.Closed
                );
            }
            try
            {
                await _connected.WaitAsync(attempts.Cancellation).ConfigureAwait(false);
            }
            catch (OperationCanceledException)
            {
                var cause = Health.LastError ?? "the first dial has not ended";
                attempts.BlockedBy = $"not connected to {Names}: {cause}";
                throw;
            }
        }
        throw ClosedError();
    }

    private UnavailableException ClosedError()
    {
        var cause = _hasGivenUp ? $": {Health.LastError}" : "";
        return Errors.Unavailable($"the connection to {Names} is closed{cause}", Outage.Closed);
    }

    private async Task OpenFirstLinkAsync(CancellationToken cancellation)
    {
        // A mistake in a file is an error also if this server does not ask for it.
        Login.CheckFiles(_options);
        _ = _tls.For(_servers.Configured()[0]);
        if (_options.ConnectInBackground)
        {
            _monitor.OnFirstDial();
            _running = DialAndRunAsync();
            return;
        }
        using var canceled = CancellationTokenSource.CreateLinkedTokenSource(
            cancellation,
            _closing.Token
        );
        // A wrong address fails soon, because there are few attempts.
        var race = new Race(_options, _tls, _exchange.ProbeInbox, this, _log)
        {
            Attempts = Math.Max(1, _options.ReconnectAttempts ?? 1),
        };
        var link = await race.RunAsync(_servers.Configured(), others: null, canceled.Token)
            .ConfigureAwait(false);
        if (link is null)
        {
            cancellation.ThrowIfCancellationRequested();
            throw IsClosed ? ClosedError() : ConnectError(race.Failure);
        }
        OnLink(link);
        _running = RunAsync(link);
    }

    private async Task DialAndRunAsync() =>
        await RunAsync(await ReconnectAsync(announced: null).ConfigureAwait(false))
            .ConfigureAwait(false);

    /// <summary>Returns null if the client is closed, or has used up its attempts.</summary>
    private async Task<Link?> ReconnectAsync(Task<Server[]>? announced)
    {
        var race = new Race(_options, _tls, _exchange.ProbeInbox, this, _log)
        {
            Attempts = _options.ReconnectAttempts ?? long.MaxValue,
            IsReconnect = true,
            OnAttemptFailed = _monitor.OnDialFailed,
        };
        var link = await race.RunAsync(_servers.Configured(), announced, _closing.Token)
            .ConfigureAwait(false);
        if (link is not null)
        {
            OnLink(link);
        }
        return link;
    }

    /// <summary>Reconnects whenever the link is lost.</summary>
    private async Task RunAsync(Link? link)
    {
        while (link is not null)
        {
            using (_closing.Token.Register(link.Abort))
            {
                await WatchAsync(link).ConfigureAwait(false);
            }
            var next = TakeNextLink();
            if (next is null && !IsClosed)
            {
                _monitor.OnLost(link.LastError);
            }
            var outage = link.HasSuspects ? Outage.LinkRejected : Outage.ResponseLost;
            _exchange.FailAll(
                () =>
                    IsClosed
                        ? ClosedError()
                        : Errors.Unavailable($"the connection broke: {link.LastError}", outage),
                next
            );
            if (next is not null)
            {
                _generation++;
                (link, _isMoving) = (next, false);
                _monitor.OnMoved(next.Server);
                continue;
            }
            link = await ReconnectAsync(_servers.AnnouncedAsync()).ConfigureAwait(false);
        }
        _hasGivenUp = !IsClosed;
        _monitor.OnClosed();
        await _closing.CancelAsync().ConfigureAwait(false);
        _connected.Set();
    }

    /// <summary>The present link has ended. Returns the one to which the client moves, or null.</summary>
    private Link? TakeNextLink()
    {
        lock (_gate)
        {
            if (!_isMoving)
            {
                _connected.Clear();
                _link = null;
            }
            return _link;
        }
    }

    /// <summary>Other clients can publish to the inbox too, so only an announced address counts.</summary>
    private async Task OnSuggestionAsync(string address)
    {
        var link = _link;
        var announced = await _servers.AnnouncedAsync().ConfigureAwait(false);
        var server = Array.Find(announced, each =>
            each.Address.Equals(address, StringComparison.OrdinalIgnoreCase)
        );
        lock (_gate)
        {
            if (link is not null && server is not null && Environment.TickCount64 >= _nextMoveMs)
            {
                _nextMoveMs = Environment.TickCount64 + MovePauseMs;
                _ = Task.Run(() => MoveAsync(link, server));
            }
        }
    }

    /// <summary>
    /// Moves the connection to another broker. Until the other broker has accepted the login,
    /// nothing changes for the program.
    /// </summary>
    private async Task MoveAsync(Link link, Server server)
    {
        var race = new Race(_options, _tls, _exchange.ProbeInbox, this, _log);
        if (
            await race.RunAsync([server], others: null, _closing.Token).ConfigureAwait(false)
            is not { } next
        )
        {
            return;
        }
        next.Predecessor = link.Lost;
        lock (_gate)
        {
            if (_link != link)
            {
                next.Abort();
                return;
            }
            _servers.OnLogin(next);
            next.Write(_exchange.Subscription);
            _isMoving = true;
            (MaxPayload, _link) = (next.Info.MaxPayload ?? Exchange.PayloadBytesMax, next);
        }
        link.Write(Frames.Publish("$mq9.AI.CONNECTION.MOVE", "", [], []));
        await link.Lost.EndsWithinAsync(LeaveTimeout).ConfigureAwait(false);
        link.Abort();
    }

    private void OnLink(Link link)
    {
        MaxPayload = link.Info.MaxPayload ?? Exchange.PayloadBytesMax;
        _servers.OnLogin(link);
        link.Write(_exchange.Subscription);
        _generation++;
        _monitor.OnConnected(link.Server);
        _link = link;
        _connected.Set();
    }

    /// <summary>Waits for the end of a link, and ends one whose broker has disappeared.</summary>
    private async Task WatchAsync(Link link)
    {
        var silence = Clock.Max(Clock.Bounded(_options.Silence), TimeSpan.FromMilliseconds(1));
        var watcher = new LinkWatcher(link, _exchange, Congestion, silence);
        if (await watcher.RunAsync().ConfigureAwait(false))
        {
            _log.Warning($"no response from {Names}; reconnecting");
        }
    }

    private Mq9Exception ConnectError(Exception? cause) =>
        cause switch
        {
            Mq9Exception error => error, // of an unreadable credential, or of ReleaseCheck
            RejectedException { IsForCredentials: true } => Errors.Forbidden(
                "the server rejected these credentials",
                cause
            ),
            SocketException { SocketErrorCode: SocketError.ConnectionRefused } =>
                Errors.Unavailable(
                    $"no server at {Names}: start one with `mq9 server`",
                    cause: cause
                ),
            _ => Errors.Unavailable(
                $"cannot connect to {Names}: {Race.Describe(cause)}",
                cause: cause
            ),
        };
}
