using System.Collections.Immutable;
using System.Diagnostics;
using System.Text.Json;
using System.Text.Json.Nodes;
using System.Text.Json.Serialization.Metadata;
using Mq9.Objects;
using Mq9.Sealing;
using Mq9.Traces;

namespace Mq9.Runs;

/// <summary>What a run gets from its worker.</summary>
internal interface IWorkplace
{
    Mq9Client Client { get; }

    /// <summary>The mailbox, as the program has named it.</summary>
    string MailAddress { get; }

    /// <summary>Whether a parent also adds a worker when its subtasks are blocked.</summary>
    bool YieldsPlace { get; }

    /// <summary>How long a run waits before it gives its task back to the broker.</summary>
    TimeSpan Linger { get; }

    /// <summary>A larger value of a row becomes an object.</summary>
    int InlineBytesMax { get; }

    /// <summary>The configured version of its code.</summary>
    string? Version => null;

    /// <inheritdoc cref="ConsumeOptions.Strict"/>
    bool IsStrict => false;

    /// <inheritdoc cref="ConsumeOptions.BatchOutput"/>
    bool BatchesOutput => false;

    /// <summary>
    /// Whether the worker fetches no further message. See <see cref="Draining"/>.
    /// </summary>
    bool IsDraining => false;

    /// <summary>While it drains: the time until it cancels its functions.</summary>
    TimeSpan DrainTimeLeft => TimeSpan.Zero;

    /// <summary>Returns the lease of a message, or null if the lease has ended.</summary>
    Lease? LeaseOf(Message message);

    /// <summary>Provides another worker, for example for a subtask in the same mailbox.</summary>
    void AddWorker();

    /// <summary>The broker has the task back, and may continue it at once.</summary>
    void OnSuspended(Message message);
}

/// <summary>The reply to a TASK.GET, a TASK.UPDATE or a TASK.SUBMIT of a worker.</summary>
internal sealed record RunReply(
    JsonElement? Snapshot,
    bool SnapshotObject,
    long Steps,
    bool Backlog,
    bool Blocked,
    long LastStep,
    long NowMs,
    string? Task,
    string? Node,
    bool Duplicate,
    bool SharedKeys,
    string? MailAddress,
    bool? Successor,
    bool DeliveryPaused,
    WireAnswered[]? Answers
) : Reply;

/// <summary>The requests of one run about its task, with the fencing token. Their values are sealed if the task is.</summary>
/// <remarks>
/// While the broker is not available, all methods wait and retry. They give up only when the lease
/// has ended. The other requests of the run, such as those for subtasks and files, use
/// <see cref="Client"/>, which waits out an outage too.
/// </remarks>
internal sealed class TaskLink(IWorkplace place, Message message)
{
    private const int ReferenceBytes = 1024; // a smaller snapshot gains nothing as an object

    private static readonly TimeSpan SpaceLimit = TimeSpan.FromHours(1); // how long finished work waits for a full broker

    private readonly CancellationTokenSource _stop = new();
    private readonly Lock _placeGate = new();
    private ImmutableList<Exception> _finalErrors = [];
    private ImmutableList<(RetryLaterException Deferral, TimeSpan Limit)> _deferralLimits = [];
    private bool _isPlaceSettled; // the worker has a replacement, or will not get one

    public IWorkplace Place => place;

    public Mq9Client Client => field ??= HasTask ? place.Client.ForRun(this) : place.Client;

    /// <summary>The message that the broker has delivered: the first one, or an answer.</summary>
    public Message Current { get; } = message;

    /// <summary>The input of the task.</summary>
    public Message First { get; set; } = message;

    /// <summary>
    /// The trace of the input, so that a task stays in one trace after an answer.
    /// </summary>
    public ActivityContext? TraceContext => TraceHeaders.Read(First.Headers);

    /// <summary>When the time limit of the attempt ends, if it has one.</summary>
    public TimeSpan? LimitEnd { get; } =
        TimeLimits.Of(message) is { } limit ? place.LeaseOf(message)?.Arrived + limit : null;

    /// <summary>The function has ended.</summary>
    public bool HasEnded { get; set; }

    /// <summary>The latest reply has reported a pause of the mailbox.</summary>
    public bool IsDeliveryPaused { get; set; }

    /// <summary>Why the run has stopped, if the worker lacks a key.</summary>
    public string? MissingKey { get; set; }

    /// <summary>
    /// An error would undo or repeat work, so the task also waits for a recipient's key.
    /// </summary>
    public bool NeedsRecipients { get; set; }

    /// <summary>The root for the head of a sealed subtask; null if this task is plain.</summary>
    public string? RootOfSubtasks =>
        IsSealed ? Wire.Optional(Current.Head!.Root) ?? $"{First.SealedId} {First.Sender}" : null;

    public CancellationToken Stopping => _stop.Token;

    public bool HasTask => Current.TaskId.Length > 0;

    public bool IsSealed => Current.Head is not null;

    /// <summary>The public address of the mailbox.</summary>
    public string Address => Current.TaskId[..Current.TaskId.LastIndexOf('/')];

    /// <summary>The id of the task in its mailbox.</summary>
    public string Name => Current.TaskId[(Current.TaskId.LastIndexOf('/') + 1)..];

    /// <summary>Cancels the token of the function. Its callbacks belong to the program, so they run on another thread.</summary>
    public void Stop() => _ = _stop.CancelAsync();

    /// <summary>Returns if a request may begin again after an outage.</summary>
    /// <remarks>
    /// The function must never take an outage for an outcome, so it is stopped if the client has
    /// given up.
    /// </remarks>
    public void OnOutage(UnavailableException outage)
    {
        if (!outage.Retryable)
        {
            Stop();
        }
        if (Stopping.IsCancellationRequested)
        {
            throw new OperationCanceledException("The function must stop.", outage, Stopping);
        }
    }

    /// <summary>Another task needs the place of this one. A new worker begins, and the old one ends with the run.</summary>
    public void GiveUpPlace()
    {
        lock (_placeGate)
        {
            if (!LeavePlace())
            {
                place.AddWorker();
            }
        }
    }

    /// <summary>Returns whether another worker has taken the place of this one. None does so afterwards.</summary>
    public bool LeavePlace()
    {
        lock (_placeGate)
        {
            return Interlocked.Exchange(ref _isPlaceSettled, true);
        }
    }

    /// <summary>Makes a call of the running task.</summary>
    public async Task<T> OwnCallAsync<T>(Func<Task<T>> call)
    {
        try
        {
            return await call().ConfigureAwait(false);
        }
        catch (Mq9Exception failure)
        {
            OnCallFailed(failure);
            throw;
        }
    }

    /// <summary>Runs a call of the running task that has no result.</summary>
    public Task OwnCallAsync(Func<Task> call) => OwnCallAsync(() => call().WithoutResultAsync());

    /// <summary>Remembers the error of a call of the running task, if no attempt can repair it.</summary>
    public Mq9Exception OnCallFailed(Mq9Exception failure)
    {
        var isTreeFull =
            failure.Code == "LIMIT_EXCEEDED"
            && failure.Text.Contains("subtasks", StringComparison.Ordinal);
        var isWrong =
            failure.Code
            is "INVALID_REQUEST"
                or "INVALID_HEADER"
                or "INVALID_ADDRESS"
                or "PAYLOAD_TOO_LARGE";
        return isTreeFull || isWrong ? AsFinal(failure) : failure;
    }

    /// <summary>The deferral has left a durable timeout that had this much time to go.</summary>
    public void LimitDeferral(RetryLaterException deferral, TimeSpan limit) =>
        ImmutableInterlocked.Update(ref _deferralLimits, limits => limits.Add((deferral, limit)));

    /// <summary>A deferral that ends by the deadline of each timeout that it has left.</summary>
    public RetryLaterException WithinTimeouts(RetryLaterException deferral)
    {
        var limits = _deferralLimits.Where(each => each.Deferral == deferral);
        var limit = limits.Min(each => (TimeSpan?)each.Limit);
        return limit < deferral.Delay ? new(limit, deferral.Reason) : deferral;
    }

    /// <summary>The next attempt would get this error too.</summary>
    public T AsFinal<T>(T failure)
        where T : Exception
    {
        ImmutableInterlocked.Update(ref _finalErrors, errors => errors.Add(failure));
        return failure;
    }

    /// <summary>Whether another run would repeat the work, and get this error again.</summary>
    public bool IsFinal(Exception failure) =>
        failure is TaskFailedException or Mq9Exception { Code: "POLICY_VIOLATION" }
        || _finalErrors.Contains(failure);

    /// <summary>
    /// Why this failure makes the task wait for other keys, or null. An unknown recipient can be a
    /// typing error.
    /// </summary>
    public string? KeyReason(Exception failure) =>
        failure is Mq9Exception { Code: "NO_KEY" } && !NeedsRecipients
            ? null
            : MissingKeys.ReasonOf(failure);

    /// <summary>Whether a message would leave the seal without the author's choice.</summary>
    public bool WouldLeak(Outgoing message) =>
        IsSealed && message.Options is { SealFor: null, Plain: false };

    /// <summary>The exception for such a message.</summary>
    /// <remarks>
    /// A task that has begun waits for other code, as for a key, because a failure would undo its
    /// work. Inside a step, each wait would repeat the beginning of the step.
    /// </remarks>
    public Mq9Exception PlainRefusal(bool isInStep)
    {
        if (HasTask && Current.Attempt > 1 && !isInStep)
        {
            NeedsRecipients = true;
            return Errors.NoKey(MissingKeys.PlainText);
        }
        return Errors.InvalidRequest(MissingKeys.PlainText);
    }

    /// <summary>The head for a value of a sealed task.</summary>
    public Head HeadOf(string kind, string id) =>
        Head.Now(kind, Current.Head!.To, id) with
        {
            Re = First.SealedId,
        };

    public JsonObject SealForCaller(Head head, JsonNode value) =>
        Client.Sealer.SealValue(First.Sender, head, Wire.Json(value).Span);

    public JsonObject SealForSelf(Head head, JsonNode value) =>
        Client.Sealer.SealValue(
            Client.Sealer.OwnName,
            head with
            {
                Caller = First.Sender,
            },
            Wire.Json(value).Span
        );

    /// <summary>A snapshot that is too large for the request becomes an object.</summary>
    public async Task UpdateAsync(
        JsonObject body,
        CancellationToken cancellation,
        Reference? result = null,
        string? files = null,
        string? sealedId = null
    )
    {
        if (IsSealed)
        {
            SealValues(body, sealedId ?? Head.NewId(), result is not null, files is not null);
        }
        try
        {
            await SendUpdateAsync(body, result, files, cancellation).ConfigureAwait(false);
        }
        catch (RequestException failure)
            when (failure.Code == "PAYLOAD_TOO_LARGE"
                && body["snapshot"] is { } snapshot
                && Wire.Json(snapshot) is { Length: > ReferenceBytes } json
            )
        {
            var reference = await UploadJsonAsync(json, cancellation).ConfigureAwait(false);
            body["snapshot"] = reference.ToJson();
            await SendUpdateAsync(body, reference, files, cancellation).ConfigureAwait(false);
        }
    }

    /// <summary>Sends these fields as they are.</summary>
    public async Task<RunReply> SendUpdateAsync(
        JsonObject body,
        Reference? stored,
        string? files,
        CancellationToken cancellation
    )
    {
        var command = new Command("TASK.UPDATE", body)
        {
            MsgId = Client.Ids.Next(),
            Object = stored,
            Files = files,
        };
        var reply = await CommandAsync(command, cancellation).ConfigureAwait(false);
        IsDeliveryPaused = reply.DeliveryPaused;
        return reply;
    }

    /// <summary>The elements of <c>sends</c>.</summary>
    public async Task<JsonObject[]> EncodeAsync(IReadOnlyCollection<Outgoing> sends) =>
        sends.Count == 0
            ? []
            : await RepeatAsync(_ => Client.EncodeAsync(sends, Stopping), Stopping)
                .ConfigureAwait(false);

    public Upload NewUpload(bool isSealed)
    {
        var address = Client.OwnAgents.Complete(Client.KnownAddress(place.MailAddress));
        return new(Client, address, isSealed)
        {
            ForTask = Name,
            Send = (put, ending) => RepeatAsync(_ => put(), ending),
        };
    }

    /// <summary>Stores a snapshot or the value of a row. In a sealed task, it is sealed already.</summary>
    public async Task<Reference> UploadJsonAsync(
        ReadOnlyMemory<byte> json,
        CancellationToken cancellation
    ) =>
        await NewUpload(isSealed: false)
            .StoreAsync(json, Stream.Null, cancellation)
            .ConfigureAwait(false) with
        {
            Type = "json",
        };

    /// <summary>The inverse of <see cref="UploadJsonAsync"/>, for the reference in a reply.</summary>
    public async Task<JsonElement> DownloadJsonAsync(JsonElement? value)
    {
        var reference = Reference.From(value);
        var content = await RepeatAsync(
                _ => Download.LoadAsync(Client, reference, "OBJECT.GET", Stopping),
                Stopping
            )
            .ConfigureAwait(false);
        return Values.TryParse(content) ?? throw Reference.Corrupted("it is not JSON");
    }

    /// <summary>Sends a command about the task, with the fencing token of its current message.</summary>
    public Task<RunReply> CommandAsync(Command command, CancellationToken cancellation) =>
        RepeatAsync(
            lease =>
            {
                command.Body["fence"] = lease.Fence;
                command.Body["ack_wait_ms"] =
                    command.Name == "TASK.UPDATE" ? Wire.Milliseconds(lease.Length) : null;
                return Client.CallAsync(
                    command with
                    {
                        Tokens = [lease.MailAddress, Name],
                    },
                    RunJson.Default.RunReply,
                    cancellation
                );
            },
            cancellation,
            waitsForSpace: command.Body["steps"] is not null
        ); // the work in a step is finished, as that in a result is

    /// <summary>Sends a command that needs no fencing token, about a task of this mailbox.</summary>
    public Task<T> ReadAsync<T>(
        Command command,
        string task,
        JsonTypeInfo<T> type,
        CancellationToken cancellation
    )
        where T : Reply =>
        RepeatAsync(
            lease =>
                Client.CallAsync(
                    command with
                    {
                        Tokens = [lease.MailAddress, task],
                    },
                    type,
                    cancellation
                ),
            cancellation
        );

    /// <summary>Whether all brokers check who answers a question.</summary>
    public async Task<bool> EnforcesApproversAsync()
    {
        var command = new Command("TASK.GET", Answered.Probe());
        var reply = await ReadAsync(command, Name, RunJson.Default.RunReply, Stopping)
            .ConfigureAwait(false);
        return reply.Answers is not null;
    }

    /// <summary>Whether other tasks wait for a worker, and whether the subtasks are blocked. Null after an error.</summary>
    public async Task<RunReply?> ReadQueueAsync()
    {
        try
        {
            var command = new Command("TASK.GET", new() { ["limit"] = 0, ["queue"] = true });
            return await ReadAsync(command, Name, RunJson.Default.RunReply, Stopping)
                .ConfigureAwait(false);
        }
        catch (Exception failure) when (failure is Mq9Exception or OperationCanceledException) // the end of the run reports it
        {
            return null;
        }
    }

    /// <summary>Repeats a request until the broker has replied, or the lease has ended.</summary>
    /// <remarks>
    /// After the end of the function, the work is done, so this also waits for a broker that has no
    /// capacity. It always waits for a rate limit, whose refusal would otherwise fail the task.
    /// </remarks>
    public async Task<T> RepeatAsync<T>(
        Func<Lease, Task<T>> request,
        CancellationToken cancellation,
        bool waitsForSpace = false
    )
    {
        var start = Clock.Now;
        for (
            var pauses = new Backoff();
            ;
            await Task.Delay(pauses.Next(), cancellation).ConfigureAwait(false)
        )
        {
            Stopping.ThrowIfCancellationRequested();
            var lease =
                place.LeaseOf(Current)
                ?? throw Errors.Create("DELIVERY_LOST", "the lease of this message has ended");
            try
            {
                return await request(lease).ConfigureAwait(false);
            }
            catch (Mq9Exception failure)
                when (failure is DeliveryLostException or TaskEndedException)
            {
                Stop();
                throw;
            }
            catch (Mq9Exception failure) when (failure.RetryAfter is { } pause)
            {
                Client.Log.Info($"a report to {lease.MailAddress} waits: {failure.Message}");
                await Task.Delay(Clock.Bounded(pause), Stopping)
                    .WaitAsync(cancellation)
                    .ConfigureAwait(false);
            }
            catch (Mq9Exception failure)
                when (failure is UnavailableException
                        ? failure.Retryable
                        : (HasEnded || waitsForSpace)
                            && failure is not RequestException
                            && Clock.Now - start < SpaceLimit
                )
            {
                Client.Log.Verbose(
                    $"cannot report to {lease.MailAddress}; retrying: {failure.Message}"
                );
            }
        }
    }

    /// <summary>The values of one TASK.UPDATE have the same id: so an answer names its question and the record.</summary>
    private void SealValues(JsonObject body, string id, bool isObject, bool hasFiles)
    {
        if ((string?)body["state"] == "input-required")
        {
            Client.Sealer.AddQuestionForRoot(body, Current.Head!, id);
        }
        var head = HeadOf("", id) with { Object = isObject, Files = hasFiles };
        Seal("event", "event", SealForCaller);
        Seal("result", (string?)body["state"] == "completed" ? "result" : "reason", SealForCaller);
        head = head with { Root = Current.Head!.Root };
        Seal("snapshot", "snapshot", SealForSelf);

        void Seal(string field, string kind, Func<Head, JsonNode, JsonObject> seal) =>
            body[field] = body[field] is { } value ? seal(head with { Kind = kind }, value) : null;
    }
}
