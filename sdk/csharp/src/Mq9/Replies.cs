using System.Globalization;
using System.Text;
using System.Text.Json;
using System.Text.Json.Nodes;
using System.Text.Json.Serialization;
using System.Text.Json.Serialization.Metadata;
using Mq9.Nats;
using Mq9.Objects;
using Mq9.Runs;
using Mq9.Sealing;

namespace Mq9;

/// <summary>The JSON of the protocol. The compiler generates its readers, so they need no reflection.</summary>
[JsonSourceGenerationOptions(
    PropertyNamingPolicy = JsonKnownNamingPolicy.SnakeCaseLower,
    GenerationMode = JsonSourceGenerationMode.Metadata,
    MaxDepth = Values.DepthMax + 8
)] // a reply contains values of programs
[JsonSerializable(typeof(ServerInfo))]
[JsonSerializable(typeof(RawJson))]
[JsonSerializable(typeof(Reply))]
[JsonSerializable(typeof(OtherReply))]
[JsonSerializable(typeof(MailboxesReply))]
[JsonSerializable(typeof(SentReply))]
[JsonSerializable(typeof(ExclusionReply))]
[JsonSerializable(typeof(RoutingReply))]
[JsonSerializable(typeof(MessagesReply))]
[JsonSerializable(typeof(TasksReply))]
[JsonSerializable(typeof(ScanReply))]
[JsonSerializable(typeof(WatchReply))]
[JsonSerializable(typeof(TreeReply))]
[JsonSerializable(typeof(PartsReply))]
[JsonSerializable(typeof(GroupReply))]
[JsonSerializable(typeof(DueReply))]
[JsonSerializable(typeof(SchedulesReply))]
[JsonSerializable(typeof(WebhookReply))]
[JsonSerializable(typeof(MessageContext))]
[JsonSerializable(typeof(Head))]
[JsonSerializable(typeof(Reference))]
[JsonSerializable(typeof(ObjectReply))]
internal sealed partial class WireJson : JsonSerializerContext;

/// <summary>A JSON value that is written unchanged.</summary>
[JsonConverter(typeof(Converter))]
internal sealed record RawJson(JsonElement Json)
{
    internal sealed class Converter : JsonConverter<RawJson>
    {
        public override RawJson Read(
            ref Utf8JsonReader reader,
            Type typeToConvert,
            JsonSerializerOptions options
        ) => new(JsonElement.ParseValue(ref reader));

        public override void Write(
            Utf8JsonWriter writer,
            RawJson value,
            JsonSerializerOptions options
        ) => value.Json.WriteTo(writer);
    }
}

/// <summary>What all replies have.</summary>
internal record Reply
{
    public string? Error { get; set; }

    public JsonElement Code { get; set; }

    public string? ErrorCode { get; set; }

    /// <summary>The time until a retry. Only the refusal of a rate limit has it.</summary>
    public double? RetryAfterMs { get; set; }

    /// <summary>The task token. Only the reply to TASK.TOKEN has it.</summary>
    public string? Token { get; set; }

    /// <summary>Decodes a reply. Throws the error that it contains.</summary>
    public static T Decode<T>(ReadOnlySpan<byte> data, JsonTypeInfo<T> type)
        where T : Reply
    {
        T? reply;
        try
        {
            reply = JsonSerializer.Deserialize(data, type);
        }
        catch (JsonException failure)
        {
            throw Errors.InvalidRequest(
                $"the reply has an unknown form at {failure.Path}; is this an mq9 broker?"
            );
        }
        if (reply is not { Error.Length: > 0 })
        {
            return reply
                ?? throw Errors.InvalidRequest(
                    "the reply is not a JSON object; is this an mq9 broker?"
                );
        }
        var code = reply.Code.ValueKind switch
        {
            JsonValueKind.String => reply.Code.GetString(),
            JsonValueKind.Number when reply.Code.TryGetInt32(out var status) => Errors.CodeOf(
                status
            ),
            _ => null,
        };
        code = Wire.Optional(reply.ErrorCode) ?? Wire.Optional(code) ?? "UNKNOWN";
        if (code == NotFoundException.NoAgent)
        {
            var candidates = JsonSerializer
                .Deserialize(data, WireJson.Default.RoutingReply)
                ?.Candidates;
            throw new NotFoundException(code, reply.Error) { Candidates = candidates ?? [] };
        }
        var error = Errors.Create(code, reply.Error);
        error.RetryAfter = Duration(reply.RetryAfterMs / 1000);
        throw error;
    }

    /// <summary>A time in milliseconds since 1970. Later times than .NET has become its last one.</summary>
    public static DateTimeOffset Time(double ms) =>
        DateTimeOffset.FromUnixTimeMilliseconds(
            (long)Math.Clamp(ms, 0, DateTimeOffset.MaxValue.ToUnixTimeMilliseconds())
        );

    /// <summary>Converts a time that is 0 or absent if it never comes.</summary>
    public static DateTimeOffset? OptionalTime(double? ms) => ms > 0 ? Time(ms.Value) : null;

    public static TimeSpan? Duration(double? seconds) =>
        seconds > 0 ? TimeSpan.FromSeconds(Math.Min(seconds.Value, 9e11)) : null;
}

/// <summary>A reply with any fields.</summary>
internal sealed record OtherReply : Reply
{
    [JsonExtensionData]
    public Dictionary<string, JsonElement> Fields { get; set; } = [];

    public JsonObject ToObject() =>
        new(
            Fields
                .Select(each =>
                    KeyValuePair.Create(
                        each.Key,
                        JsonNode.Parse(each.Value.GetRawText(), null, Values.Reading)
                    )
                )
                .Prepend(new("error", ""))
        );
}

internal sealed record WireGroup(string? Name, long Lag, long Unacked, double? UsedAt);

internal sealed record MailboxReply(
    string? MailAddress,
    bool? IsNew,
    double? Ttl,
    double? ExpiresAt,
    double? CreatedAt,
    string? Desc,
    bool Public,
    string? Storage,
    int MaxDeliver,
    string? DeadLetter,
    long Messages,
    long Delayed,
    long Bytes,
    long LastMsgId,
    WireGroup[]? Groups,
    long RemovedMsgId,
    string? Retention,
    double? GroupKeep,
    string? Agent,
    int KeyLimit,
    double RateLimit,
    bool HoldKey,
    DeliveryPauseFields? DeliveryPause,
    int OvertakeLimit,
    double? AttemptTimeout,
    double? AckWait,
    double[]? RetryDelay,
    double? TaskKeep,
    bool IsAgentName
) : Reply
{
    public Mailbox ToMailbox() =>
        new(MailAddress ?? "", IsNew ?? true, Duration(Ttl), OptionalTime(ExpiresAt * 1000));

    public MailboxInfo ToInfo() =>
        new(
            MailAddress ?? "",
            Duration(Ttl),
            OptionalTime(ExpiresAt * 1000),
            OptionalTime(CreatedAt * 1000),
            Desc ?? "",
            Public,
            Storage ?? "",
            MaxDeliver,
            DeadLetter ?? "",
            Messages,
            Delayed,
            Bytes,
            LastMsgId,
            [
                .. (Groups ?? []).Select(each => new GroupInfo(
                    each.Name ?? "",
                    each.Lag,
                    each.Unacked,
                    OptionalTime(each.UsedAt * 1000)
                )),
            ],
            RemovedMsgId,
            Retention ?? "",
            Duration(GroupKeep),
            Agent ?? ""
        )
        {
            KeyLimit = KeyLimit,
            HoldKey = HoldKey,
            DeliveryPause = DeliveryPause?.ToPause(),
            RateLimit = RateLimit,
            OvertakeLimit = OvertakeLimit,
            AttemptTimeout = Duration(AttemptTimeout),
            AckWait = Duration(AckWait),
            TaskKeep = Duration(TaskKeep),
            RetryDelay =
            [
                .. (RetryDelay ?? []).Select(seconds => Duration(seconds) ?? TimeSpan.Zero),
            ],
        };
}

internal sealed record MailboxesReply(MailboxReply[]? Mailboxes, string? Next) : Reply;

internal sealed record SentReply(
    long MsgId,
    bool Duplicate,
    bool Quarantined,
    string? Task,
    string? MailAddress,
    string? DelayId
) : Reply
{
    public Receipt ToReceipt() =>
        new(MsgId, Duplicate, Quarantined)
        {
            DelayId = DelayId ?? "",
            MailAddress = MailAddress ?? "",
        };
}

internal sealed record RoutingReply(
    string? Capability,
    double MinConfidence,
    string? Agent,
    string? MailAddress,
    double Confidence,
    string? Reason,
    RoutingCandidate[]? Candidates
) : Reply
{
    public Routing ToRouting() =>
        new(
            Capability ?? "",
            MinConfidence,
            Agent ?? "",
            MailAddress ?? "",
            Confidence,
            Reason ?? "",
            Candidates ?? []
        );
}

/// <summary>The reply to a FETCH or a QUERY, with the length of the lease if there is one.</summary>
internal sealed record MessagesReply(
    WireMessage?[]? Messages,
    long? AckWaitMs,
    long? Next = null,
    long? LastMsgId = null,
    long? EndId = null
) : Reply;

/// <summary>One message of a reply.</summary>
internal sealed record WireMessage(
    long? MsgId,
    string? Payload,
    string? PayloadEncoding,
    string? Priority,
    double? CreateTime,
    long? CreateTimeMs,
    Dictionary<string, string>? Headers,
    string? Key,
    string[]? Tags,
    int? Deliveries,
    double? ExpiresAt,
    string? Fence,
    string? Task
)
{
    // These headers became properties of the message, or were instructions for the broker. The sender set all others.
    private static readonly HashSet<string> ProtocolHeaders = new(StringComparer.OrdinalIgnoreCase)
    {
        "mq9-msg-id",
        "mq9-priority",
        "mq9-create-time",
        "mq9-deliveries",
        "mq9-expires-at",
        "mq9-key",
        "mq9-tags",
        "mq9-delay",
        "mq9-ttl",
        "mq9-count",
        "mq9-reply",
        "mq9-fence",
        "mq9-task",
        "mq9-attempt",
        "mq9-task-group",
    };

    /// <summary>The payload if it has arrived without an encoding.</summary>
    private ReadOnlyMemory<byte>? Content { get; init; }

    /// <summary>A message of a window, whose fields are headers.</summary>
    public static WireMessage Pushed(Frame frame)
    {
        var headers = frame.Headers();
        var tags = Text("mq9-tags")
            ?.Split(',', StringSplitOptions.TrimEntries | StringSplitOptions.RemoveEmptyEntries);
        return new(
            Number("mq9-msg-id"),
            null,
            null,
            Text("mq9-priority"),
            null,
            Number("mq9-create-time"),
            headers,
            Text("mq9-key"),
            tags,
            (int?)Number("mq9-deliveries"),
            Number("mq9-expires-at"),
            Text("mq9-fence"),
            Text("mq9-task")
        )
        {
            Content = frame.Payload,
        };

        string? Text(string name) => headers.GetValueOrDefault(name);

        long? Number(string name) =>
            long.TryParse(Text(name), CultureInfo.InvariantCulture, out var number) ? number : null;
    }

    /// <summary>The inverse of <see cref="ToMessage"/>.</summary>
    public static JsonObject From(Message message) =>
        new()
        {
            ["msg_id"] = message.MsgId,
            ["payload"] = Convert.ToBase64String(message.Payload.Span),
            ["priority"] = Words.Of(message.Priority),
            ["create_time_ms"] = message.CreateTime.ToUnixTimeMilliseconds(),
            ["headers"] = Wire.Object(MessageContext.Restore(message)),
            ["key"] = message.Key,
            ["tags"] = Wire.List(message.Tags) ?? [],
            ["task"] = message.TaskId,
        };

    /// <summary>
    /// Returns the payload as bytes. Without an encoding, the payload is base64, as in the
    /// published SDK.
    /// </summary>
    public byte[] DecodePayload()
    {
        try
        {
            return PayloadEncoding == "text"
                ? Encoding.UTF8.GetBytes(Payload ?? "")
                : Convert.FromBase64String(Payload ?? "");
        }
        catch (FormatException)
        {
            throw Errors.InvalidRequest("the reply contains a payload that is not base64");
        }
    }

    public IReadOnlyDictionary<string, string> SenderHeaders()
    {
        Dictionary<string, string>? own = null;
        foreach (var (name, value) in Headers ?? [])
        {
            if (!ProtocolHeaders.Contains(name))
            {
                (own ??= new(StringComparer.OrdinalIgnoreCase))[name] = value;
            }
        }
        return own ?? Wire.NoHeaders;
    }

    /// <summary>The prefix makes the complete id from the id that a task has in its mailbox.</summary>
    public Message ToMessage(Mq9Client client, string taskPrefix = "") =>
        new()
        {
            MsgId =
                MsgId ?? throw Errors.InvalidRequest("the reply contains a message without an id"),
            Payload = Content ?? DecodePayload(),
            Priority = Words.ToPriority(Priority),
            CreateTime = Reply.Time(CreateTimeMs ?? (CreateTime * 1000) ?? 0),
            Headers = SenderHeaders(),
            Key = Wire.Optional(Key),
            Tags = Tags ?? [],
            Deliveries = Deliveries ?? 0,
            ExpiresAt = Reply.OptionalTime(ExpiresAt * 1000),
            Fence = Fence ?? "",
            TaskId = string.IsNullOrEmpty(Task) ? "" : taskPrefix + Task,
            Attempt = int.TryParse(
                Headers?.GetValueOrDefault("mq9-attempt"),
                CultureInfo.InvariantCulture,
                out var count
            )
                ? count
                : 0,
            Client = client,
        };
}

internal sealed record WireEvent(
    long Generation,
    string? State,
    long TimeMs,
    string? Reason,
    JsonElement? Event,
    WireMessage? Message
);

internal sealed record TaskReply(
    string? Task,
    string? State,
    long Generation,
    int Attempt,
    long CreatedMs,
    long UpdatedMs,
    long? DeadlineMs,
    string? Reason,
    string? Session,
    JsonElement? Result,
    string? MovedTo,
    WireEvent[]? Events,
    long? DueMs,
    bool ResultObject,
    bool ResultFiles,
    WireWaiting? Waiting,
    WireMessage? Input,
    WireAttempt[]? Attempts,
    RoutingReply? Routing,
    string? MsgId,
    string[]? Tags,
    string[]? Running,
    string? InputPreview,
    int FailedAttempts,
    int Warnings,
    WireSignal[]? UnreadSignals,
    long? QuestionId,
    bool Resumed,
    bool Raised,
    long Steps,
    WireAnswered[]? Answers
) : Reply
{
    public Mq9TaskStatus ToStatus(string id) =>
        new(
            id,
            Words.ToState(State),
            Generation,
            Attempt,
            Time(CreatedMs),
            Time(UpdatedMs),
            OptionalTime(DeadlineMs),
            Reason ?? "",
            Session ?? "",
            Values.FromJson(Result)
        )
        {
            Due = OptionalTime(DueMs),
            ResultObject = (ResultObject && !Sealer.IsSealed(Result)) || IsPassedOn,
            ResultFiles = ResultFiles && !IsPassedOn,
            Waiting = Waiting?.Text ?? "",
            WaitingCode = Waiting?.Code ?? "",
            MsgId = MsgId ?? "",
            Tags = Tags ?? [],
            Running = Running ?? [],
            InputPreview = InputPreview ?? "",
            FailedAttempts = FailedAttempts,
            Warnings = Warnings,
            Pause = Waiting?.ToPause(),
            UnreadSignals = UnreadSignals?.Select(ToUnread).ToArray() ?? [],
            QuestionId = QuestionId,
            Answers = Answers?.Select(each => each.ToRecord()).ToArray() ?? [],
            Routing = Routing?.ToRouting(),
        };

    /// <summary>Whether the whole result is a file of another task.</summary>
    private bool IsPassedOn => ResultFiles && !ResultObject && Reference.Is(Result);

    private static UnreadSignal ToUnread(WireSignal signal) =>
        new(signal.Number, signal.Name ?? "", Time(signal.TimeMs));
}

internal sealed record TasksReply(TaskReply[]? Tasks, string? Next) : Reply;
