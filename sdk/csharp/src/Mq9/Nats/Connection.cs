using System.Net.Sockets;
using System.Security.Authentication;
using System.Text;
using System.Text.Json.Nodes;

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

    private readonly ConnectOptions _options;
    private readonly Log _log;
    private readonly Servers _servers;
    private readonly TlsSettings _tls;
    private readonly Exchange _exchange;
    private readonly CancellationTokenSource _closing = new();
    private readonly Signal _connected = new(); // also set at the end
    private readonly Lock _gate = new();
    private volatile Link? _link;
    private volatile int _generation;
    private volatile bool _isMoving; // `_link` is the next one, and writes nothing before the end of the present one
    private long _nextMoveMs;
    private Task? _opening;
    private Task _running = Task.CompletedTask;
    private Exception? _lastFailure;

    public Connection(string urls, ConnectOptions options, Log log)
    {
        (_options, _log, _servers) = (options, log, new(urls));
        (_tls, _exchange) = (new(options, _servers), new(options.ReplyPrefix(), _servers, WaitConnectedAsync));
    }

    /// <summary>The servers, for messages.</summary>
    public string Names => _servers.Names;

    public int Generation => _generation;

    /// <summary>Whether the program has closed the connection, or the last attempt to reconnect has failed.</summary>
    public bool IsClosed => _closing.IsCancellationRequested;

    public bool IsConnected => _link is not null;

    /// <summary>Whether the server checks who its clients are.</summary>
    public bool NeedsCredentials => _link?.Info.AuthRequired ?? false;

    /// <summary>The size limit of a request, with its headers. While the client reconnects, that of the last server.</summary>
    public int MaxPayload { get; private set; } = Exchange.PayloadBytesMax;

    /// <summary>In a simulation, it answers all requests in place of a server.</summary>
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
            OnSuggestion(Encoding.UTF8.GetString(message.Payload.Span));
        }
        _exchange.OnMessage(message);
    }

    void ILinkEvents.OnInfo(Server server, ServerInfo info)
    {
        if (_link is not { } link || link.Info.Cluster == info.Cluster) // a suggested address can lead somewhere else from here
        {
            _servers.OnInfo(server, info);
        }
    }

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
                throw Errors.Unavailable("not connected yet: use Mq9Client.ConnectAsync, or call OpenAsync", Outage.Closed);
            }
            attempts.BlockedBy = $"not connected to {Names}";
            await _connected.WaitAsync(attempts.Cancellation).ConfigureAwait(false);
            attempts.BlockedBy = null;
        }
        throw ClosedError();
    }

    private UnavailableException ClosedError() => Errors.Unavailable($"the connection to {Names} is closed", Outage.Closed);

    private async Task OpenFirstLinkAsync(CancellationToken cancellation)
    {
        // A mistake in a file is an error also if this server does not ask for it.
        _ = _options.Credentials is { } path ? new Credentials(path) : null;
        _ = _tls.For(_servers.Round()[0]);
        using var deadline = CancellationTokenSource.CreateLinkedTokenSource(cancellation, _closing.Token);
        deadline.CancelAfter(_options.ConnectTimeout);
        // A wrong address fails soon, because there are few attempts.
        var link = await ConnectAsync(Math.Max(1, _options.ReconnectAttempts ?? 1), deadline.Token).ConfigureAwait(false);
        if (link is null)
        {
            cancellation.ThrowIfCancellationRequested();
            throw IsClosed ? ClosedError() : ConnectError(_lastFailure);
        }
        OnLink(link);
        _running = RunAsync(link);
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
            var outage = link.IsRejected ? Outage.LinkRejected : Outage.ResponseLost;
            _exchange.FailAll(
                () => IsClosed ? ClosedError() : Errors.Unavailable($"the connection broke: {link.LastError}", outage), next);
            if (next is not null)
            {
                _generation++;
                (link, _isMoving) = (next, false);
                continue;
            }
            link = await ConnectAsync(_options.ReconnectAttempts ?? long.MaxValue, _closing.Token).ConfigureAwait(false);
            if (link is not null)
            {
                OnLink(link);
            }
        }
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

    private void OnSuggestion(string address)
    {
        // Other clients can publish to the inbox too.
        if (Environment.TickCount64 >= _nextMoveMs && _link is { } link && (link.Info.ConnectUrls ?? []).Contains(address)
            && link.Server.Other(address) is { } server)
        {
            _nextMoveMs = Environment.TickCount64 + MovePauseMs;
            _ = Task.Run(() => MoveAsync(link, server));
        }
    }

    /// <summary>Until the other broker has accepted the login, nothing changes for the program.</summary>
    private async Task MoveAsync(Link link, Server server)
    {
        var next = new Link(server, this) { Predecessor = link.Lost };
        try
        {
            using var deadline = CancellationTokenSource.CreateLinkedTokenSource(_closing.Token);
            deadline.CancelAfter(_options.ConnectTimeout);
            await next.OpenAsync(_tls, info => ConnectFields(server, info), deadline.Token).ConfigureAwait(false);
        }
        catch (Exception failure) // as in ConnectAsync
        {
            _log.Verbose($"cannot move to {server}: {failure.Message}");
            return;
        }
        lock (_gate)
        {
            if (_link != link || next.Info.Cluster != link.Info.Cluster)
            {
                next.Abort();
                return;
            }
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
        link.Write(_exchange.Subscription);
        _generation++;
        _link = link;
        _connected.Set();
    }

    /// <summary>
    /// Waits for the end of a link. Aborts it if the broker has disappeared, which TCP reports only after minutes.
    /// </summary>
    private async Task WatchAsync(Link link)
    {
        var (reads, hasPinged) = (link.Reads, false);
        while (!await link.Lost.EndsWithinAsync(_options.Silence).ConfigureAwait(false))
        {
            var isSilent = link.Reads == reads;
            reads = link.Reads;
            if (isSilent && hasPinged)
            {
                _log.Warning($"no response from {Names}; reconnecting");
                link.Abort();
            }
            hasPinged = isSilent && !hasPinged && _exchange.IsWaiting;
            if (hasPinged)
            {
                _ = link.PingAsync();
            }
        }
    }

    /// <summary>
    /// The first link that becomes ready. Null after these rounds through all servers, or after the cancellation.
    /// </summary>
    private async Task<Link?> ConnectAsync(long rounds, CancellationToken cancellation)
    {
        for (var round = 0L; round < rounds && !cancellation.IsCancellationRequested; round++)
        {
            // Random by 10 %, so that the clients of a restarted broker do not all reconnect at the same time.
            var pause = round == 0 ? TimeSpan.Zero : _options.ReconnectDelay * (0.9 + (0.2 * Random.Shared.NextDouble()));
            await Task.Delay(pause, cancellation).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
            foreach (var server in _servers.Round().TakeWhile(_ => !cancellation.IsCancellationRequested))
            {
                using var deadline = CancellationTokenSource.CreateLinkedTokenSource(cancellation);
                deadline.CancelAfter(_options.ConnectTimeout / _servers.Count);
                try
                {
                    var link = new Link(server, this);
                    await link.OpenAsync(_tls, info => ConnectFields(server, info), deadline.Token).ConfigureAwait(false);
                    return link;
                }
                catch (Exception failure) // also that of a file: programs replace the files while the client runs
                {
                    _log.Verbose($"cannot connect to {server}: {failure.Message}");
                    _lastFailure = failure is OperationCanceledException ? _lastFailure : failure;
                    if (_generation == 0 && (IsAuthError(failure) || failure is AuthenticationException))
                    {
                        return null; // a retry cannot help, and servers delay the answer to each wrong password
                    }
                }
            }
        }
        return null;
    }

    /// <summary>The fields of CONNECT. A server without `auth_required` may still give more permissions to known users.</summary>
    private string ConnectFields(Server server, ServerInfo info)
    {
        var fields = new JsonObject
        {
            ["verbose"] = false,
            ["pedantic"] = false,
            ["headers"] = true,
            ["no_responders"] = true,
            ["protocol"] = 1,
            ["lang"] = "csharp",
            ["version"] = typeof(Connection).Assembly.GetName().Version?.ToString(3),
            ["name"] = _options.Name,
        };
        if (_options.Credentials is { } path && info.Nonce is { Length: > 0 } nonce) // without a nonce, the server knows no nkeys
        {
            var credentials = new Credentials(path);
            (fields["nkey"], fields["sig"], fields["jwt"]) = (credentials.PublicKey, credentials.Sign(nonce), credentials.Jwt);
        }
        var (user, password) = _options is { User: not null, Password: not null }
            ? (_options.User, _options.Password)
            : (server.User, server.Password);
        if (password is null)
        {
            fields["auth_token"] = _options.Token ?? user; // as in nats://TOKEN@host
        }
        else
        {
            (fields["user"], fields["pass"]) = (user, password);
        }
        return fields.WithoutNulls().ToJsonString();
    }

    private static bool IsAuthError(Exception? failure) =>
        failure is RejectedException && failure.Message.Contains("authorization", StringComparison.OrdinalIgnoreCase);

    private Mq9Exception ConnectError(Exception? cause) => cause switch
    {
        _ when IsAuthError(cause) => Errors.Forbidden("the server rejected these credentials", cause),
        SocketException { SocketErrorCode: SocketError.ConnectionRefused } =>
            Errors.Unavailable($"no server at {Names}: start one with `mq9 server`", cause: cause),
        _ => Errors.Unavailable(
            $"cannot connect to {Names}: {cause?.GetBaseException().Message ?? "no answer in time"}", cause: cause),
    };
}
