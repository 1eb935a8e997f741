using System.Diagnostics;
using System.Text;
using System.Text.Json.Nodes;
using Mq9.Objects;
using Mq9.Sealing;
using Mq9.Traces;

namespace Mq9;

/// <summary>The urgency of a message. The broker delivers the most urgent messages of a mailbox first.</summary>
public enum Priority
{
    /// <summary>Delivered after all other messages.</summary>
    Low = -1,

    /// <summary>The default.</summary>
    Normal,

    /// <summary>Delivered before normal messages.</summary>
    Urgent,

    /// <summary>Delivered before all other messages.</summary>
    Critical,
}

/// <summary>What acknowledges and returns a message: the consumer or the inbox that has received it.</summary>
internal interface IMessageSource
{
    string GroupName { get; }

    Task<bool> AckAsync(Message message, CancellationToken cancellation);

    Task GiveBackAsync(Message message, AckOptions options, CancellationToken cancellation);
}

/// <summary>One stored message.</summary>
public sealed class Message
{
    internal Message() { }

    /// <summary>The number of the message in its mailbox.</summary>
    public long MsgId { get; internal init; }

    /// <summary>The content. Of a large file, this is only the reference: <see cref="Open"/> reads both kinds.</summary>
    public ReadOnlyMemory<byte> Payload { get; internal set; }

    /// <summary>The size of the content in bytes, also of a large file.</summary>
    public long Size => Object?.Size ?? Payload.Length;

    /// <summary>The urgency of the message.</summary>
    public Priority Priority { get; internal init; }

    /// <summary>When the broker has stored it.</summary>
    public DateTimeOffset CreateTime { get; internal init; }

    /// <summary>The headers that the sender has set. Their names are not case sensitive.</summary>
    public IReadOnlyDictionary<string, string> Headers { get; internal set; } = Wire.NoHeaders;

    /// <summary>A newer message with the same key replaces this one.</summary>
    public string? Key { get; internal init; }

    /// <summary>The tags that the sender has set.</summary>
    public IReadOnlyList<string> Tags { get; internal init; } = [];

    /// <summary>The number of deliveries to the group, including this one; 0 without a group.</summary>
    public int Deliveries { get; internal init; }

    /// <summary>When the message expires, or null if it never does.</summary>
    public DateTimeOffset? ExpiresAt { get; internal init; }

    /// <summary>The fencing token of this delivery, or an empty text.</summary>
    public string Fence { get; internal init; } = "";

    /// <summary>The id of the task that the message belongs to, or an empty text.</summary>
    public string TaskId { get; internal init; } = "";

    /// <summary>The number of deliveries of this task.</summary>
    public int Attempt { get; internal init; }

    /// <summary>Earlier messages of the session, if the sender has asked for them.</summary>
    public IReadOnlyList<EarlierMessage> Context { get; internal set; } = [];

    /// <summary>The number of earlier messages that did not fit into the context.</summary>
    public int ContextOmitted { get; internal set; }

    /// <summary>
    /// The agent whose key has signed a sealed message. Empty for other messages.
    /// </summary>
    public string Sender { get; internal set; } = "";

    /// <summary>
    /// The id of a sealed message, which is the same if the broker repeats it. Empty for other
    /// messages.
    /// </summary>
    public string SealedId { get; internal set; } = "";

    /// <summary>Why the client cannot open this sealed message, or an empty text.</summary>
    /// <remarks>The payload then stays encrypted, and the members that decode it throw NOT_SEALED.</remarks>
    public string SealError { get; internal set; } = "";

    /// <summary>The mailbox from which it was read, without the owner token.</summary>
    public string MailAddress => Wire.PublicAddress(GivenAddress);

    /// <summary>The payload as UTF-8 text. Invalid bytes are replaced.</summary>
    /// <remarks>For a large file, this, <see cref="Value"/> and <see cref="As{T}"/> throw PAYLOAD_TOO_LARGE.</remarks>
    public string Text => Encoding.UTF8.GetString(Content.Span);

    /// <summary>What the sender has sent: a <c>string</c>, a <c>byte[]</c>, null, or a <c>JsonElement</c>.</summary>
    /// <remarks>A value with files is a <c>JsonNode</c>, in which <c>GetValue</c> returns each <see cref="Mq9File"/>.</remarks>
    public object? Value => Decode(Content);

    /// <summary>The mailbox as the reader has named it, perhaps with the owner token.</summary>
    internal string GivenAddress { get; set; } = "";

    internal Mq9Client Client { get; set; } = null!;

    internal IMessageSource? Source { get; set; }

    internal bool IsAcknowledged { get; set; }

    /// <summary>The time limit of this attempt has ended. The consumer may have the next attempt, with the same id.</summary>
    internal bool IsOverdue { get; set; }

    /// <summary>The head of the envelope, if the client has opened one.</summary>
    internal Head? Head { get; set; }

    internal bool IsByReference =>
        SealError.Length == 0 && (Headers.ContainsKey(Reference.Header) || IsPassedOn);

    /// <summary>Whether the whole content is a file of another task.</summary>
    private bool IsPassedOn =>
        Headers.ContainsKey(FileFields.Header)
        && !Headers.ContainsKey(Reference.Header)
        && Reference.Is(Values.TryParse(Payload.Span));

    /// <summary>Where the content is, if it is not the payload.</summary>
    private Reference? Object =>
        IsByReference ? Reference.From(Values.TryParse(Payload.Span)) : null;

    private ReadOnlyMemory<byte> Content =>
        SealError.Length > 0 ? throw Errors.NotSealed(SealError)
        : !IsByReference ? Payload
        : throw Errors.TooLarge(
            "the content of this message is a file: read it with Open() or SaveAsync(path), or in a worker with task.InputAsync"
        );

    /// <summary>What the sender has sent, in a type of the program.</summary>
    /// <exception cref="System.Text.Json.JsonException">The value does not have this type.</exception>
    public T As<T>() => Convert<T>(Content);

    /// <summary>The whole content as a file, for example to pass it on to a subtask.</summary>
    public Mq9File AsFile() =>
        Object is { } reference ? new(Client, reference) : new(Content.ToArray());

    /// <summary>The content as a stream, also that of a large file, which disappears with its message.</summary>
    /// <remarks>
    /// The stream throws an <see cref="Mq9Exception"/> if it cannot get a part. Its code is DATA_DAMAGED if the content does not
    /// have the size and the SHA-256 that the sender has stated; only the end of the stream can show this.
    /// </remarks>
    public Stream Open() =>
        Object is { } reference
            ? new Download(Client, reference)
            : new MemoryStream(Content.ToArray(), writable: false);

    /// <summary>Writes the content to a file, which is created or replaced only when the content is complete.</summary>
    public async Task SaveAsync(string path, CancellationToken cancellationToken = default)
    {
        using var content = Open();
        await Download.SaveAsync(content, path, cancellationToken).ConfigureAwait(false);
    }

    /// <summary>
    /// Continues the trace of the sender in a loop. A worker does this by itself.
    /// </summary>
    /// <example><c>using var activity = message.StartActivity();</c></example>
    /// <returns>
    /// The span <c>process</c>, which is current until its end; null without a listener.
    /// </returns>
    public Activity? StartActivity() =>
        Spans.IsEnabled ? Spans.StartProcess(this, TraceHeaders.Read(Headers)) : null;

    /// <summary>Acknowledges this message now, and returns once this is durable.</summary>
    /// <returns>False if the lease has ended. Then another worker has the message, or will get it.</returns>
    public async Task<bool> AckAsync(CancellationToken cancellationToken = default)
    {
        if (IsAcknowledged)
        {
            return true;
        }
        var (source, isStored) = (LeasedBy(), false);
        await Spans.AckAsync(GivenAddress, source.GroupName, MsgId, AskAsync).ConfigureAwait(false);
        return IsAcknowledged = isStored;

        async Task AskAsync() =>
            isStored = await source.AckAsync(this, cancellationToken).ConfigureAwait(false);
    }

    /// <summary>Returns this message to the group.</summary>
    /// <param name="delay">The pause before the next delivery. By default, it grows with each delivery.</param>
    /// <param name="reason">Why the work has failed. The dead letter contains the last reason.</param>
    /// <param name="cancellationToken">Ends the call.</param>
    public Task NackAsync(
        TimeSpan? delay = null,
        string? reason = null,
        CancellationToken cancellationToken = default
    )
    {
        if (IsAcknowledged)
        {
            throw Errors.InvalidRequest($"message {MsgId} is acknowledged already");
        }
        var source = LeasedBy();
        var options = new AckOptions
        {
            Outcome = Outcome.Retry,
            Delay = delay,
            Reason = reason,
        };
        return Spans.AckAsync(GivenAddress, source.GroupName, MsgId, () =>
            source.GiveBackAsync(this, options, cancellationToken)
        );
    }

    /// <summary>The id and the size, without the content.</summary>
    public override string ToString() => $"message {MsgId} ({Payload.Length} bytes)";

    /// <summary>Converts the payload as <see cref="As{T}"/> does, also for a large file.</summary>
    internal async Task<T> LoadAsync<T>(CancellationToken cancellation) =>
        typeof(T) == typeof(Mq9File)
            ? (T)(object)AsFile()
            : Convert<T>(
                Object is { } reference
                    ? await Download
                        .LoadAsync(Client, reference, "Open() or SaveAsync(path)", cancellation)
                        .ConfigureAwait(false)
                    : Content
            );

    private object? Decode(ReadOnlyMemory<byte> content) =>
        Headers.ContainsKey(FileFields.Header) && !IsPassedOn
            ? FileFields.Attach(Client, Values.Decode(content, Headers))
            : Values.Decode(content, Headers);

    private T Convert<T>(ReadOnlyMemory<byte> content) =>
        typeof(T) == typeof(byte[])
            ? (T)(object)content.ToArray()
            : Client.Values.Convert<T>(Decode(content));

    private IMessageSource LeasedBy() =>
        Source
        ?? throw Errors.InvalidRequest(
            "this message was read without a lease, so it cannot be acknowledged; use ReceiveAsync or Consume"
        );
}

/// <summary>A mailbox that the program has created. It converts to its address.</summary>
/// <param name="Address">The complete address. Who knows it can read the mailbox.</param>
/// <param name="IsNew">False if it existed before.</param>
/// <param name="Ttl">Its lifetime; null if it is unlimited.</param>
/// <param name="ExpiresAt">The end of its lifetime.</param>
public sealed record Mailbox(string Address, bool IsNew, TimeSpan? Ttl, DateTimeOffset? ExpiresAt)
{
    /// <summary>The address for other clients: of a private mailbox, the part that permits only sending.</summary>
    public string SendAddress => Wire.PublicAddress(Address);

    /// <summary>The complete address.</summary>
    public static implicit operator string(Mailbox mailbox) => mailbox.Address;

    /// <summary>The complete address.</summary>
    public override string ToString() => Address;
}

/// <summary>A sent message, which is durable.</summary>
/// <param name="MsgId">Its id; -1 if it is delayed, because it gets its id when it becomes due.</param>
/// <param name="Duplicate">Whether the broker had already stored this message.</param>
/// <param name="Quarantined">Whether the content policy holds the message back for a review. Its id is -1 too.</param>
public sealed record Receipt(long MsgId, bool Duplicate, bool Quarantined)
{
    /// <summary>Whether the message is not due yet.</summary>
    public bool Delayed => MsgId < 0 && !Quarantined;

    /// <summary>Names a delayed message, to cancel or move it until it is due. A secret; empty for other messages.</summary>
    public string DelayId { get; init; } = "";

    /// <summary>For a capability: the mailbox of the chosen agent.</summary>
    public string MailAddress { get; init; } = "";
}

/// <summary>One page of agents.</summary>
/// <param name="Agents">Their cards, the best match first.</param>
/// <param name="Total">The number of matching agents on all pages.</param>
public sealed record AgentPage(IReadOnlyList<JsonObject> Agents, int Total)
{
    /// <summary>Whether a broker or another cluster did not reply in time, so that agents can be missing.</summary>
    public bool Partial { get; init; }
}

/// <summary>One consumer group.</summary>
/// <param name="Name">Its name.</param>
/// <param name="Lag">The number of unacknowledged messages.</param>
/// <param name="Unacked">How many of them are delivered.</param>
/// <param name="UsedAt">When a client last used it.</param>
public sealed record GroupInfo(string Name, long Lag, long Unacked, DateTimeOffset? UsedAt);

/// <summary>The state of one mailbox.</summary>
/// <param name="MailAddress">Its address.</param>
/// <param name="Ttl">Its lifetime; null if it is unlimited.</param>
/// <param name="ExpiresAt">The end of its lifetime.</param>
/// <param name="CreatedAt">When it was created.</param>
/// <param name="Desc">The description for people.</param>
/// <param name="Public">Whether all clients find it in the list.</param>
/// <param name="Storage">Where its messages are.</param>
/// <param name="MaxDeliver">The maximum number of deliveries of a message to a group.</param>
/// <param name="DeadLetter">The mailbox for messages that were delivered too often.</param>
/// <param name="Messages">The number of readable messages.</param>
/// <param name="Delayed">The number of messages that are not due yet.</param>
/// <param name="Bytes">The size of its messages.</param>
/// <param name="LastMsgId">The id of the latest message.</param>
/// <param name="Groups">Its consumer groups.</param>
/// <param name="RemovedMsgId">To make space, the broker has removed acknowledged messages up to this id.</param>
/// <param name="Retention">How long acknowledged messages stay.</param>
/// <param name="GroupKeep">The time after which the broker removes a group that no client uses.</param>
/// <param name="Agent">The name of the agent that it belongs to.</param>
public sealed record MailboxInfo(
    string MailAddress,
    TimeSpan? Ttl,
    DateTimeOffset? ExpiresAt,
    DateTimeOffset? CreatedAt,
    string Desc,
    bool Public,
    string Storage,
    int MaxDeliver,
    string DeadLetter,
    long Messages,
    long Delayed,
    long Bytes,
    long LastMsgId,
    IReadOnlyList<GroupInfo> Groups,
    long RemovedMsgId,
    string Retention,
    TimeSpan? GroupKeep,
    string Agent
)
{
    /// <inheritdoc cref="MailboxSettings.KeyLimit"/>
    public int KeyLimit { get; init; }

    /// <inheritdoc cref="MailboxSettings.HoldKey"/>
    public bool HoldKey { get; init; }

    /// <summary>The pause of the mailbox, if it has one.</summary>
    public DeliveryPause? DeliveryPause { get; init; }

    /// <inheritdoc cref="MailboxSettings.RateLimit"/>
    public double RateLimit { get; init; }

    /// <inheritdoc cref="MailboxSettings.OvertakeLimit"/>
    public int OvertakeLimit { get; init; }

    /// <inheritdoc cref="MailboxSettings.AttemptTimeout"/>
    public TimeSpan? AttemptTimeout { get; init; }

    /// <inheritdoc cref="MailboxSettings.AckWait"/>
    public TimeSpan? AckWait { get; init; }

    /// <inheritdoc cref="MailboxSettings.RetryDelay"/>
    public IReadOnlyList<TimeSpan> RetryDelay { get; init; } = [];

    /// <inheritdoc cref="MailboxSettings.TaskKeep"/>
    public TimeSpan? TaskKeep { get; init; }
}

/// <summary>One page of mailboxes.</summary>
/// <param name="Mailboxes">In the order of their addresses.</param>
/// <param name="Next">Pass it as <c>after</c> to get the next page; null on the last page.</param>
public sealed record MailboxPage(IReadOnlyList<MailboxInfo> Mailboxes, string? Next);
