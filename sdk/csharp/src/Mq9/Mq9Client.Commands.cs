using System.Globalization;
using System.Text.Json.Nodes;
using System.Text.Json.Serialization.Metadata;
using Mq9.Nats;
using Mq9.Objects;
using Mq9.Replays;
using Mq9.Sealing;
using Mq9.Traces;

namespace Mq9;

/// <summary>One command with a JSON body. The first token of its subject is an address.</summary>
internal sealed record Command(string Name, JsonObject Body, params string[] Tokens)
{
    /// <summary>How long the broker may wait before it replies. The deadline is later by this time.</summary>
    public TimeSpan Wait { get; init; }

    /// <summary>The idempotency key, for a command that must not have its effect twice.</summary>
    public string? MsgId { get; init; }

    /// <summary>The object that the command ties to a task.</summary>
    public Reference? Object { get; init; }

    /// <summary>The header that lists the files in a result.</summary>
    public string? Files { get; init; }

    /// <summary>The lease to which the command attaches an agent.</summary>
    public string? LeaseId { get; init; }

    /// <summary>The headers with which a REGISTER declares something for routing.</summary>
    public Dictionary<string, string>? Declarations { get; init; }

    public bool Retries { get; init; } = true;

    /// <summary>Changes the body before each attempt that follows a lost response.</summary>
    public Action? OnResponseLost { get; init; }

    /// <summary>The body of a repeated request, which waits only for the remaining time.</summary>
    /// <remarks>
    /// Otherwise a reconnect late in a long wait would push its reply past the deadline. It is a
    /// copy, because callers use <see cref="Body"/> again for their next command.
    /// </remarks>
    public JsonObject BodyAfter(TimeSpan elapsed)
    {
        var isCard = Name is "AGENT.REGISTER"; // its fields belong to the program
        if (Wait <= TimeSpan.Zero || isCard)
        {
            return Body;
        }
        var copy = Body.DeepClone().AsObject();
        var fields = Name is "MSG.FETCH" ? copy["config"] as JsonObject : copy;
        if (fields?["max_wait_ms"] is not null)
        {
            fields["max_wait_ms"] = Wire.Milliseconds(Clock.Max(TimeSpan.Zero, Wait - elapsed));
        }
        return copy;
    }
}

/// <summary>The messages of a FETCH, and the length of their lease.</summary>
internal sealed record Fetched(IReadOnlyList<Message> Messages, TimeSpan Lease)
{
    /// <summary>No matching message before the newest one is missing.</summary>
    public bool IsComplete { get; init; }
}

// One method for each command of the protocol. More are in Schedules.cs, Delays.cs, Webhooks.cs and Files.cs.
public sealed partial class Mq9Client
{
    private const int AckIdsMax = 1000; // in one request

    // A broker may first load its language model, so REGISTER and DISCOVER wait this many more deadlines.
    private const int ModelWaits = 3;

    private readonly AckIds _ackIds = new();

    /// <summary>Creates a mailbox.</summary>
    /// <remarks>
    /// Without a name, the mailbox is private: only clients that know the complete address can read it. Give
    /// <see cref="Mailbox.SendAddress"/> to clients that may only send.
    /// </remarks>
    /// <exception cref="AlreadyExistsException">The mailbox exists, and the options do not permit this.</exception>
    public async Task<Mailbox> MailboxCreateAsync(
        string? name = null,
        MailboxOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        options ??= new();
        var body = Wire.Settings(options);
        body["name"] = Wire.Optional(name);
        body["ttl"] = (long)Math.Ceiling(options.Ttl?.TotalSeconds ?? 0);
        body["desc"] = Wire.Optional(options.Desc);
        body["public"] = Wire.Optional(options.Public);
        body["private"] = Wire.Optional(options.Private);
        body["exist_ok"] = Wire.Optional(options.ExistOk);
        var mayExist = options.ExistOk || options.Public;
        body["must_match"] = Wire.Optional(mayExist && !options.AreDefaults);
        body["storage"] = options.Storage;
        body["task_keep"] = Wire.Seconds(options.TaskKeep);
        body["group_keep"] = Wire.Seconds(options.GroupKeep);
        body["agent"] = options.Agent;
        var reply = await CallAsync(
                new("MAILBOX.CREATE", body),
                WireJson.Default.MailboxReply,
                cancellationToken
            )
            .ConfigureAwait(false);
        if (reply is { IsAgentName: true, MailAddress: { } address })
        {
            _addresses.TryAdd(address, address); // unless this client has used the text for the agent
        }
        return reply.ToMailbox();
    }

    /// <summary>
    /// Mailboxes whose address begins with the prefix, sorted: the public ones, or all if the server allows it.
    /// </summary>
    public async Task<MailboxPage> MailboxListAsync(
        string? prefix = null,
        int? limit = null,
        string? after = null,
        CancellationToken cancellationToken = default
    )
    {
        var body = new JsonObject
        {
            ["prefix"] = Wire.Optional(prefix),
            ["limit"] = limit,
            ["after"] = after,
        };
        var reply = await CallAsync(
                new("MAILBOX.LS", body),
                WireJson.Default.MailboxesReply,
                cancellationToken
            )
            .ConfigureAwait(false);
        return new(
            [.. (reply.Mailboxes ?? []).Select(mailbox => mailbox.ToInfo())],
            Wire.Optional(reply.Next)
        );
    }

    /// <summary>The settings, sizes and consumer groups of one mailbox.</summary>
    public async Task<MailboxInfo> MailboxInfoAsync(
        string mailAddress,
        CancellationToken cancellationToken = default
    )
    {
        var reply = await CallAsync(
                new("MAILBOX.INFO", [], mailAddress),
                WireJson.Default.MailboxReply,
                cancellationToken
            )
            .ConfigureAwait(false);
        return reply.ToInfo();
    }

    /// <summary>Changes the settings of a mailbox that are not null, and keeps the others.</summary>
    /// <remarks>What <see cref="MailboxOptions"/> adds to <see cref="MailboxSettings"/> cannot change.</remarks>
    public async Task<MailboxInfo> MailboxUpdateAsync(
        string mailAddress,
        MailboxSettings options,
        CancellationToken cancellationToken = default
    )
    {
        var command = new Command("MAILBOX.UPDATE", Wire.Settings(options), mailAddress);
        var reply = await CallAsync(command, WireJson.Default.MailboxReply, cancellationToken)
            .ConfigureAwait(false);
        return reply.ToInfo();
    }

    /// <summary>Removes a mailbox and all its messages.</summary>
    public async Task MailboxRemoveAsync(
        string mailAddress,
        CancellationToken cancellationToken = default
    )
    {
        await CallAsync(new("MAILBOX.REMOVE", [], mailAddress), cancellationToken)
            .ConfigureAwait(false);
        OwnAgents.OnMailboxRemoved(KnownAddress(mailAddress));
    }

    /// <summary>Removes an unused consumer group. The mailbox then stores no messages for it any more.</summary>
    public Task GroupRemoveAsync(
        string mailAddress,
        string groupName,
        CancellationToken cancellationToken = default
    ) =>
        CallAsync(
            new("GROUP.REMOVE", new() { ["group_name"] = groupName }, mailAddress),
            cancellationToken
        );

    /// <summary>Stores a message, and returns once it is durable. The payload is bytes, text, or a value for JSON.</summary>
    /// <remarks>
    /// Retries within the call are safe, because all attempts have the same id. To make retries safe across calls and processes,
    /// set <see cref="SendOptions.MsgId"/>.
    /// </remarks>
    public async Task<Receipt> SendAsync(
        string mailAddress,
        object? payload,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var reply = await PostAsync(Outgoing.To(mailAddress, payload, options), cancellationToken)
            .ConfigureAwait(false);
        return reply.ToReceipt();
    }

    /// <summary>Stores a message in the mailbox of the agent that can do this best.</summary>
    public async Task<Receipt> SendAsync(
        Capability capability,
        object? payload,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var reply = await PostAsync(Outgoing.To(capability, payload, options), cancellationToken)
            .ConfigureAwait(false);
        return reply.ToReceipt();
    }

    /// <summary>
    /// Returns messages, the most urgent first. The time for which it waits for the first one is added to the deadline.
    /// </summary>
    /// <remarks>
    /// With a group, the broker leases the messages to this connection until the client acknowledges or returns them.
    /// </remarks>
    public async Task<IReadOnlyList<Message>> FetchAsync(
        string mailAddress,
        FetchOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        using var span = Spans.StartReceive(mailAddress, options?.GroupName);
        try
        {
            var fetched = await FetchLeasedAsync(mailAddress, options ?? new(), cancellationToken)
                .ConfigureAwait(false);
            span?.OnReceived(fetched.Messages);
            return fetched.Messages;
        }
        catch (Mq9Exception failure)
        {
            span?.SetError(failure.Code);
            throw;
        }
    }

    /// <summary>Acknowledges one message of a group, or reports another outcome. Returns once this is durable.</summary>
    /// <remarks>Without options, this also acknowledges all messages before it in the same FETCH.</remarks>
    /// <exception cref="DeliveryLostException">The broker delivers the message again.</exception>
    public Task AckAsync(
        string mailAddress,
        string groupName,
        long msgId,
        AckOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        if (options is not null && options != new AckOptions())
        {
            return AckAsync(mailAddress, groupName, [msgId], options, cancellationToken);
        }
        var body = new JsonObject
        {
            ["group_name"] = groupName,
            ["mail_address"] = mailAddress,
            ["msg_id"] = msgId,
        };
        return Spans.AckAsync(mailAddress, groupName, msgId, () =>
            CallAsync(new("MSG.ACK", body, mailAddress), cancellationToken)
        );
    }

    /// <summary>
    /// Acknowledges exactly these messages of a group, or reports another outcome. Returns once this is durable.
    /// </summary>
    /// <exception cref="DeliveryLostException">
    /// The broker delivers some of the messages again. Without a fencing token, it has acknowledged the others.
    /// </exception>
    public Task AckAsync(
        string mailAddress,
        string groupName,
        IEnumerable<long> msgIds,
        AckOptions? options = null,
        CancellationToken cancellationToken = default
    ) =>
        Spans.AckAsync(mailAddress, groupName, msgId: null, () =>
            SettleAsync(mailAddress, groupName, msgIds, options ?? new(), cancellationToken)
        );

    /// <summary>Returns messages to a group: the broker delivers them again, at once or after the delay.</summary>
    public Task NackAsync(
        string mailAddress,
        string groupName,
        IEnumerable<long> msgIds,
        TimeSpan delay = default,
        CancellationToken cancellationToken = default
    ) =>
        AckAsync(
            mailAddress,
            groupName,
            msgIds,
            new() { Outcome = Outcome.Retry, Delay = delay },
            cancellationToken
        );

    /// <summary>Deletes one message.</summary>
    public Task DeleteAsync(
        string mailAddress,
        long msgId,
        CancellationToken cancellationToken = default
    ) =>
        CallAsync(
            new("MSG.DELETE", [], mailAddress, msgId.ToString(CultureInfo.InvariantCulture)),
            cancellationToken
        );

    /// <summary>
    /// Registers or replaces an agent. The card is an object with <c>name</c> or <c>mailbox</c>, and any other fields.
    /// </summary>
    public Task AgentRegisterAsync(
        object agentCard,
        CancellationToken cancellationToken = default
    ) =>
        CallAsOwnerAsync(
            RegisterCommand,
            Values.ToObject(agentCard, "the card"),
            cancellationToken
        );

    /// <summary>
    /// Updates the status of an agent, selected by its <c>name</c> or <c>mailbox</c>. This also renews its TTL.
    /// </summary>
    public Task AgentReportAsync(object report, CancellationToken cancellationToken = default) =>
        CallAsOwnerAsync(
            body => new("AGENT.REPORT", body),
            Values.ToObject(report, "the report"),
            cancellationToken
        );

    /// <summary>Removes an agent, selected by its mailbox or its name, from the registry.</summary>
    public Task AgentUnregisterAsync(
        string? mailbox = null,
        string? name = null,
        CancellationToken cancellationToken = default
    ) =>
        CallAsOwnerAsync(
            body => new("AGENT.UNREGISTER", body),
            new() { ["mailbox"] = mailbox, ["name"] = name },
            cancellationToken
        );

    /// <summary>Agents that can do what the query describes, the best match first. Without a query: all, newest first.</summary>
    public async Task<AgentPage> AgentDiscoverAsync(
        string? query = null,
        DiscoverOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        options ??= new();
        var body = new JsonObject
        {
            [options.Keywords ? "text" : "semantic"] = Wire.Optional(query),
            ["limit"] = options.Limit,
            ["page"] = options.Page,
            ["tags"] = Wire.List(options.Tags),
            ["status"] = options.Status,
            ["min_score"] = options.MinScore,
            ["explain"] = Wire.Optional(options.Explain),
            ["clusters"] = Wire.Optional(options.Clusters),
            ["owner"] = Wire.Optional(options.Owner),
            ["verified"] = Wire.Optional(options.Verified),
        };
        var command = ModelCommand("AGENT.DISCOVER", body.WithoutNulls());
        var reply = (
            await CallAsync(command, WireJson.Default.OtherReply, cancellationToken)
                .ConfigureAwait(false)
        ).ToObject();
        JsonObject[] agents = [.. (reply["agents"] as JsonArray ?? []).OfType<JsonObject>()];
        return new(agents, (int?)reply["total"] ?? agents.Length)
        {
            Partial = (bool?)reply["partial"] ?? false,
        };
    }

    /// <summary>The access document: the users and the grants, one in each line.</summary>
    public async Task<string> AccessGetAsync(CancellationToken cancellationToken = default)
    {
        var reply = await CommandAsync("ACCESS.GET", [], null, cancellationToken)
            .ConfigureAwait(false);
        return (string?)reply["document"] ?? "";
    }

    /// <summary>Replaces the access document. The previous one is what <see cref="AccessGetAsync"/> has returned.</summary>
    /// <exception cref="UnavailableException">Somebody else has changed it meanwhile. Read it, and repeat the change.</exception>
    public Task AccessSetAsync(
        string document,
        string previous,
        CancellationToken cancellationToken = default
    ) =>
        CallAsync(
            new("ACCESS.SET", new() { ["document"] = document, ["previous"] = previous })
            {
                Retries = false,
            },
            cancellationToken
        );

    /// <summary>Sends a command that has no method, for example <c>CommandAsync("TASK.DELETE", [address, id])</c>.</summary>
    /// <returns>The fields of the reply.</returns>
    public async Task<JsonObject> CommandAsync(
        string name,
        IEnumerable<string>? tokens = null,
        object? fields = null,
        CancellationToken cancellationToken = default
    )
    {
        var command = new Command(
            name,
            Values.ToObject(fields, "the fields").WithoutNulls(),
            [.. tokens ?? []]
        );
        var reply = await CallAsync(command, WireJson.Default.OtherReply, cancellationToken)
            .ConfigureAwait(false);
        return reply.ToObject();
    }

    /// <summary>An ACK without a span, for consumers and the renewal of leases.</summary>
    internal async Task SettleAsync(
        string mailAddress,
        string groupName,
        IEnumerable<long> msgIds,
        AckOptions options,
        CancellationToken cancellation = default
    )
    {
        var messages = (options.Sends ?? []).Select(item => item.ToOutgoing());
        var sends = await EncodeAsync(messages, cancellation).ConfigureAwait(false);
        await AckAsync(new(mailAddress, groupName, msgIds, options, sends), cancellation)
            .ConfigureAwait(false);
    }

    /// <summary>
    /// Messages for the field <c>sends</c> of a request. Each gets its span here.
    /// </summary>
    internal async Task<JsonObject[]> EncodeAsync(
        IEnumerable<Outgoing> messages,
        CancellationToken cancellation
    )
    {
        List<JsonObject> items = [];
        foreach (var message in messages)
        {
            using var span = Spans.StartSend(message);
            items.Add(await EncodeAsync(message.SentIn(span), cancellation).ConfigureAwait(false));
        }
        return [.. items];
    }

    /// <summary>One element of <c>sends</c>, with the trace context that it has.</summary>
    internal async Task<JsonObject> EncodeAsync(Outgoing message, CancellationToken cancellation)
    {
        var address = await VerifyAsync(message.Address, cancellation).ConfigureAwait(false);
        var session = await ResolveAsync(message.Options.Session ?? "", cancellation)
            .ConfigureAwait(false);
        var (payload, headers) = message
            .At(address)
            .InSession(session)
            .Encode(Values, Sealer, msgId: null);
        return Wire.SendItem(address, payload.Span, headers);
    }

    /// <summary>Sends a message. It is encoded and sealed once for all attempts.</summary>
    internal Task<SentReply> PostAsync(Outgoing message, CancellationToken cancellation) =>
        Spans.IsEnabled
            ? PostInSpanAsync(message, cancellation)
            : StoreAsync(message, cancellation);

    private async Task<SentReply> PostInSpanAsync(Outgoing message, CancellationToken cancellation)
    {
        using var span = Spans.StartSend(message);
        try
        {
            var reply = await StoreAsync(message.SentIn(span), cancellation).ConfigureAwait(false);
            span?.OnSent(message.At(KnownAddress(message.Address)), reply);
            return reply;
        }
        catch (Mq9Exception failure)
        {
            span?.SetError(failure.Code);
            throw;
        }
    }

    private Task<SentReply> StoreAsync(Outgoing message, CancellationToken cancellation)
    {
        var session = message.Options.Session ?? "";
        message =
            NeedsLookup(message.Address) || NeedsLookup(session) ? message.Frozen(Values) : message;
        return AtMailboxAsync(message.Address, ToAsync, cancellation);

        Task<SentReply> ToAsync(string address) =>
            session.Length == 0
                ? SendAsync(message.At(address))
                : InTurnAsync(
                    session,
                    resolved => SendAsync(message.At(address).InSession(resolved)),
                    cancellation
                );

        Task<SentReply> SendAsync(Outgoing resolved)
        {
            var (payload, headers) = resolved.Encode(Values, Sealer, Ids.Next());
            var request = new Request(resolved.Subject, payload, headers)
            {
                IsPayloadBorrowed = Values.BytesOf(resolved.Value) is not null,
            };
            var wait = resolved.IsCapability ? ModelWaits * Timeout : default;
            return RequestAsync(
                NewAttempts(wait, retries: true, cancellation),
                () => request,
                WireJson.Default.SentReply
            );
        }
    }

    internal async Task<Fetched> FetchLeasedAsync(
        string mailAddress,
        FetchOptions options,
        CancellationToken cancellation
    )
    {
        var wait = Clock.Bounded(options.MaxWait);
        var config = new JsonObject
        {
            ["num_msgs"] = options.NumMsgs,
            ["max_wait_ms"] = Wire.Milliseconds(wait),
            ["ack_wait_ms"] = Wire.Milliseconds(options.AckWait),
            ["stream"] = false, // one reply with JSON
            ["fence"] = Wire.Optional(options.Fence),
            ["hold"] = Wire.Optional(options.Hold),
            ["worker"] = options.Worker,
            ["version"] = options.Version,
            ["journal"] = options.Version is null ? null : Journal.Format,
        };
        var start =
            options.FromId is not null ? Deliver.FromId
            : options.FromTime is not null ? Deliver.FromTime
            : Deliver.Earliest;
        var body = new JsonObject
        {
            ["group_name"] = Wire.Optional(options.GroupName),
            ["deliver"] = Words.Of(options.Deliver ?? start),
            ["force_deliver"] = options.ForceDeliver,
            ["from_id"] = options.FromId,
            ["from_time"] = options.FromTime?.ToUnixTimeMilliseconds(),
            ["tags"] = Wire.Tags(options.Tags, options.FixedTags),
            ["encoding"] = "base64",
            ["config"] = config.WithoutNulls(),
        };
        // A lost response may have leased messages to this connection. Without `hold`, the reply
        // contains them again. But such a FETCH also ends the leases that a busy consumer has just
        // renewed, which costs their messages an attempt. That consumer relies on the broker to
        // recognize the repeated reply subject.
        var command = new Command("MSG.FETCH", body, mailAddress)
        {
            Wait = wait,
            OnResponseLost = () =>
            {
                if (options.IsBusy?.Invoke() != true)
                {
                    config.Remove("hold");
                }
            },
        };
        var reply = await CallAsync(command, WireJson.Default.MessagesReply, cancellation)
            .ConfigureAwait(false);
        var messages = FetchedMessages(
            reply,
            KnownAddress(mailAddress),
            !string.IsNullOrEmpty(options.GroupName)
        );
        var lease = options.AckWait ?? Reply.Duration(reply.AckWaitMs / 1000.0);
        return new(messages, lease ?? Lease.DefaultLength)
        {
            IsComplete = reply.LastMsgId is not null,
        };
    }

    /// <summary>The messages of a FETCH, with the complete ids of their tasks.</summary>
    internal Message[] FetchedMessages(MessagesReply reply, string mailAddress, bool hasGroup) =>
        MessagesOf(reply, mailAddress, $"{Wire.PublicAddress(mailAddress)}/", hasGroup);

    internal async Task AckAsync(Acknowledgement ack, CancellationToken cancellation)
    {
        var (options, sends) = (ack.Options, Wire.List(ack.Sends.Select(item => item.DeepClone())));
        var body = new JsonObject
        {
            ["group_name"] = ack.GroupName,
            ["mail_address"] = ack.MailAddress,
            ["mode"] = "single",
            ["outcome"] = options.Outcome == Outcome.Done ? null : Words.Of(options.Outcome),
            ["nack"] = Wire.Optional(options.Outcome is not (Outcome.Done or Outcome.Working)),
            ["reason"] = Wire.Reason(options.Reason),
            ["raised"] = options.Raised,
            ["traceback"] = options.Traceback,
            ["delay"] = Wire.Seconds(options.Delay),
            ["at"] = Wire.Moment(options.At),
            ["fence"] = Wire.Optional(options.Fence),
            ["ack_wait_ms"] = Wire.Milliseconds(options.AckWait),
            ["sends"] = sends,
        };
        var batches = ack.MsgIds.Chunk(AckIdsMax).ToArray();
        if (sends is not null && batches.Length != 1)
        {
            throw Errors.InvalidRequest($"an ACK with sends needs 1 to {AckIdsMax} ids");
        }
        var needsId = body["fence"] is not null && options.Outcome != Outcome.Working;
        DeliveryLostException? lost = null;
        foreach (var batch in batches)
        {
            body["msg_id"] = batch[^1]; // the broker's fast path needs it too
            body["msg_ids"] = Wire.List(batch.Select(JsonNode? (msgId) => msgId));
            try
            {
                await (
                    needsId ? _ackIds.WithIdAsync(body, Ids.Next(), SendAsync) : SendAsync(null)
                ).ConfigureAwait(false);
            }
            catch (DeliveryLostException failure)
            {
                lost = failure; // the remaining requests may contain ids that the broker can acknowledge
            }
        }
        if (lost is not null)
        {
            throw lost;
        }

        Task SendAsync(string? msgId) =>
            CallAsync(new("MSG.ACK", body, ack.MailAddress) { MsgId = msgId }, cancellation);
    }

    private Command ModelCommand(string name, JsonObject body) =>
        new(name, body) { Wait = ModelWaits * Timeout };

    internal Command RegisterCommand(JsonObject card) =>
        ModelCommand("AGENT.REGISTER", OwnAgents.WithOwner(card));

    /// <summary>Sends a command about an agent. The agent key gives the token of a forgotten one.</summary>
    private async Task CallAsOwnerAsync(
        Func<JsonObject, Command> command,
        JsonObject body,
        CancellationToken cancellation
    )
    {
        body = OwnAgents.WithOwner(body);
        if (OwnAgents.HasForgotten)
        {
            await RecallAsync(body, cancellation).ConfigureAwait(false);
        }
        await CallAsync(command(body), cancellation).ConfigureAwait(false);
    }

    private async Task RecallAsync(JsonObject body, CancellationToken cancellation)
    {
        var address =
            Wire.Optional(body["mailbox"]?.ToString())
            ?? await VerifyAsync($"{body["name"]}", cancellation).ConfigureAwait(false);
        if (address is "" || address.Contains('@'))
        {
            return;
        }
        try
        {
            await OpenWithKeyAsync(address, cancellation).ConfigureAwait(false);
        }
        catch (RequestException) // the name of a new agent can be an invalid address
        {
            return;
        }
        if (OwnAgents.Has(address))
        {
            body["mailbox"] = OwnAgents.Complete(address);
        }
    }

    internal Task<Reply> CallAsync(Command command, CancellationToken cancellation) =>
        CallAsync(command, WireJson.Default.Reply, cancellation);

    /// <summary>Sends a command for the mailbox that an address or the name of an agent means.</summary>
    internal Task<T> CallAsync<T>(
        Command command,
        JsonTypeInfo<T> type,
        CancellationToken cancellation
    )
        where T : Reply =>
        command.Tokens is [{ } text, .. var rest]
            ? AtMailboxAsync(
                text,
                to => CallWithKeyAsync(command with { Tokens = [to, .. rest] }, type, cancellation),
                cancellation
            )
            : CallWithKeyAsync(command, type, cancellation);

    /// <summary>
    /// Sends a command. A mailbox that does not seem to exist may belong to an agent of another program of this user.
    /// </summary>
    private async Task<T> CallWithKeyAsync<T>(
        Command command,
        JsonTypeInfo<T> type,
        CancellationToken cancellation
    )
        where T : Reply
    {
        if (command.Tokens.Length > 0 || command.Name == "MAILBOX.CREATE") // the fields of other commands can be a card
        {
            await ResolveAsync(command.Body, cancellation).ConfigureAwait(false);
        }
        var used = command.Tokens is [{ } first, ..] ? OwnAgents.Complete(first) : null;
        try
        {
            return await CallExactlyAsync(command, type, cancellation).ConfigureAwait(false);
        }
        catch (NotFoundException missing)
            when (missing.Code == "MAILBOX_NOT_FOUND" && command.Tokens is [var address, ..])
        {
            ForgetRecipients(command.Body);
            var isOpened = await OpenWithKeyAsync(address, cancellation).ConfigureAwait(false);
            // A concurrent call may have found the token.
            if (!isOpened && OwnAgents.Complete(address) == used)
            {
                throw;
            }
            return await CallExactlyAsync(command, type, cancellation).ConfigureAwait(false);
        }
    }

    /// <summary>
    /// Returns the state of a mailbox, or null if the mailbox does not exist, or is not for this
    /// client. This does not try the agent key.
    /// </summary>
    internal async Task<MailboxInfo?> FindMailboxAsync(
        string address,
        CancellationToken cancellation
    )
    {
        try
        {
            var reply = await CallExactlyAsync(
                    new("MAILBOX.INFO", [], address),
                    WireJson.Default.MailboxReply,
                    cancellation
                )
                .ConfigureAwait(false);
            return reply.ToInfo();
        }
        catch (RequestException failure) when (failure is NotFoundException or ForbiddenException)
        {
            return null;
        }
    }

    /// <summary>The messages for the program: opened, and with their context.</summary>
    private Message[] MessagesOf(
        MessagesReply reply,
        string address,
        string taskPrefix,
        bool hasGroup
    ) => Array.ConvertAll(reply.Messages ?? [], each =>
        {
            var message =
                each?.ToMessage(this, taskPrefix)
                ?? throw Errors.InvalidRequest("the reply contains an empty message");
            message.GivenAddress = address;
            Sealer.OpenMessage(message, address, hasGroup);
            MessageContext.Take(message);
            return message;
        });

    /// <summary>Whether the agent key opens this mailbox. Then all further commands use it.</summary>
    internal async Task<bool> OpenWithKeyAsync(string address, CancellationToken cancellation)
    {
        if (OwnAgents.Complete(address).Contains('~') || AgentKey.Known() is not { } key)
        {
            return false;
        }
        foreach (var complete in OwnAgents.DerivedAddresses(key, address))
        {
            if (await FindMailboxAsync(complete, cancellation).ConfigureAwait(false) is not null)
            {
                OwnAgents.Open(complete);
                return true;
            }
        }
        return false;
    }

    private async Task<T> CallExactlyAsync<T>(
        Command command,
        JsonTypeInfo<T> type,
        CancellationToken cancellation
    )
        where T : Reply
    {
        var subject = Wire.Subject(
            command.Name,
            command.Tokens is [{ } first, .. var rest]
                ? [OwnAgents.Complete(first), .. rest]
                : command.Tokens
        );
        var headers = command.MsgId is null
            ? null
            : new Dictionary<string, string> { [Wire.MsgIdHeader] = command.MsgId };
        if (command.Object is { } reference)
        {
            (headers ??= [])[Reference.Header] = reference.HeaderValue;
        }
        if (command.Files is { } files)
        {
            (headers ??= [])[FileFields.Header] = files;
        }
        if (command.Declarations is { } declarations)
        {
            foreach (var declared in declarations)
            {
                (headers ??= [])[declared.Key] = declared.Value;
            }
        }
        if (command.LeaseId is { } leaseId)
        {
            (headers ??= [])[Heartbeats.LeaseHeader] = leaseId;
        }
        if (RequestIds.IsNeededFor(command.Name))
        {
            (headers ??= [])[RequestIds.Header] = RequestIds.Next();
        }
        var attempts = NewAttempts(command.Wait, command.Retries, cancellation);
        var (start, isRepeated) = (Clock.Now, false);
        // Not MSG.CANCEL: the broker remembers a cancellation, so "not found" for a repeated one means that it was too late.
        var isRemoval =
            command.Name
            is "MAILBOX.REMOVE"
                or "GROUP.REMOVE"
                or "MSG.DELETE"
                or "AGENT.UNREGISTER"
                or "SCHEDULE.REMOVE"
                or "WEBHOOK.REMOVE";
        try
        {
            return await RequestAsync(attempts, NextRequest, type).ConfigureAwait(false);
        }
        catch (NotFoundException missing)
            when (attempts.HasLostResponse && isRemoval && missing.Code != "MAILBOX_NOT_FOUND")
        {
            return Reply.Decode("{}"u8, type); // an earlier attempt has removed the object
        }
        catch (NotFoundException)
            when (attempts.HasLostResponse && command.Name == "MAILBOX.REMOVE")
        {
            return await OpenWithKeyAsync(command.Tokens[0], cancellation).ConfigureAwait(false)
                ? await CallExactlyAsync(command, type, cancellation).ConfigureAwait(false) // no attempt had the complete address
                : Reply.Decode("{}"u8, type);
        }
        catch (AlreadyExistsException exists) when (attempts.HasLostResponse)
        {
            throw new AlreadyExistsException(
                exists.Code,
                $"{exists.Text}; the response of an earlier attempt was lost, and that attempt may have created the mailbox"
            );
        }

        Request NextRequest()
        {
            if (attempts.HasLostResponse)
            {
                command.OnResponseLost?.Invoke();
            }
            var body = isRepeated ? command.BodyAfter(Clock.Now - start) : command.Body;
            isRepeated = true;
            return new(subject, Wire.Body(body), headers);
        }
    }

    private Attempts NewAttempts(TimeSpan wait, bool retries, CancellationToken cancellation) =>
        _isClosing.IsSet
            ? throw Errors.InvalidRequest("the client is closed")
            : new(WithinLimit(_timeout + wait), Connection.Congestion, cancellation)
            {
                Retries = retries,
                Owner = _owner,
            };

    private TimeSpan WithinLimit(TimeSpan time) =>
        _limit is { } end ? Clock.Min(time, Clock.Until(end) + LastReply) : time;

    private Task<T> RequestAsync<T>(Attempts attempts, Func<Request> request, JsonTypeInfo<T> type)
        where T : Reply =>
        attempts.RunAsync(
            () => Connection.RequestAsync(attempts, request()),
            reply => Reply.Decode(reply.Span, type)
        );
}

/// <summary>An ACK for exactly these messages, with encoded messages that the broker stores in the same commit.</summary>
internal sealed record Acknowledgement(
    string MailAddress,
    string GroupName,
    IEnumerable<long> MsgIds,
    AckOptions Options,
    IReadOnlyList<JsonObject> Sends
);
