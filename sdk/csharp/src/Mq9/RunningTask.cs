using System.Runtime.CompilerServices;
using System.Runtime.ExceptionServices;
using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Objects;
using Mq9.Sealing;

namespace Mq9;

/// <summary>What a function can do while it processes a message: save its state, report, emit, ask, and send.</summary>
/// <remarks>
/// If the message belongs to no task, no caller sees its progress and output or answers a question, and saving has no effect.
/// If it is sealed, the events, the parts and the result are sealed for the caller, and the snapshot for this agent.
/// </remarks>
public sealed partial class RunningTask
{
    private const int ReferenceBytes = 1024; // a smaller snapshot gains nothing as an object
    private const string RecordKey = "$mq9"; // distinguishes a TaskRecord from the snapshot of a function

    private static readonly TimeSpan RoomLimit = TimeSpan.FromHours(1); // how long a result waits for a broker that is full

    private readonly CancellationTokenSource _stop = new();
    private readonly List<Outgoing> _sends = [];
    private readonly HashSet<JsonElement[]> _answered = []; // the questions that this run has asked again
    private JsonElement[][] _questions = []; // as in TaskRecord
    private JsonElement? _snapshot;

    internal RunningTask(Consumer consumer, Message message)
    {
        (Consumer, Delivered, Message, Id) = (consumer, message, message, message.TaskId);
        Output = Id.Length > 0 ? new(this) : null;
        LimitEnd = TimeLimits.Of(message) is { } limit ? consumer.LeaseOf(message)?.Arrived + limit : null;
    }

    /// <summary>The id of the task, or an empty text for an ordinary message.</summary>
    public string Id { get; }

    /// <summary>The first message of the task.</summary>
    public Message Message { get; private set; }

    /// <summary>Whether this or an earlier run has saved a value other than null.</summary>
    public bool HasSnapshot => Values.FromJson(_snapshot) is not null;

    internal Consumer Consumer { get; }

    /// <summary>The message that the broker has delivered: the first one, or an answer.</summary>
    internal Message Delivered { get; }

    /// <summary>The id of the task in its mailbox.</summary>
    internal string Name => Id[(Id.LastIndexOf('/') + 1)..];

    /// <summary>Null for an ordinary message. Flush it before the attempt ends, because the broker rejects later parts.</summary>
    internal PartSender? Output { get; }

    /// <summary>When the time limit of the attempt ends, if it has one.</summary>
    internal TimeSpan? LimitEnd { get; }

    internal CancellationToken Stopping => _stop.Token;

    /// <summary>The function has asked a question, and the task waits without a worker.</summary>
    internal bool IsSuspended { get; private set; }

    /// <summary>The message and the snapshot belong together, so the function may run.</summary>
    internal bool IsLoaded { get; private set; }

    /// <summary>The function has ended.</summary>
    internal bool HasEnded { get; set; }

    private Mq9Client Client => Consumer.Client;

    private string MailAddress => Client.KnownAddress(Consumer.MailAddress);

    /// <summary>The first message, as in <see cref="Message.As{T}"/>. This also loads a file of up to 256 MiB.</summary>
    /// <exception cref="JsonException">The value does not have this type.</exception>
    public Task<T> InputAsync<T>(CancellationToken cancellationToken = default) => Message.LoadAsync<T>(cancellationToken);

    /// <summary>What this or an earlier run has saved, or the default of the type.</summary>
    public T? Snapshot<T>() => HasSnapshot ? Client.Values.Convert<T>(Values.FromJson(_snapshot)) : default;

    /// <summary>Stores the state of the work, which JSON can represent. After a crash, the next run gets it.</summary>
    public async Task SaveAsync(object? snapshot, CancellationToken cancellationToken = default)
    {
        CheckRunning();
        _snapshot = Client.Values.ToJson(snapshot, "snapshot");
        if (Id.Length > 0)
        {
            var stored = _questions.Length > 0 ? Record(_questions) : _snapshot;
            var sends = await TakeSendsAsync().ConfigureAwait(false);
            await UpdateAsync(new() { ["snapshot"] = Wire.Raw(stored), ["sends"] = Wire.List(sends) }, cancellationToken)
                .ConfigureAwait(false);
        }
    }

    /// <summary>Tells everyone who watches the task how far it is. The value is anything that JSON can represent.</summary>
    public async Task ProgressAsync(object? value, CancellationToken cancellationToken = default)
    {
        CheckRunning();
        var progress = Client.Values.ToJson(value, "progress");
        if (Id.Length > 0)
        {
            await UpdateAsync(new() { ["event"] = Wire.Raw(progress) }, cancellationToken).ConfigureAwait(false);
        }
    }

    /// <summary>Adds a part to the live output of the task, for example some words of a model.</summary>
    /// <remarks>
    /// This never waits, and any thread can call it. The value is anything that JSON can represent, up to 64 KiB. The broker does
    /// not store parts on its disk, so the result must be complete without them.
    /// </remarks>
    /// <exception cref="OperationCanceledException">The function must stop.</exception>
    /// <seealso cref="Mq9Task.StreamAsync(CancellationToken)"/>
    public void Emit(object? value)
    {
        Stopping.ThrowIfCancellationRequested();
        CheckRunning();
        var part = Wire.Raw(Client.Values.ToJson(value, "part"));
        if (Output is not null && Delivered.Head is { } delivered)
        {
            var head = Head.Now("part", delivered.To, Head.NewId()) with { Re = Message.SealedId };
            part = Client.Sealer.SealValue(Message.Sender, head, Wire.Json(part).Span);
        }
        Output?.Add(part);
    }

    /// <summary>Asks the caller, and returns the answer.</summary>
    /// <remarks>
    /// The first call ends the run with an <see cref="OperationCanceledException"/>. When the answer has arrived, the function
    /// starts again, and this call returns it. So save before you ask, and ask the same question in each run. An answer of
    /// another type ends the task.
    /// </remarks>
    [OverloadResolutionPriority(1)]
    public Task<T> AskAsync<T>(object? question, CancellationToken cancellationToken = default) =>
        AskAsync<T>(question, null, cancellationToken);

    /// <summary>The same with choices or a deadline. The question stays open after an answer that does not fit.</summary>
    public async Task<T> AskAsync<T>(object? question, AskOptions? options, CancellationToken cancellationToken = default)
    {
        CheckRunning();
        if (Id.Length == 0)
        {
            throw new TaskFailedException("nobody can answer, because the message was not sent with SubmitAsync");
        }
        options = options?.Expecting<T>() ?? new();
        var rules = options.ForBroker(Client.Values, isSealed: Delivered.Head is not null);
        var asked = Client.Values.ToJson(question, "question");
        foreach (var entry in _questions)
        {
            if (entry.Length > 1 && JsonElement.DeepEquals(entry[0], asked) && _answered.Add(entry)
                && options.Accepts(Client.Values, entry))
            {
                return AnswerOf<T>(entry);
            }
        }
        await Output!.FlushAsync(cancellationToken).ConfigureAwait(false);
        var body = new JsonObject
        {
            ["state"] = Words.Of(TaskState.InputRequired),
            ["event"] = Wire.Raw(asked),
            ["ask"] = rules,
            ["snapshot"] = Wire.Raw(Record([.. _questions, [asked]])),
            ["sends"] = Wire.List(await TakeSendsAsync().ConfigureAwait(false)),
        };
        await UpdateAsync(body, cancellationToken).ConfigureAwait(false);
        IsSuspended = true;
        // The broker may deliver the answer at once, and the lease of this run has ended.
        Consumer.OnReported(Delivered, isDropped: false);
        throw new OperationCanceledException("The function runs again when the answer arrives.");
    }

    /// <summary>Sends a message together with the result, or with the next snapshot. The broker stores both or nothing.</summary>
    /// <remarks>So the message arrives exactly once, even if this program crashes.</remarks>
    public void Send(string mailAddress, object? payload, SendOptions? options = null)
    {
        CheckRunning();
        var item = Outgoing.To(mailAddress, payload, options).Frozen(Client.Values);
        item.Encode(Client.Values, Client.Sealer, msgId: null); // wrong options must fail now; the address may need a request
        lock (_sends)
        {
            _sends.Add(item);
        }
    }

    /// <summary>Cancels the token of the function. Its callbacks belong to the program, so they run on another thread.</summary>
    internal void Stop() => _ = _stop.CancelAsync();

    /// <summary>Gets what an earlier run has saved. Throws NOT_SEALED if it does not belong to the message.</summary>
    internal async Task LoadAsync()
    {
        if (Id.Length > 0 && Delivered.Attempt != 1)
        {
            _snapshot = await StoredSnapshotAsync().ConfigureAwait(false);
        }
        var firstId = OpenSnapshot();
        IsLoaded = true;
        if (RecordIn(_snapshot) is not { } record)
        {
            return;
        }
        (Message, _questions, _snapshot) = (record.Message.ToMessage(Client), record.Questions, record.Snapshot);
        (Message.Sender, Message.SealedId) = (Delivered.Sender, firstId);
        MessageContext.Take(Message);
        if (_questions is [.., [var question]])
        {
            var answer = await Delivered.LoadAsync<object?>(Stopping).ConfigureAwait(false);
            _questions[^1] = answer is byte[] bytes
                ? [question, Values.Default.ToJson(Convert.ToBase64String(bytes), "answer"), JsonElement.Parse("\"base64\"")]
                : [question, Values.Default.ToJson(answer, "answer")];
            if (Delivered.Head is null && Delivered.Headers.ContainsKey("mq9-default"))
            {
                _questions[^1] = [.. _questions[^1], JsonElement.Parse("\"default\"")];
            }
        }
    }

    /// <summary>Reports the result. Returns false if the message still needs an ordinary acknowledgement.</summary>
    internal async Task<bool> CompleteAsync(object? result)
    {
        var sends = await TakeSendsAsync().ConfigureAwait(false);
        if (Id.Length > 0)
        {
            await StoreResultAsync(result, sends).ConfigureAwait(false);
        }
        else if (sends.Length > 0)
        {
            await AcknowledgeAsync(new(), sends).ConfigureAwait(false);
        }
        return Id.Length > 0 || sends.Length > 0;
    }

    /// <summary>Reports that another attempt would fail too.</summary>
    internal async Task FailAsync(TaskFailedException failure, string? traceback)
    {
        var (reason, isSealed) = (Wire.Reason(failure.Reason), Delivered.Head is not null);
        try
        {
            var shown = isSealed ? nameof(TaskFailedException) : reason;
            await EndAsync(failure.State, shown, isSealed ? reason ?? "" : null, traceback).ConfigureAwait(false);
        }
        catch (ForbiddenException refusal) when (refusal.Code == "POLICY_VIOLATION")
        {
            await EndAsync(failure.State, refusal.Text, null, null).ConfigureAwait(false);
        }
    }

    /// <summary>
    /// Stops the function when somebody cancels the task, or its deadline passes. The broker then rejects the request.
    /// </summary>
    internal async Task WatchAsync(TimeSpan pause, CancellationToken cancellation)
    {
        await Task.Delay(pause, cancellation).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        try
        {
            while (!cancellation.IsCancellationRequested && !IsSuspended)
            {
                var body = Mq9Task.WaitForEnd(Mq9Task.Wait);
                body["objects"] = true;
                await CommandAsync(new("TASK.GET", body) { Wait = Mq9Task.Wait }, cancellation).ConfigureAwait(false);
            }
        }
        catch (Mq9Exception failure) // if the function must stop for another reason, the renewal of its lease finds it
        {
            Client.Log.Verbose($"the worker does not watch a task of {Consumer.MailAddress} any more: {failure.Message}");
        }
    }

    private static TaskRecord? RecordIn(JsonElement? snapshot) =>
        snapshot is { ValueKind: JsonValueKind.Object } fields && fields.TryGetProperty(RecordKey, out var record)
            ? record.Deserialize(WireJson.Default.TaskRecord)
            : null;

    private async Task<JsonElement?> StoredSnapshotAsync()
    {
        var reply = await CommandAsync(new("TASK.GET", new() { ["limit"] = 0, ["objects"] = true }), Stopping)
            .ConfigureAwait(false);
        if (!reply.SnapshotObject)
        {
            return reply.Snapshot;
        }
        var reference = Reference.From(reply.Snapshot);
        var content = await RepeatAsync(_ => Download.LoadAsync(Client, reference, "OBJECT.GET", Stopping), Stopping)
            .ConfigureAwait(false);
        return Values.TryParse(content) ?? throw Reference.Damaged("it is not JSON");
    }

    /// <summary>A call that the function has not awaited would be lost silently.</summary>
    private void CheckRunning([CallerMemberName] string call = "")
    {
        if (HasEnded)
        {
            throw Errors.InvalidRequest($"{call} was called after the end of the function, which must await all that it starts");
        }
    }

    /// <summary>Completes the task. A file, and a value that is too large for a request, are sent by reference.</summary>
    private async Task StoreResultAsync(object? result, JsonObject[] sends)
    {
        var isSealed = Delivered.Head is not null;
        string? listed = null;
        if (result is ResultFile or Mq9File { Reference: null })
        {
            using var content = (result as ResultFile)?.Open() ?? ((Mq9File)result).Open();
            await UploadAsync(default, content, "bytes").ConfigureAwait(false);
            return;
        }
        var files = new FileFields();
        var json = files.Collect(() => Client.Values.ToJson(result, "result"));
        if (!files.IsEmpty)
        {
            (var stored, listed) = await files.StoreAsync($"{json}", () => NewUpload(isSealed), Stopping).ConfigureAwait(false);
            json = JsonElement.Parse(stored, Values.Reading);
        }
        try
        {
            await UpdateAsync(BodyWith(Wire.Raw(json)), Stopping, files: listed).ConfigureAwait(false);
        }
        catch (RequestException failure) when (failure.Code == "PAYLOAD_TOO_LARGE")
        {
            var (content, type) = Values.ContentOf(Values.FromJson(json));
            await UploadAsync(content, Stream.Null, type).ConfigureAwait(false);
        }

        async Task UploadAsync(ReadOnlyMemory<byte> start, Stream rest, string type)
        {
            var upload = NewUpload(isSealed);
            var reference = await upload.StoreAsync(start, rest, Stopping).ConfigureAwait(false) with { Type = type };
            await UpdateAsync(BodyWith(reference.ToJson()), Stopping, reference, listed).ConfigureAwait(false);
        }

        JsonObject BodyWith(JsonNode value) =>
            new() { ["state"] = "completed", ["result"] = value, ["sends"] = Wire.List(sends.Select(item => item.DeepClone())) };
    }

    private Upload NewUpload(bool isSealed) => new(Client, Client.OwnAgents.Complete(MailAddress), isSealed)
    {
        Send = (put, ending) => RepeatAsync(_ => put(), ending),
    };

    /// <summary>Opens the snapshot of a sealed task, and returns the id of its first message.</summary>
    /// <remarks>The first message needs its own snapshot or none. An answer needs the record of its question.</remarks>
    private string OpenSnapshot()
    {
        if (Delivered.Head is not { } head)
        {
            return Sealer.IsSealed(_snapshot) ? throw Errors.NotSealed("a message of a sealed task is plain") : "";
        }
        var isAnswer = head.Kind == "answer";
        if (_snapshot is null && !isAnswer)
        {
            return head.Id;
        }
        var task = new TaskSeal(head.To, isAnswer ? null : head.Id, Client.Sealer.OwnName);
        (_snapshot, var saved) = Client.Sealer.OpenValue(_snapshot, "snapshot", task);
        var record = RecordIn(_snapshot);
        var isWaiting = record?.Questions is [.., [_]];
        return saved.Caller == Delivered.Sender && (record is not null) == isAnswer && (!isWaiting || head.Re == saved.Id)
            ? saved.Re
            : throw Errors.NotSealed("the message and the snapshot do not belong together");
    }

    /// <summary>
    /// The values of one TASK.UPDATE have the same id: so an answer that names its question also names the record.
    /// </summary>
    private JsonObject SealValues(JsonObject body, string address, bool isObject, bool hasFiles)
    {
        var head = Head.Now("", address, Head.NewId()) with { Re = Message.SealedId, Object = isObject, Files = hasFiles };
        Seal("event", Message.Sender, head with { Kind = "event" });
        Seal("result", Message.Sender, head with { Kind = (string?)body["state"] == "completed" ? "result" : "reason" });
        Seal("snapshot", Client.Sealer.OwnName, head with { Kind = "snapshot", Caller = Message.Sender });
        return body;

        void Seal(string field, string recipient, Head said) =>
            body[field] = body[field] is { } value ? Client.Sealer.SealValue(recipient, said, Wire.Json(value).Span) : null;
    }

    /// <summary>Ends the task or the message without a result. The caller of a sealed task also gets the secret reason.</summary>
    private Task EndAsync(TaskState state, string? reason, string? secretReason, string? traceback) => Id.Length > 0
        ? UpdateAsync(
            new() { ["state"] = Words.Of(state), ["reason"] = reason, ["result"] = secretReason, ["traceback"] = traceback },
            Stopping)
        : AcknowledgeAsync(new() { Outcome = Outcome.Dead, Reason = reason }, []);

    /// <summary>Another run would get the same answer, so an answer of the wrong type ends the task.</summary>
    private T AnswerOf<T>(JsonElement[] entry)
    {
        try
        {
            var isBytes = entry is [_, _, var mark] && mark.ValueEquals("base64");
            return Client.Values.Convert<T>(isBytes ? entry[1].GetBytesFromBase64() : Values.FromJson(entry[1]));
        }
        catch (JsonException failure)
        {
            throw new TaskFailedException($"the answer to {entry[0].GetRawText()} has the wrong type: {failure.Message}");
        }
    }

    private JsonElement Record(JsonElement[][] questions)
    {
        var record = new JsonObject
        {
            ["message"] = WireMessage.From(Message),
            ["questions"] = Wire.List(questions.Select(entry => Wire.List(entry.Select(each => Wire.Raw(each))))),
            ["snapshot"] = Wire.Raw(_snapshot),
        };
        return JsonElement.Parse(Wire.Json(new JsonObject { [RecordKey] = record }).Span, Values.Reading);
    }

    private Task<JsonObject[]> TakeSendsAsync()
    {
        Outgoing[] sends;
        lock (_sends)
        {
            sends = [.. _sends];
            _sends.Clear();
        }
        return EncodeAsync(sends);
    }

    private async Task<JsonObject[]> EncodeAsync(Outgoing[] sends) =>
        sends.Length == 0 ? [] : await RepeatAsync(_ => Client.EncodeAsync(sends, Stopping), Stopping).ConfigureAwait(false);

    /// <summary>A snapshot that is too large for the request becomes an object.</summary>
    private async Task UpdateAsync(
        JsonObject body, CancellationToken cancellation, Reference? result = null, string? files = null)
    {
        var fields = Delivered.Head is { } head ? SealValues(body, head.To, result is not null, files is not null) : body;
        try
        {
            await SendAsync(result).ConfigureAwait(false);
        }
        catch (RequestException failure) when (failure.Code == "PAYLOAD_TOO_LARGE"
            && fields["snapshot"] is { } snapshot && Wire.Json(snapshot) is { Length: > ReferenceBytes } json)
        {
            var upload = NewUpload(isSealed: false); // its value is sealed already
            var reference = await upload.StoreAsync(json, Stream.Null, cancellation).ConfigureAwait(false) with { Type = "json" };
            fields["snapshot"] = reference.ToJson();
            try
            {
                await SendAsync(reference).ConfigureAwait(false);
            }
            catch (RequestException refusal) when (refusal.Code == "INVALID_REQUEST")
            {
                ExceptionDispatchInfo.Throw(failure); // an older broker accepts an object only for a result
            }
        }

        Task<TaskReply> SendAsync(Reference? stored) =>
            CommandAsync(new("TASK.UPDATE", fields) { MsgId = Client.Ids.Next(), Object = stored, Files = files }, cancellation);
    }

    private Task<bool> AcknowledgeAsync(AckOptions options, JsonObject[] sends) => RepeatAsync(
        async lease =>
        {
            await Client.AckAsync(
                new(lease.MailAddress, lease.GroupName, [Delivered.MsgId], options with { Fence = lease.Fence }, sends), Stopping)
                    .ConfigureAwait(false);
            return true;
        },
        Stopping);

    /// <summary>Sends a command about the task, with the fencing token of its current message.</summary>
    private Task<TaskReply> CommandAsync(Command command, CancellationToken cancellation) => RepeatAsync(
        lease =>
        {
            command.Body["fence"] = lease.Fence;
            command.Body["ack_wait_ms"] = command.Name == "TASK.UPDATE" ? Wire.Milliseconds(lease.Length) : null;
            var addressed = command with { Tokens = [lease.MailAddress, Name] };
            return Client.CallAsync(addressed, WireJson.Default.TaskReply, cancellation);
        },
        cancellation);

    /// <summary>Repeats a request until the broker has replied, or the lease has ended.</summary>
    /// <remarks>After the end of the function, the work is done, so this also waits for a broker that has no room.</remarks>
    private async Task<T> RepeatAsync<T>(Func<Lease, Task<T>> request, CancellationToken cancellation)
    {
        var start = Clock.Now;
        for (var pauses = new Backoff(); ; await Task.Delay(pauses.Next(), cancellation).ConfigureAwait(false))
        {
            Stopping.ThrowIfCancellationRequested();
            var lease = Consumer.LeaseOf(Delivered)
                ?? throw Errors.Create("DELIVERY_LOST", "the lease of this message has ended");
            try
            {
                return await request(lease).ConfigureAwait(false);
            }
            catch (Mq9Exception failure) when (failure is DeliveryLostException or TaskEndedException)
            {
                Stop();
                throw;
            }
            catch (Mq9Exception failure) when (failure is UnavailableException
                ? failure.Retryable
                : HasEnded && failure is not RequestException && Clock.Now - start < RoomLimit)
            {
                Client.Log.Verbose($"cannot report to {lease.MailAddress}; retrying: {failure.Message}");
            }
        }
    }
}
