using System.Runtime.CompilerServices;
using Mq9.Nats;
using Mq9.Runs;
using Mq9.Sealing;
using Mq9.Traces;

namespace Mq9;

/// <summary>The client for mq9, a durable mailbox broker for AI agents: one connection, which all threads can share.</summary>
/// <remarks>
/// Every call has a deadline. Until then, the client retries a request that the broker cannot serve at the moment. If the broker
/// rejects a request, the call throws an <see cref="Mq9Exception"/>. A canceled call throws an
/// <see cref="OperationCanceledException"/>, and the client remains usable.
/// </remarks>
public sealed partial class Mq9Client : IAsyncDisposable, IDisposable
{
    /// <summary>The name of the <c>ActivitySource</c> with the spans of all clients.</summary>
    public const string ActivitySourceName = "mq9";

    private const int InboxesMax = 100; // mailboxes with an unacknowledged message; with more, the client acknowledges the oldest

    internal static readonly TimeSpan DrainTimeout = TimeSpan.FromSeconds(30);

    // For a broker that does not respond.
    internal static readonly TimeSpan CloseTimeout = TimeSpan.FromSeconds(4);

    // After the limit of a call, its last request has this time for the reply.
    internal static readonly TimeSpan LastReply = TimeSpan.FromMilliseconds(1500);

    // The copies of WithTimeout share all these objects.
    private readonly Lock _gate = new();
    private readonly HashSet<Consumer> _consumers = [];
    private readonly OrderedDictionary<(string Address, string Group), Inbox> _inboxes = []; // the latest use last
    private readonly Signal _isClosing = new();
    private readonly OutageAge _outage = new();

    // Each copy has its own.
    private TimeSpan _timeout;
    private TaskLink? _owner; // the run whose requests these are
    private TimeSpan? _limit; // when the call of the program ends

    /// <summary>A client that connects with <see cref="OpenAsync"/>. Most programs use <c>ConnectAsync</c> instead.</summary>
    /// <param name="servers">
    /// URLs with commas between them. By default the variable MQ9_URL, or the broker on this machine.
    /// </param>
    /// <param name="options">Credentials, TLS and deadlines.</param>
    public Mq9Client(string? servers = null, ConnectOptions? options = null)
    {
        options ??= new();
        servers ??= Variables.Get("MQ9_URL") ?? Variables.DefaultUrl;
        _timeout = Clock.Bounded(options.Timeout);
        Log = new(options.Log);
        Values = options.Json is null ? Values.Default : new(options.Json) { Log = Log };
        options = Variables.Complete(servers, options);
        Sealer = new(options, Log);
        Connection = new(servers, options, Log);
        OwnAgents = OwnAgents.Of(Connection.Names);
        Keeper = new(this);
        Heartbeats = new(this);
    }

    /// <summary>Whether the client is connected, and if not, why. It needs no I/O.</summary>
    public Mq9Health Health => Connection.Health;

    internal TimeSpan Timeout => _timeout;

    internal Log Log { get; }

    internal Values Values { get; }

    internal Sealer Sealer { get; }

    internal Connection Connection { get; }

    internal OwnAgents OwnAgents { get; }

    internal LeaseKeeper Keeper { get; }

    internal Heartbeats Heartbeats { get; }

    internal IdSource Ids { get; } = new();

    /// <summary>Connects to a broker. After that, the client reconnects automatically.</summary>
    /// <param name="servers">
    /// URLs with commas between them. By default the variable MQ9_URL, or the broker on this machine.
    /// </param>
    /// <param name="options">Credentials, TLS and deadlines.</param>
    /// <param name="cancellationToken">Ends the call.</param>
    /// <exception cref="UnavailableException">No server answers.</exception>
    /// <exception cref="ForbiddenException">A server rejects the credentials.</exception>
    [OverloadResolutionPriority(1)]
    public static async Task<Mq9Client> ConnectAsync(
        string? servers = null,
        ConnectOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var client = new Mq9Client(servers, options);
        await client.OpenAsync(cancellationToken).ConfigureAwait(false);
        return client;
    }

    /// <summary>Connects to one of several servers.</summary>
    public static Task<Mq9Client> ConnectAsync(
        IEnumerable<string> servers,
        ConnectOptions? options = null,
        CancellationToken cancellationToken = default
    ) => ConnectAsync(string.Join(',', servers), options, cancellationToken);

    /// <summary>Connects a client that the constructor has made. A connected client stays as it is.</summary>
    public Task OpenAsync(CancellationToken cancellationToken = default) =>
        Connection.OpenAsync(cancellationToken);

    /// <summary>Returns the same client with another deadline for its calls.</summary>
    public Mq9Client WithTimeout(TimeSpan timeout)
    {
        var copy = (Mq9Client)MemberwiseClone();
        (copy._timeout, copy._owner, copy._limit) = (Clock.Bounded(timeout), null, null);
        return copy;
    }

    /// <summary>Returns the next message of a mailbox. It waits until one arrives.</summary>
    /// <remarks>
    /// The next call for the same mailbox acknowledges the message, and so does <see cref="DrainAsync"/>. If the program fails
    /// before, the group gets the message again. It also does if another job calls first, or the
    /// caller of the async method that has received it. That call gets an error.
    /// With <paramref name="sealedOnly"/>, plain messages become dead letters.
    /// </remarks>
    /// <exception cref="RequestTimeoutException">No message has arrived within the timeout.</exception>
    public Task<Message> ReceiveAsync(
        string mailAddress,
        string groupName = Consumer.DefaultGroup,
        TimeSpan? timeout = null,
        bool sealedOnly = false,
        CancellationToken cancellationToken = default
    )
    {
        var turn = ReceiveTurn.Begin();
        return ReceiveAsync(turn, mailAddress, groupName, timeout, sealedOnly, cancellationToken);
    }

    private async Task<Message> ReceiveAsync(
        ReceiveTurn turn,
        string mailAddress,
        string groupName,
        TimeSpan? timeout,
        bool sealedOnly,
        CancellationToken cancellationToken
    )
    {
        Sealer.CheckReader(sealedOnly);
        Inbox? inbox,
            oldest = null;
        lock (_gate)
        {
            _inboxes.Remove((mailAddress, groupName), out inbox);
            _inboxes.Add((mailAddress, groupName), inbox ??= new(this, mailAddress, groupName));
            if (
                _inboxes.Count > InboxesMax
                && _inboxes.FirstOrDefault(each => !each.Value.IsReceiving) is (var key, { } idle)
                && idle != inbox
            )
            {
                _inboxes.Remove(key, out oldest);
            }
        }
        if (oldest is not null)
        {
            await oldest.CloseAsync(oldest.IsFinishedFor(turn)).ConfigureAwait(false);
        }
        using var span = Spans.StartReceive(mailAddress, groupName);
        try
        {
            var message = await inbox
                .ReceiveAsync(turn, timeout, sealedOnly, cancellationToken)
                .ConfigureAwait(false);
            span?.OnReceived([message]);
            return message;
        }
        catch (Mq9Exception failure)
        {
            span?.SetError(failure.Code);
            throw;
        }
    }

    /// <summary>Sends a message that opens a task. <see cref="SendOptions.Ttl"/> is the deadline of the task.</summary>
    /// <remarks>With the same <see cref="SendOptions.MsgId"/> and payload, a restarted caller gets its task again.</remarks>
    public Task<Mq9Task> SubmitAsync(
        string mailAddress,
        object? payload,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    ) => SubmitAsync(Outgoing.To(mailAddress, payload, options), cancellationToken);

    /// <summary>Opens a task for the agent that can do this best.</summary>
    public Task<Mq9Task> SubmitAsync(
        Capability capability,
        object? payload,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    ) => SubmitAsync(Outgoing.To(capability, payload, options), cancellationToken);

    /// <summary>The task with this id, for example one that another process has submitted.</summary>
    public Mq9Task GetTask(string id) => new(this, id);

    /// <summary>Opens one task for each payload. The options are those of each task, without a key.</summary>
    /// <remarks>
    /// With the same <see cref="SendOptions.MsgId"/> and payloads, a restarted caller gets its group again, and the missing tasks
    /// are sent. Without it, a call that fails or is canceled cancels the tasks that it has sent. Each request has its own
    /// deadline.
    /// </remarks>
    public async Task<TaskGroup> SubmitManyAsync<T>(
        string mailAddress,
        IEnumerable<T> payloads,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var sender = new GroupSender(
            this,
            Outgoing.To(mailAddress, null, options),
            GroupSender.PayloadsOf(payloads)
        );
        return await sender.SubmitAsync(cancellationToken).ConfigureAwait(false);
    }

    /// <summary>
    /// Submits one task for each payload to an agent that has this capability. One agent gets the
    /// whole group.
    /// </summary>
    public async Task<TaskGroup> SubmitManyAsync<T>(
        Capability capability,
        IEnumerable<T> payloads,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var sender = new GroupSender(
            this,
            Outgoing.To(capability, null, options),
            GroupSender.PayloadsOf(payloads)
        );
        return await sender.SubmitAsync(cancellationToken).ConfigureAwait(false);
    }

    /// <summary>The task group with this id, for example one that another process has submitted.</summary>
    public TaskGroup GetTaskGroup(string id) => new(this, id);

    /// <summary>Reads a mailbox in a loop: <c>await foreach (var message in client.Consume(address))</c>.</summary>
    /// <remarks>With a pattern such as <c>jobs.*</c>, the matching mailboxes take turns, also new ones.</remarks>
    public Consumer Consume(string mailAddress, ConsumeOptions? options = null) =>
        new(this, mailAddress, options ?? new(), null);

    /// <summary>Runs the function for each message, in the background. What it returns is the result of a task.</summary>
    /// <remarks>
    /// If the function throws an exception, it runs again later. A <see cref="TaskFailedException"/> ends the task, and makes an
    /// ordinary message a dead letter. A <see cref="RetryLaterException"/> uses up no attempt. The token of the function is
    /// canceled when it must stop: the task was canceled, the attempt has reached its time limit, another worker has the message,
    /// or the program ends.
    /// </remarks>
    /// <returns>The worker. Its <see cref="Consumer.WaitAsync"/> says when and why it has ended.</returns>
    public Consumer Work<TResult>(
        string mailAddress,
        Func<RunningTask, CancellationToken, Task<TResult>> function,
        ConsumeOptions? options = null
    )
    {
        var worker = new Consumer(this, mailAddress, options ?? new(), async (task, stop) =>
            await function(task, stop).ConfigureAwait(false)
        );
        worker.Start();
        return worker;
    }

    /// <summary>Runs a function without a result for each message.</summary>
    public Consumer Work(
        string mailAddress,
        Func<RunningTask, CancellationToken, Task> function,
        ConsumeOptions? options = null
    ) => Work(mailAddress, (task, stop) => function(task, stop).WithoutResultAsync(), options);

    /// <summary>All messages of a mailbox in the order of their ids, and then new ones as they arrive.</summary>
    /// <remarks>This belongs to no group: it acknowledges nothing, and each reader gets all messages.</remarks>
    public async IAsyncEnumerable<Message> WatchAsync(
        string mailAddress,
        StartOptions? options = null,
        [EnumeratorCancellation] CancellationToken cancellationToken = default
    )
    {
        var tail = new Tail(this, mailAddress, options ?? new());
        while (true)
        {
            var messages = await Backoff
                .OutlastAsync(
                    () => tail.ReadAsync(cancellationToken),
                    Log,
                    $"read {mailAddress}",
                    cancellationToken
                )
                .ConfigureAwait(false);
            foreach (var message in messages)
            {
                yield return message;
            }
        }
    }

    /// <summary>Runs an agent: creates its mailbox, registers it so that others can find it, and sends heartbeats.</summary>
    /// <remarks>
    /// The name is a text for people. The address follows from it: <c>weather.forecast</c> for weather.forecast, and
    /// <c>payment.agent.6ukutjwg</c> for "Payment Agent". The agent is unregistered when it or the client closes.
    /// </remarks>
    public async Task<Agent> AgentAsync(
        string name,
        string description = "",
        AgentOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var agent = new Agent(this, name, description, options ?? new());
        await agent.StartAsync(cancellationToken).ConfigureAwait(false);
        return agent;
    }

    /// <summary>Finishes the running work, then closes. Call this at the normal end of the program.</summary>
    /// <remarks>
    /// Consumers handle the message that they have started, acknowledge what is handled, and return the rest to the group.
    /// Running calls get their replies, and new calls are rejected. A function of a worker can call this too: the client then
    /// closes when the function has ended. A loop over a consumer must end before.
    /// </remarks>
    /// <param name="timeout">After this time, the client closes in any case: 30 s.</param>
    public Task DrainAsync(TimeSpan? timeout = null)
    {
        var draining = DrainAndCloseAsync(timeout ?? DrainTimeout);
        return Workers.Current?.Client.Connection == Connection ? Task.CompletedTask : draining;
    }

    /// <summary>Closes now, and returns unacknowledged messages to their groups. Further calls have no effect.</summary>
    public async Task CloseAsync()
    {
        var stopping = StopAsync();
        await stopping.EndsWithinAsync(CloseTimeout).ConfigureAwait(false);
        _isClosing.Set();
        await Connection.CloseAsync().ConfigureAwait(false);
        await stopping.ConfigureAwait(false);

        async Task StopAsync()
        {
            await Task.WhenAll(Consumers().Select(consumer => consumer.StopAsync()))
                .ConfigureAwait(false);
            await CloseReadersAsync(isHandled: false).ConfigureAwait(false);
        }
    }

    /// <summary>
    /// Closes the client without draining, as <see cref="CloseAsync"/> does, because a <c>using</c>
    /// block may have ended with an exception.
    /// </summary>
    public ValueTask DisposeAsync() => new(CloseAsync());

    /// <inheritdoc cref="DisposeAsync"/>
    public void Dispose() => CloseAsync().GetAwaiter().GetResult();

    /// <summary>Returns the same client for a run, whose requests wait out an outage.</summary>
    internal Mq9Client ForRun(TaskLink link)
    {
        var copy = WithTimeout(_timeout);
        copy._owner = link;
        return copy;
    }

    /// <summary>Returns the same client for a call that ends at this time of the clock.</summary>
    /// <remarks>
    /// A run ignores the limit during an outage: only the broker knows whether a subtask is late.
    /// </remarks>
    internal Mq9Client Until(TimeSpan end)
    {
        if (_owner is not null || end == TimeSpan.MaxValue)
        {
            return this;
        }
        var copy = WithTimeout(_timeout);
        copy._limit = end;
        return copy;
    }

    /// <summary>Takes the failure with which a waiting call ends. Returns whether it counts as a timeout.</summary>
    /// <remarks>
    /// Programs poll until they get no timeout, and must outlast an outage that is shorter than the
    /// deadline of their client.
    /// </remarks>
    internal bool ReportsAsTimeout(UnavailableException failure, TimeSpan start)
    {
        if (!failure.Retryable || _owner is not null)
        {
            return false;
        }
        var (age, health) = (_outage.OnFailure(start, _timeout), Health);
        if (health.State != Mq9ConnectionState.Connected)
        {
            age = Clock.Max(age, DateTimeOffset.UtcNow - health.Since);
        }
        return age < _timeout || failure is RequestTimeoutException;
    }

    /// <summary>The consumer must stop with the client.</summary>
    internal void OnConsumerStarted(Consumer consumer)
    {
        lock (_gate)
        {
            _consumers.RemoveWhere(each => each.HasReturnedAll);
            _consumers.Add(consumer);
        }
    }

    /// <summary>The task that a message has opened. The broker can have selected its mailbox.</summary>
    internal Mq9Task Submitted(Outgoing message, string? task, string? selected)
    {
        var id = message is { Head: { } head, Options.SealFor: { } name }
            // The id says what the values of the task must belong to.
            ? $"{Wire.PublicAddress(message.Address)}/{task}.{Sealer.Recipient(name).Id}.{head.Id}"
            : $"{Wire.PublicAddress(Wire.Optional(selected) ?? message.Address)}/{task}";
        return new(this, id) { GivenAddress = message.Address };
    }

    private async Task<Mq9Task> SubmitAsync(Outgoing message, CancellationToken cancellation)
    {
        var input = await InputOfAsync(message, cancellation).ConfigureAwait(false);
        var reply = await PostAsync(input.WithHeader("mq9-task", "new"), cancellation)
            .ConfigureAwait(false);
        return Submitted(input.At(KnownAddress(input.Address)), reply.Task, reply.MailAddress);
    }

    private async Task DrainAndCloseAsync(TimeSpan timeout)
    {
        await FinishAsync().EndsWithinAsync(timeout).ConfigureAwait(false);
        await CloseAsync().ConfigureAwait(false);

        async Task FinishAsync()
        {
            await Task.WhenAll(Consumers().Select(consumer => consumer.FinishAsync(timeout)))
                .ConfigureAwait(false);
            await CloseReadersAsync(isHandled: true).ConfigureAwait(false);
            _isClosing.Set();
            await Connection.WaitIdleAsync().ConfigureAwait(false);
        }
    }

    private Consumer[] Consumers()
    {
        lock (_gate)
        {
            return [.. _consumers];
        }
    }

    /// <summary>
    /// Closes everything that reads. The last FETCH of each consumer ends, so that it gets no returned message.
    /// </summary>
    private async Task CloseReadersAsync(bool isHandled)
    {
        Inbox[] inboxes;
        var agents = Heartbeats.Agents;
        lock (_gate)
        {
            inboxes = [.. _inboxes.Values];
            _inboxes.Clear();
        }
        await Task.WhenAll(
                inboxes
                    .Select(inbox => inbox.CloseAsync(isHandled))
                    .Concat(agents.Select(agent => agent.CloseAsync()))
            )
            .ConfigureAwait(false);
        await Task.WhenAll(Consumers().Select(consumer => consumer.CloseAsync()))
            .ConfigureAwait(false);
    }
}
