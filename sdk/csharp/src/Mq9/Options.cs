using System.Net.Security;
using System.Text.Json;

namespace Mq9;

/// <summary>Whether the client uses the addresses that brokers announce: for failover, and to follow its mailboxes.</summary>
public enum AnnouncedServers
{
    /// <summary>
    /// Use the announced addresses only if the configured address leads directly to a broker,
    /// without a load balancer or a tunnel.
    /// </summary>
    Auto,

    /// <summary>Always.</summary>
    Follow,

    /// <summary>Never use the announced addresses.</summary>
    Ignore,
}

/// <summary>How to connect.</summary>
public sealed record ConnectOptions
{
    /// <summary>The deadline of each call: 5 s. Until then, the client repeats a request that got no reply.</summary>
    /// <remarks>The time in which a slow link is busy with data does not count.</remarks>
    public TimeSpan Timeout { get; init; } = TimeSpan.FromSeconds(5);

    /// <summary>The deadline for the first connection: 5 s.</summary>
    public TimeSpan ConnectTimeout
    {
        get;
        init => field = Clock.Bounded(value);
    } = TimeSpan.FromSeconds(5);

    /// <summary>Connecting returns at once, so that a program can start without a broker.</summary>
    /// <remarks>
    /// The client dials as after a lost connection, and calls wait until their deadline. A wrong
    /// address or password then shows only in the log and in <see cref="Mq9Client.Health"/>.
    /// </remarks>
    public bool ConnectInBackground { get; init; }

    /// <summary>The attempts for each address after the connection is lost; unlimited by default, and if negative.</summary>
    public int? ReconnectAttempts
    {
        get;
        init => field = value < 0 ? null : value;
    }

    /// <summary>The pause between these attempts: 250 ms.</summary>
    public TimeSpan ReconnectDelay { get; init; } = TimeSpan.FromMilliseconds(250);

    /// <summary>
    /// Whether the client dials the addresses that brokers announce. By default the variable
    /// MQ9_ANNOUNCED_SERVERS, or <see cref="AnnouncedServers.Auto"/>.
    /// </summary>
    public AnnouncedServers? AnnouncedServers { get; init; }

    /// <summary>If calls wait and no data arrives for this time, the client checks whether the broker responds: 2 s.</summary>
    public TimeSpan Silence { get; init; } = TimeSpan.FromSeconds(2);

    /// <summary>The name of a user with a password.</summary>
    public string? User { get; init; }

    /// <summary>The password of the user.</summary>
    public string? Password { get; init; }

    /// <summary>A file with the password. The client reads it again for each login.</summary>
    public string? PasswordFile { get; init; }

    /// <summary>A token, instead of a user.</summary>
    public string? Token { get; init; }

    /// <summary>A file with the token. The client reads it again for each login.</summary>
    public string? TokenFile { get; init; }

    /// <summary>Returns the token for each login, for example from an identity provider.</summary>
    /// <remarks>
    /// It must return within <see cref="ConnectTimeout"/>. If it fails during a reconnect, the
    /// client calls it again for the next attempt.
    /// </remarks>
    public Func<CancellationToken, Task<string>>? TokenProvider { get; init; }

    /// <summary>The path of a <c>.creds</c> file of a NATS user, or of a file with the seed of an nkey.</summary>
    public string? Credentials { get; init; }

    /// <summary>A PEM file with the trusted authorities, instead of those of the operating system.</summary>
    /// <remarks>With a TLS option, or a <c>tls</c> URL, the client sends nothing to a server without TLS.</remarks>
    public string? TlsCa { get; init; }

    /// <summary>A PEM file with the certificate of the client. The client reads all files again when it reconnects.</summary>
    public string? TlsCert { get; init; }

    /// <summary>A PEM file with the key of this certificate, if it is not in the same file.</summary>
    public string? TlsKey { get; init; }

    /// <summary>The name in the certificate of the server, if it is not the host of the URL.</summary>
    public string? TlsHostname { get; init; }

    /// <summary>Requires TLS, and begins its handshake at once. Otherwise the client first waits 250 ms for a greeting.</summary>
    public bool TlsFirst { get; init; }

    /// <summary>Changes the options of each TLS handshake, for example to use a certificate from a store.</summary>
    public Action<SslClientAuthenticationOptions>? Tls { get; init; }

    /// <summary>The key file of this program for sealed messages, or its content. By default the variable MQ9_KEY.</summary>
    public string? Key { get; init; }

    /// <summary>The file with the public keys of other agents, or its content. By default the variable MQ9_AGENTS.</summary>
    public string? Agents { get; init; }

    /// <summary>The name of the connection in the monitoring.</summary>
    public string Name { get; init; } = "mq9-csharp";

    /// <summary>The beginning of the subjects of replies.</summary>
    public string InboxPrefix { get; init; } = "_INBOX";

    /// <summary>The broker adds this prefix to all addresses and names: MQ9_TENANT. It replaces the inbox prefix.</summary>
    public string? Tenant { get; init; }

    /// <summary>The beginning of the reply subjects. It tells the broker the tenant.</summary>
    internal string ReplyPrefix() =>
        Tenant switch
        {
            null or "" => InboxPrefix,
            { Length: <= 32 }
                when Tenant.All(each => each is (>= 'a' and <= 'z') or (>= '0' and <= '9')) =>
                $"_INBOX_TENANT.{Tenant}",
            _ => throw Errors.InvalidRequest(
                "the name of a tenant has 1 to 32 lowercase letters or digits"
            ),
        };

    /// <summary>How the values of the program become JSON, for example the <c>Options</c> of a generated context.</summary>
    /// <remarks>By default with reflection: names in camel case, enums as text, and with fields.</remarks>
    public JsonSerializerOptions? Json { get; init; }

    /// <summary>Gets what no call can return. By default, the client writes warnings and errors to standard error.</summary>
    public Action<LogEntry>? Log { get; init; }

    /// <summary>
    /// Gets the health after the first connection, and at each new state or error.
    /// </summary>
    /// <remarks>The calls run one after another on the thread pool, and delay no I/O.</remarks>
    public Action<Mq9Health>? OnConnection { get; init; }

    /// <summary>Returns only the name, because the options contain secrets.</summary>
    public override string ToString() => $"{nameof(ConnectOptions)} {{ Name = {Name} }}";
}

/// <summary>The settings that can change later. Zero, an empty list and an empty text mean "no such setting".</summary>
public record MailboxSettings
{
    /// <summary>The maximum number of deliveries of a message to a group.</summary>
    public int? MaxDeliver { get; init; }

    /// <summary>The mailbox for messages that were delivered too often.</summary>
    public string? DeadLetter { get; init; }

    /// <summary>The length of a lease, if the consumer does not say it.</summary>
    public TimeSpan? AckWait { get; init; }

    /// <summary>The pause before the second delivery of a message, the third, and so on. The last one repeats.</summary>
    public IReadOnlyList<TimeSpan>? RetryDelay { get; init; }

    /// <summary>The time limit of one attempt. Renewals do not extend a lease beyond it.</summary>
    public TimeSpan? AttemptTimeout { get; init; }

    /// <summary>How many messages with one fair key a group processes at the same time. With 1, they keep their order.</summary>
    public int? KeyLimit { get; init; }

    /// <summary>With <see cref="KeyLimit"/>: a task keeps its place through all its waits and questions.</summary>
    public bool? HoldKey { get; init; }

    /// <summary>The maximum number of deliveries per second to each group. It can be below 1.</summary>
    public double? RateLimit { get; init; }

    /// <summary>After this many more urgent messages, the broker delivers a less urgent one that waits.</summary>
    public int? OvertakeLimit { get; init; }

    /// <summary>How long a finished task stays. By default 7 days, or until the broker needs its space.</summary>
    public TimeSpan? TaskKeep { get; init; }

    /// <summary>How long acknowledged messages stay: <c>until_full</c>, <c>until_acked</c> or <c>forever</c>.</summary>
    public string? Retention { get; init; }
}

/// <summary>The settings of a new mailbox, as in docs/protocol/mailboxes.md.</summary>
public sealed record MailboxOptions : MailboxSettings
{
    /// <summary>The lifetime of the mailbox and its messages; unlimited by default.</summary>
    public TimeSpan? Ttl { get; init; }

    /// <summary>A description for people.</summary>
    public string? Desc { get; init; }

    /// <summary>Whether all clients find the mailbox in the list.</summary>
    public bool Public { get; init; }

    /// <summary>Only clients that know the complete address can read the mailbox. Without a name, this is always so.</summary>
    public bool Private { get; init; }

    /// <summary>Return the mailbox if it exists.</summary>
    /// <remarks>A given option that differs is an error, except the lifetime and the description.</remarks>
    public bool ExistOk { get; init; }

    /// <summary>The options are the library's defaults, which an operator may have changed.</summary>
    internal bool AreDefaults { get; init; }

    /// <summary>
    /// With <c>memory</c>, the mailbox disappears when the broker stops; <c>archive</c> compresses old messages.
    /// </summary>
    public string? Storage { get; init; }

    /// <summary>The time after which the broker removes a group that no client uses.</summary>
    public TimeSpan? GroupKeep { get; init; }

    /// <summary>The name of the agent that the mailbox belongs to.</summary>
    public string? Agent { get; init; }
}

/// <summary>How a group gets one message.</summary>
public abstract record AttemptOptions
{
    /// <summary>Messages with different fair keys take turns, for example those of different customers.</summary>
    public string? FairKey { get; init; }

    /// <summary>
    /// For a task: its subtasks, and theirs, get its priority unless they name one other than
    /// <see cref="Priority.Normal"/>. A subtask with this option also gets that of its parent.
    /// </summary>
    public bool? InheritPriority { get; init; }

    /// <summary>The time limit of one attempt. The smaller of this and that of the mailbox applies.</summary>
    public TimeSpan? AttemptTimeout { get; init; }

    /// <summary>The maximum number of attempts. The smaller of this and that of the mailbox applies.</summary>
    public int? MaxDeliver { get; init; }

    /// <summary>The pause before the second attempt, the third, and so on. They replace those of the mailbox.</summary>
    public IReadOnlyList<TimeSpan>? RetryDelay { get; init; }
}

/// <summary>The options of a message.</summary>
public sealed record SendOptions : AttemptOptions
{
    /// <summary>The default options.</summary>
    public SendOptions() { }

    internal SendOptions(AttemptOptions attempts)
        : base(attempts) { }

    /// <summary>The broker delivers more urgent messages first.</summary>
    public Priority Priority { get; init; }

    /// <summary>A new message replaces the older message with the same key.</summary>
    public string? Key { get; init; }

    /// <summary>The pause until the broker delivers the message.</summary>
    public TimeSpan? Delay { get; init; }

    /// <summary>With a delay, the message cancels the one with this key that is still delayed.</summary>
    public string? Debounce { get; init; }

    /// <summary>Return the task with this MsgId even if it has another input.</summary>
    /// <remarks>Without it, that is the error MSG_ID_REUSED.</remarks>
    public bool UseExisting { get; init; }

    /// <summary>The time after which the message expires. For a task, it is the deadline.</summary>
    public TimeSpan? Ttl { get; init; }

    /// <summary>Readers can select messages by their tags.</summary>
    public IReadOnlyList<string>? Tags { get; init; }

    /// <summary>Headers of the program.</summary>
    public IReadOnlyDictionary<string, string>? Headers { get; init; }

    /// <summary>The broker stores two sends with the same id as one message. By default, each call has its own.</summary>
    public string? MsgId { get; init; }

    /// <summary>Only for a subtask: a later run finds it by this name, also if the payload differs.</summary>
    public string? Name { get; init; }

    /// <summary>The address of a mailbox that gets a copy, so that it contains a whole conversation.</summary>
    public string? Session { get; init; }

    /// <summary>The recipient also gets up to this many bytes of earlier messages of the session.</summary>
    public int? Context { get; init; }

    /// <summary>The name of the agent for which the client encrypts the payload.</summary>
    public string? SealFor { get; init; }

    /// <summary>In a sealed task: the broker may read this message.</summary>
    /// <remarks>Such a task needs either this or <see cref="SealFor"/>.</remarks>
    public bool Plain { get; init; }

    /// <summary><c>memory</c> for a signal that may be lost with the broker, <c>archive</c> for a message that stays.</summary>
    public string? Storage { get; init; }
}

/// <summary>Where a reader or a new group starts.</summary>
public enum Deliver
{
    /// <summary>Start with the oldest message.</summary>
    Earliest,

    /// <summary>Start with the next message that arrives.</summary>
    Latest,

    /// <summary>Start with <see cref="StartOptions.FromId"/>.</summary>
    FromId,

    /// <summary>Start at <see cref="StartOptions.FromTime"/>.</summary>
    FromTime,
}

/// <summary>Where a reader or a new group starts, and which messages it gets.</summary>
public record StartOptions
{
    /// <summary>
    /// Where a new group or a reader starts. By default at <see cref="FromId"/> or
    /// <see cref="FromTime"/>, and without them with the oldest message.
    /// </summary>
    public Deliver? Deliver { get; init; }

    /// <summary>The id of the first message.</summary>
    public long? FromId { get; init; }

    /// <summary>The time of the first message.</summary>
    public DateTimeOffset? FromTime { get; init; }

    /// <summary>Only messages that have all these tags.</summary>
    public IReadOnlyList<string>? Tags { get; init; }
}

/// <summary>The options of one FETCH.</summary>
public sealed record FetchOptions : StartOptions
{
    /// <summary>The default options.</summary>
    public FetchOptions() { }

    internal FetchOptions(StartOptions start)
        : base(start) { }

    /// <summary>The broker leases the messages to this group. Without it, the broker records nothing.</summary>
    public string? GroupName { get; init; }

    /// <summary>The maximum number of messages: 100.</summary>
    public int NumMsgs { get; init; } = 100;

    /// <summary>How long the broker waits for the first message: 500 ms.</summary>
    public TimeSpan MaxWait { get; init; } = TimeSpan.FromMilliseconds(500);

    /// <summary>The group starts again.</summary>
    public bool ForceDeliver { get; init; }

    /// <summary>
    /// The tags apply to the whole group: other messages count neither for lag nor retention.
    /// </summary>
    public bool FixedTags { get; init; }

    /// <summary>Another member of the group gets the messages after this time: that of the mailbox, or 30 s.</summary>
    public TimeSpan? AckWait { get; init; }

    /// <summary>Omit messages that are already leased to this connection.</summary>
    public bool Hold { get; init; }

    /// <summary>Each message gets a fencing token.</summary>
    public bool Fence { get; init; }

    internal string? Worker { get; init; }

    /// <summary>Whether a consumer has messages in progress, whose leases must not end.</summary>
    internal Func<bool>? IsBusy { get; init; }

    /// <summary>The version of the worker.</summary>
    internal string? Version { get; init; }
}

/// <summary>The options of a consumer.</summary>
public sealed record ConsumeOptions : StartOptions
{
    private static readonly TimeSpan EmptyWait = TimeSpan.FromMilliseconds(500);

    private readonly TimeSpan? _maxWait;

    /// <summary>Each message goes to one member of this group.</summary>
    public string GroupName { get; init; } = Consumer.DefaultGroup;

    /// <summary>The group starts again.</summary>
    public bool ForceDeliver { get; init; }

    /// <summary>
    /// The tags apply to the whole group: other messages count neither for lag nor retention.
    /// </summary>
    public bool FixedTags { get; init; }

    /// <summary>
    /// Another member gets the messages of a program that is silent for this time: that of the mailbox, or 30 s.
    /// </summary>
    public TimeSpan? AckWait { get; init; }

    /// <summary>
    /// Whether the consumer acknowledges a message when the loop requests the next one, or the function returns.
    /// </summary>
    public bool AutoAck { get; init; } = true;

    /// <summary>The maximum number of messages fetched ahead: 250. Slow work is fetched one by one.</summary>
    public int NumMsgs { get; init; } = 250;

    /// <summary>How long one FETCH waits for messages: 5 s, or 500 ms with <see cref="UntilEmpty"/>.</summary>
    public TimeSpan MaxWait
    {
        get => _maxWait ?? (UntilEmpty ? EmptyWait : Consumer.DefaultWait);
        init => _maxWait = value;
    }

    /// <summary>Messages that are not sealed become dead letters, like those that the client cannot open.</summary>
    public bool SealedOnly { get; init; }

    /// <summary>How many calls of a function run at the same time: 1.</summary>
    /// <remarks>Unless the program sets it, a parent does not count while its subtasks are blocked, as by a question.</remarks>
    public int Concurrency
    {
        get => ConcurrencyLimit ?? 1;
        init => ConcurrencyLimit = value;
    }

    internal int? ConcurrencyLimit { get; private init; }

    /// <summary>Names the code of a worker: <c>MQ9_WORKER_VERSION</c>. A paused task continues with another version.</summary>
    public string? Version { get; init; }

    /// <summary>A task pauses at the first difference from its journal, and not only at an ambiguous one.</summary>
    public bool Strict { get; init; }

    /// <summary>
    /// After the first part of live output, parts wait up to 100 ms to share a request: true.
    /// </summary>
    public bool BatchOutput { get; init; } = true;

    /// <summary>The consumer ends when no message waits for its group, for example in a program that a webhook starts.</summary>
    public bool UntilEmpty { get; init; }
}

/// <summary>What has happened to a message.</summary>
public enum Outcome
{
    /// <summary>The message is handled.</summary>
    Done,

    /// <summary>This attempt has failed.</summary>
    Retry,

    /// <summary>The message returns to the group, and this does not count as an attempt.</summary>
    Release,

    /// <summary>The message becomes a dead letter.</summary>
    Dead,

    /// <summary>The program still works on it, and the lease continues.</summary>
    Working,
}

/// <summary>The options of an ACK, as in docs/protocol/messages.md.</summary>
public sealed record AckOptions
{
    /// <summary>What has happened to the messages.</summary>
    public Outcome Outcome { get; init; }

    /// <summary>Why the work has failed. The dead letter contains the last reason.</summary>
    public string? Reason { get; init; }

    /// <summary>The pause before the next delivery. By default, it grows with each delivery.</summary>
    public TimeSpan? Delay { get; init; }

    /// <summary>The time of the next delivery, instead of <see cref="Delay"/>.</summary>
    public DateTimeOffset? At { get; init; }

    /// <summary>The fencing token of the delivery. With an outdated one, the ACK changes nothing.</summary>
    public string? Fence { get; init; }

    /// <summary>The new length of the lease, for <see cref="Outcome.Working"/>.</summary>
    public TimeSpan? AckWait { get; init; }

    /// <summary>Messages that the broker stores in the same commit.</summary>
    public IReadOnlyList<SendItem>? Sends { get; init; }

    /// <summary>Whether the reason of a release has the text of an exception.</summary>
    internal bool? Raised { get; init; }

    internal string? Traceback { get; init; }
}

/// <summary>A message that the broker stores in the same commit as an acknowledgement.</summary>
/// <param name="To">The address of a mailbox.</param>
/// <param name="Payload">Bytes, text, or a value that is sent as JSON.</param>
/// <param name="Options">The options of the message.</param>
public sealed record SendItem(string To, object? Payload, SendOptions? Options = null)
{
    private Capability? Capability { get; init; }

    /// <summary>A message for an agent that can do this.</summary>
    public static SendItem For(
        Capability capability,
        object? payload,
        SendOptions? options = null
    ) => new("", payload, options) { Capability = capability };

    internal Outgoing ToOutgoing() =>
        Capability is not null && To == ""
            ? Outgoing.To(Capability, Payload, Options)
            : Outgoing.To(To, Payload, Options);
}

/// <summary>The filters of a QUERY. A message must match all of them.</summary>
public sealed record QueryOptions
{
    /// <summary>Only the message with this key.</summary>
    public string? Key { get; init; }

    /// <summary>The maximum number of messages.</summary>
    public int? Limit { get; init; }

    /// <summary>Only messages with this id or a higher one.</summary>
    public long? FromId { get; init; }

    /// <summary>Only messages from this time on.</summary>
    public DateTimeOffset? Since { get; init; }

    /// <summary>Only messages that have all these tags.</summary>
    public IReadOnlyList<string>? Tags { get; init; }
}

/// <summary>The options of a search for agents.</summary>
public sealed record DiscoverOptions
{
    /// <summary>Compare only words, and not the meaning.</summary>
    public bool Keywords { get; init; }

    /// <summary>The number of agents on a page: 20.</summary>
    public int Limit { get; init; } = 20;

    /// <summary>The number of the page, from 1.</summary>
    public int Page { get; init; } = 1;

    /// <summary>Only agents that have all these tags.</summary>
    public IReadOnlyList<string>? Tags { get; init; }

    /// <summary>Only agents with this status; <c>any</c> includes those that are offline.</summary>
    public string? Status { get; init; }

    /// <summary>Only agents that match at least so well.</summary>
    public double? MinScore { get; init; }

    /// <summary>Each agent has <c>match</c>: the skill, the sentence and the words that match.</summary>
    public bool Explain { get; init; }

    /// <summary>Whether to include the agents of other clusters.</summary>
    public bool Clusters { get; init; }

    /// <summary>Only agents that this user has registered.</summary>
    public string? Owner { get; init; }

    /// <summary>Only agents whose card has a signature that the broker trusts.</summary>
    public bool Verified { get; init; }
}

/// <summary>The filters of a list of tasks.</summary>
public sealed record TaskListOptions : TaskFilter
{
    /// <summary>The maximum number of tasks.</summary>
    public int? Limit { get; init; }

    /// <summary><see cref="TaskPage.Next"/> of the previous page.</summary>
    public string? After { get; init; }
}

/// <summary>The options of an agent. Each start applies the settings that are not null to its mailbox.</summary>
public sealed record AgentOptions : MailboxSettings
{
    /// <summary>The address of its mailbox; by default, it follows from the name.</summary>
    public string? Mailbox { get; init; }

    /// <summary>The agent key: only programs with the same key can run the agent and read its mailbox.</summary>
    /// <remarks>By default, it is in the variable MQ9_AGENT_KEY, or in a file that all programs of this user share.</remarks>
    public string? Key { get; init; }

    /// <summary>An object with more fields for the registry, for example <c>new { tags = new[] { "travel" } }</c>.</summary>
    public object? Card { get; init; }

    /// <summary>The name of an earlier version, which is excluded with this agent as its successor.</summary>
    public string? Replaces { get; init; }

    /// <summary>Routing forgets the agent as soon as it stops. For experiments and previews.</summary>
    public bool Temporary { get; init; }

    /// <summary>Returns only the name of the type, because the options contain secrets.</summary>
    public override string ToString() => nameof(AgentOptions);
}
