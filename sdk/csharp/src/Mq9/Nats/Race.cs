using System.Net;
using System.Net.Sockets;
using System.Security.Authentication;

namespace Mq9.Nats;

/// <summary>The search for one link.</summary>
/// <remarks>
/// Each address has its own loop, so one that is dead or hangs does not delay the others. The loops start in the order of
/// preference, and the client logs in where an acceptable greeting arrives first.
/// </remarks>
internal sealed class Race(
    ConnectOptions options,
    TlsSettings tls,
    string probeInbox,
    ILinkEvents events,
    Log log
)
{
    private const double GreetingShare = 0.4; // of the timeout; with the next dial, a load balancer can select another broker

    private static readonly TimeSpan HeadStart = TimeSpan.FromMilliseconds(250); // of an address that has not failed

    private readonly CancellationTokenSource _ended = new();
    private readonly SemaphoreSlim _loginTurn = new(1);
    private readonly Lock _gate = new(); // protects Failure and the next fields
    private readonly Dictionary<Server, Exception> _failures = []; // of the running attempts
    private readonly HashSet<Server> _redialled = [];
    private Link? _winner;

    /// <summary>The number of attempts for each address.</summary>
    public long Attempts { get; init; } = 1;

    /// <summary>
    /// Whether this is a reconnect. Otherwise the timeout limits the whole race, and rejected
    /// credentials or a broker that is too old end it.
    /// </summary>
    public bool IsReconnect { get; init; }

    /// <summary>The failure that says most.</summary>
    public Exception? Failure { get; private set; }

    /// <summary>Gets the cause of each attempt that has failed at all IP addresses.</summary>
    public Action<Server, string>? OnAttemptFailed { get; init; }

    private TimeSpan GreetingTime => options.ConnectTimeout * GreetingShare;

    private bool HasEnded => _ended.IsCancellationRequested;

    /// <summary>Why a dial has failed, in the same words for each attempt.</summary>
    public static string Describe(Exception? failure) =>
        failure switch
        {
            null or OperationCanceledException => "no answer in time",
            Mq9Exception error => error.Text,
            SocketException { SocketErrorCode: SocketError.ConnectionRefused } =>
                "connection refused",
            SocketException
            {
                SocketErrorCode: SocketError.HostNotFound
                    or SocketError.TryAgain
                    or SocketError.NoData,
            } => $"name not found: {failure.Message}",
            AuthenticationException => $"TLS error: {failure.GetBaseException().Message}",
            _ => failure.GetBaseException().Message,
        };

    /// <summary>
    /// Returns the first link that is ready, or null after the last attempt, and after the
    /// cancellation.
    /// </summary>
    public async Task<Link?> RunAsync(
        Server[] preferred,
        Task<Server[]>? others,
        CancellationToken cancellation
    )
    {
        using var ended = _ended;
        using var canceling = cancellation.Register(ended.Cancel);
        ended.CancelAfter(IsReconnect ? Timeout.InfiniteTimeSpan : options.ConnectTimeout);
        var loops = await StartInTurnAsync(preferred, LoopAsync).ConfigureAwait(false);
        if (others is not null)
        {
            await ((Task)others)
                .WaitAsync(ended.Token)
                .ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
            var known = HasEnded ? [] : await others.ConfigureAwait(false);
            var rest = known.ExceptBy(preferred.Select(server => server.Address), server =>
                server.Address
            );
            loops.AddRange(await StartInTurnAsync(rest, LoopAsync).ConfigureAwait(false));
        }
        await Task.WhenAll(loops).ConfigureAwait(false);
        return _winner;
    }

    /// <summary>The work sets its signal after a failure.</summary>
    private async Task<List<Task>> StartInTurnAsync<T>(
        IEnumerable<T> items,
        Func<T, Signal, Task> work
    )
    {
        List<Task> running = [];
        foreach (var item in items.TakeWhile(_ => !HasEnded))
        {
            var failed = new Signal();
            running.Add(work(item, failed));
            await Task.WhenAny(running[^1], failed.Task)
                .EndsWithinAsync(HeadStart)
                .ConfigureAwait(false);
        }
        return running;
    }

    private async Task LoopAsync(Server server, Signal failed)
    {
        for (var attempt = 0L; attempt < Attempts && !HasEnded; attempt++)
        {
            // Random by 10 %, so that the clients of a restarted broker do not all reconnect at the same time.
            var pause =
                attempt == 0
                    ? TimeSpan.Zero
                    : options.ReconnectDelay * (0.9 + (0.2 * Random.Shared.NextDouble()));
            await Task.Delay(pause, _ended.Token)
                .ConfigureAwait(
                    ConfigureAwaitOptions.SuppressThrowing | ConfigureAwaitOptions.ForceYielding
                );
            await (
                IsReconnect ? DialIpsAsync(server) : DialWhileSilentAsync(server)
            ).ConfigureAwait(false);
            ReportAttempt(server);
            failed.Set();
        }
    }

    private void ReportAttempt(Server server)
    {
        Exception? failure;
        lock (_gate)
        {
            _failures.Remove(server, out failure);
        }
        if (!HasEnded)
        {
            OnAttemptFailed?.Invoke(server, Describe(failure));
        }
    }

    /// <summary>The earlier sockets stay open, because the server may only be slow.</summary>
    private async Task DialWhileSilentAsync(Server server)
    {
        var running = DialIpsAsync(server);
        while (!await running.EndsWithinAsync(GreetingTime).ConfigureAwait(false))
        {
            if (_loginTurn.CurrentCount > 0 && !HasEnded)
            {
                running = Task.WhenAll(running, DialIpsAsync(server));
            }
        }
    }

    private async Task DialIpsAsync(Server server)
    {
        try
        {
            var ips = await Servers
                .ResolveAsync(server.Host)
                .WaitAsync(_ended.Token)
                .ConfigureAwait(false);
            var dials = await StartInTurnAsync(ips, (ip, _) =>
                    DialAsync(server, ip, tls.Start(server))
                )
                .ConfigureAwait(false);
            await Task.WhenAll(dials).ConfigureAwait(false);
        }
        catch (Exception failure)
            when (failure is SocketException or ArgumentException or OperationCanceledException)
        {
            OnFailure(server, failure);
        }
    }

    /// <summary>A login is given only to repeat a dial whose CONNECT was late.</summary>
    private async Task DialAsync(Server server, IPAddress ip, TlsStart start, Login? late = null)
    {
        var link = new Link(server, ip, tls, events);
        var login = late ?? new(options);
        try
        {
            using var deadline = Deadline(IsReconnect ? GreetingTime : options.ConnectTimeout);
            await link.GreetAsync(start, deadline.Token).ConfigureAwait(false);
            await LogInAsync(link, login).ConfigureAwait(false);
        }
        catch (NotTlsFirstException) when (!options.TlsFirst) // the server was only slow
        {
            link.Discard();
            await DialAsync(server, ip, TlsStart.AfterGreeting, late).ConfigureAwait(false);
        }
        catch (Exception failure) // also that of a file: programs replace the files while the client runs
        {
            link.Discard();
            OnFailure(server, failure);
            if (HasEnded)
            {
                return;
            }
            var wasLate = login.WasSlow || failure is RejectedException { IsTimeout: true };
            if (wasLate && late is null)
            {
                await DialAsync(server, ip, start, login).ConfigureAwait(false);
            }
            else if (link.IsClosedBeforeGreeting(failure) && TakeRedial(server))
            {
                await DialAsync(server, ip, start).ConfigureAwait(false);
            }
        }
    }

    /// <summary>Each address of a first connection gets one dial beyond its attempts.</summary>
    /// <remarks>A load balancer closes connections while it marks a broker down.</remarks>
    private bool TakeRedial(Server server)
    {
        lock (_gate)
        {
            return !IsReconnect && _redialled.Add(server);
        }
    }

    /// <summary>Logs in. Only one server at a time gets the credentials.</summary>
    private async Task LogInAsync(Link link, Login login)
    {
        await _loginTurn.WaitAsync(_ended.Token).ConfigureAwait(false);
        try
        {
            using var deadline = Deadline(options.ConnectTimeout);
            deadline.Token.ThrowIfCancellationRequested();
            await link.LogInAsync(login, deadline.Token).ConfigureAwait(false);
            await ReleaseCheck.RunAsync(link, probeInbox, deadline.Token).ConfigureAwait(false);
            link.Start();
            _winner = link;
            await _ended.CancelAsync().ConfigureAwait(false);
        }
        catch (RejectedException rejection) when (rejection.IsForCredentials && !IsReconnect)
        {
            await _ended.CancelAsync().ConfigureAwait(false); // servers delay the answer to each wrong password
            throw;
        }
        catch (Mq9Exception failure)
            when (failure.Code is "BROKER_TOO_OLD" or "FORBIDDEN" && !IsReconnect)
        {
            await _ended.CancelAsync().ConfigureAwait(false);
            throw;
        }
        finally
        {
            _loginTurn.Release();
        }
    }

    private CancellationTokenSource Deadline(TimeSpan time)
    {
        var deadline = CancellationTokenSource.CreateLinkedTokenSource(_ended.Token);
        deadline.CancelAfter(time);
        return deadline;
    }

    private void OnFailure(Server server, Exception failure)
    {
        if (_winner is null)
        {
            log.Verbose($"cannot connect to {server}: {failure.Message}");
        }
        lock (_gate)
        {
            Failure = Weight(failure) > Weight(Failure) ? failure : Failure;
            if (Weight(failure) > Weight(_failures.GetValueOrDefault(server)))
            {
                _failures[server] = failure;
            }
        }
    }

    private static int Weight(Exception? failure) =>
        failure switch
        {
            null or OperationCanceledException => 0,
            SocketException { SocketErrorCode: not SocketError.ConnectionRefused } => 1, // for example, this machine has no IPv6
            SocketException => 2,
            RejectedException { IsForCredentials: true } or Mq9Exception => 5,
            RejectedException or AuthenticationException => 4,
            _ => 3,
        };
}
