using System.Collections.Concurrent;
using System.Globalization;
using System.Runtime.CompilerServices;
using System.Text;
using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Objects;
using Mq9.Runs;
using Mq9.Sealing;

namespace Mq9;

/// <summary>The state of a task.</summary>
public enum TaskState
{
    /// <summary>A state of a newer broker.</summary>
    Unknown,

    /// <summary>The task waits for a worker.</summary>
    Submitted,

    /// <summary>A worker has it.</summary>
    Working,

    /// <summary>The worker has asked a question.</summary>
    InputRequired,

    /// <summary>The worker needs a permission.</summary>
    AuthRequired,

    /// <summary>The task has ended with a result.</summary>
    Completed,

    /// <summary>The task has ended without a result.</summary>
    Failed,

    /// <summary>The agent has refused it.</summary>
    Rejected,

    /// <summary>The caller has canceled it.</summary>
    Canceled,
}

/// <summary>Something that has happened to a task.</summary>
/// <param name="Generation">The number of the event: 1, 2, 3 ...</param>
/// <param name="State">The state of the task afterwards.</param>
/// <param name="Time">When it has happened.</param>
/// <param name="Value">What the worker reported or asked, or what the caller sent, as in <see cref="Message.Value"/>.</param>
/// <param name="Reason">Why the task has failed, or waits.</param>
public sealed record TaskEvent(
    long Generation,
    TaskState State,
    DateTimeOffset Time,
    object? Value,
    string Reason
)
{
    internal Values Values { get; init; } = Values.Default;

    /// <summary>The value in a type of the program.</summary>
    /// <exception cref="System.Text.Json.JsonException">The value does not have this type.</exception>
    public T As<T>() => Values.Convert<T>(Value);
}

/// <summary>The state of a task, and its result if it is completed.</summary>
/// <param name="Id">The id of the task.</param>
/// <param name="State">Its state.</param>
/// <param name="Generation">The number of the latest event.</param>
/// <param name="Attempt">How often a worker has got it.</param>
/// <param name="Created">When it was submitted.</param>
/// <param name="Updated">The time of the latest event.</param>
/// <param name="Deadline">When it fails, if it has not ended before.</param>
/// <param name="Reason">Why it has failed, or waits.</param>
/// <param name="Session">The address of its session, or an empty text.</param>
/// <param name="Result">What the function has returned, as in <see cref="Message.Value"/>.</param>
public sealed record Mq9TaskStatus(
    string Id,
    TaskState State,
    long Generation,
    int Attempt,
    DateTimeOffset Created,
    DateTimeOffset Updated,
    DateTimeOffset? Deadline,
    string Reason,
    string Session,
    object? Result
)
{
    /// <summary>When a delayed task becomes due.</summary>
    public DateTimeOffset? Due { get; init; }

    /// <summary>Whether the result is only the reference to a file or a large value. <see cref="Mq9Task"/> reads it.</summary>
    public bool ResultObject { get; init; }

    /// <summary>Why the task waits, as a sentence; empty if it runs or has ended.</summary>
    public string Waiting { get; init; } = "";

    /// <summary>
    /// The reason why the task waits, as a code for programs, for example <c>no_worker</c> or
    /// <c>key_in_use</c>.
    /// </summary>
    public string WaitingCode { get; init; } = "";

    /// <summary>Why a task for a capability has gone to its agent; null for other tasks.</summary>
    public Routing? Routing { get; init; }

    /// <summary>The id that its caller has given it, or an empty text.</summary>
    public string MsgId { get; init; } = "";

    /// <summary>The tags of its first message.</summary>
    public IReadOnlyList<string> Tags { get; init; } = [];

    /// <summary>The names of the steps that have been running for more than a second.</summary>
    public IReadOnlyList<string> Running { get; init; } = [];

    /// <summary>The start of the task's input. Only tasks in a list have it.</summary>
    public string InputPreview { get; init; } = "";

    /// <summary>How many runs have failed. Unlike <see cref="Attempt"/>, this counts no waits.</summary>
    public int FailedAttempts { get; init; }

    /// <summary>The signals that the function has never read, once the task has ended.</summary>
    public IReadOnlyList<UnreadSignal> UnreadSignals { get; init; } = [];

    /// <summary>Who has answered the questions of the task, oldest first.</summary>
    public IReadOnlyList<Answered> Answers { get; init; } = [];

    /// <summary>The number of replay warnings. The steps of the task have their texts.</summary>
    public int Warnings { get; init; }

    /// <summary>The calls that differ, if a replay has paused the task.</summary>
    public TaskPause? Pause { get; init; }

    /// <summary>The generation at which the open question was first asked, if it stays open while other branches run.</summary>
    internal long? QuestionId { get; init; }

    /// <summary>Whether the references inside the result are files.</summary>
    internal bool ResultFiles { get; init; }

    /// <summary>Whether the task has ended. Only <see cref="Mq9Task.RetryAsync(CancellationToken)"/> changes it then.</summary>
    public bool HasEnded =>
        State
            is TaskState.Completed
                or TaskState.Failed
                or TaskState.Rejected
                or TaskState.Canceled;
}

/// <summary>One page of tasks.</summary>
/// <param name="Tasks">The latest change first.</param>
/// <param name="Next">Pass it as <see cref="TaskListOptions.After"/> to get the next page; null on the last page.</param>
public sealed record TaskPage(IReadOnlyList<Mq9TaskStatus> Tasks, string? Next);

/// <summary>A task as its caller sees it. The caller can disconnect, and any client can continue with the id.</summary>
/// <remarks>
/// The id of a sealed task also names its agent and its first message. The client then accepts only values that this agent has
/// sealed for this task, and throws NOT_SEALED for all others.
/// </remarks>
public sealed partial class Mq9Task : IMq9Task
{
    internal static readonly TimeSpan Wait = TimeSpan.FromSeconds(30); // one TASK.GET waits so long

    private const long GenerationMax = 1L << 53; // no task has so many events
    private const int EventsMax = 1000;

    private readonly Mq9Client _client;
    private readonly string _firstAddress;
    private readonly string _name; // the id in the mailbox
    private readonly TaskSeal? _seal;
    private readonly ConcurrentDictionary<string, TaskSeal> _askers = new(); // by question id
    private string _address; // changes when the broker moves the task to another agent
    private WireEvent? _lastEvent; // that the program has read
    private string? _questionId; // if Question is that of a subtask
    private string? _shownQuestion; // the id of the last one in the live output
    private bool _knowsOwnQuestion; // then an answer without an id is never for a subtask

    internal Mq9Task(Mq9Client client, string id)
    {
        var (address, name, keyId, firstId) = TaskId.Parse(id, "a task: ADDRESS/TASK");
        (_client, Id, _name) = (client, id, name);
        _address = _firstAddress = address;
        _seal = keyId is null
            ? null
            : new(Wire.PublicAddress(address), firstId, client.Sealer.NameOf(keyId));
    }

    /// <summary>A secret: who knows it can read the task, answer its questions, and cancel it.</summary>
    public string Id { get; }

    /// <summary>The position of its payload, if a <see cref="TaskGroup"/> has returned the task.</summary>
    public int? Index { get; internal init; }

    /// <summary>What the task asks, if <see cref="TaskGroup.QuestionsAsync"/> has returned it.</summary>
    /// <seealso cref="Message.Value"/>
    public object? Question { get; private set; }

    /// <summary>The state of this task as a subtask, if a running task has submitted it.</summary>
    internal Subtask? AsChild { get; init; }

    /// <summary>Unlike the id, it can have the token of the owner.</summary>
    internal string GivenAddress { get; init; } = "";

    internal bool IsSealed => _seal is not null;

    /// <summary>The state of the task now.</summary>
    public async Task<Mq9TaskStatus> StatusAsync(CancellationToken cancellationToken = default)
    {
        JsonObject body = new() { ["limit"] = 0, ["why"] = true };
        var reply = await GetAsync(body, default, cancellationToken).ConfigureAwait(false);
        if (reply.Waiting is { Code: "paused", Expected: null })
        {
            reply = await GetAsOwnerAsync(body, cancellationToken).ConfigureAwait(false);
        }
        return StatusOf(reply);
    }

    /// <summary>Waits until the task has ended, and returns its result. A file is a <c>byte[]</c>.</summary>
    /// <remarks>This loads up to 256 MiB. <see cref="OpenResultAsync"/> reads a result of any size.</remarks>
    /// <exception cref="TaskFailedException">The task has ended without a result.</exception>
    /// <exception cref="RequestTimeoutException">The task has not ended within the timeout. It continues.</exception>
    /// <exception cref="System.Text.Json.JsonException">The result does not have this type.</exception>
    public async Task<T> ResultAsync<T>(
        TimeSpan? timeout = null,
        CancellationToken cancellationToken = default
    )
    {
        var limited = _client.Until(Clock.EndOf(timeout));
        var status = await WaitCompletedAsync(timeout, cancellationToken).ConfigureAwait(false);
        var value =
            !status.ResultObject ? status.Result
            : typeof(T) == typeof(Mq9File) ? new Mq9File(_client, ObjectOf(status))
            : await LoadAsync(limited, ObjectOf(status), cancellationToken)
                .ConfigureAwait(false);
        return _client.Values.Convert<T>(
            status.ResultFiles ? FileFields.Attach(_client, value, FileFields.ClusterOf(Id)) : value
        );
    }

    /// <summary>Waits for a result of any type, as in <see cref="Message.Value"/>.</summary>
    public Task<object?> ResultAsync(
        TimeSpan? timeout = null,
        CancellationToken cancellationToken = default
    ) => ResultAsync<object?>(timeout, cancellationToken);

    /// <summary>Waits like <c>ResultAsync</c>, and returns the result as a stream: a file, text as UTF-8, or JSON.</summary>
    /// <remarks><see cref="Message.Open"/> describes the errors of the stream.</remarks>
    public Task<Stream> OpenResultAsync(
        TimeSpan? timeout = null,
        CancellationToken cancellationToken = default
    ) => OpenAsync(_client, timeout, cancellationToken);

    private async Task<Stream> OpenAsync(
        Mq9Client reader,
        TimeSpan? timeout,
        CancellationToken cancellationToken
    )
    {
        var status = await WaitCompletedAsync(timeout, cancellationToken).ConfigureAwait(false);
        return status.ResultObject
            ? new Download(reader, ObjectOf(status))
            : new MemoryStream(Values.ContentOf(status.Result).Content, writable: false);
    }

    /// <summary>Writes the result to a file, which is created or replaced only when the content is complete.</summary>
    /// <seealso cref="OpenResultAsync"/>
    public async Task SaveResultAsync(
        string path,
        TimeSpan? timeout = null,
        CancellationToken cancellationToken = default
    )
    {
        var limited = _client.Until(Clock.EndOf(timeout));
        using var content = await OpenAsync(limited, timeout, cancellationToken)
            .ConfigureAwait(false);
        await Download.SaveAsync(content, path, cancellationToken).ConfigureAwait(false);
    }

    /// <summary>What has happened to the task, and then new events until it has ended.</summary>
    /// <param name="after">To continue an earlier loop: the generation of its last event.</param>
    /// <param name="follow">If this is false, the loop ends after the events that exist now.</param>
    /// <param name="cancellationToken">Ends the loop, and not the task.</param>
    public async IAsyncEnumerable<TaskEvent> EventsAsync(
        long after = 0,
        bool follow = true,
        [EnumeratorCancellation] CancellationToken cancellationToken = default
    )
    {
        for (var address = _firstAddress; ;)
        {
            var wait = follow ? Wait : TimeSpan.Zero;
            var body = new JsonObject
            {
                ["after"] = after,
                ["limit"] = EventsMax,
                ["max_wait_ms"] = Wire.Milliseconds(wait),
            };
            Task<TaskReply> GetEventsAsync() => GetAtAsync(address, body, wait, cancellationToken);
            var getting = follow
                ? Backoff.OutlastAsync(
                    GetEventsAsync,
                    _client.Log,
                    $"follow a task of {address}",
                    cancellationToken
                )
                : GetEventsAsync();
            var reply = await getting.ConfigureAwait(false);
            var movedTo = Wire.Optional(reply.MovedTo);
            foreach (var each in reply.Events ?? [])
            {
                after = each.Generation;
                if (after != reply.Generation || movedTo is null) // the last event before a move is only a reference
                {
                    _lastEvent = each;
                    var state = Words.ToState(each.State);
                    if (state is TaskState.InputRequired or TaskState.AuthRequired)
                    {
                        (_knowsOwnQuestion, _shownQuestion) = (true, null);
                    }
                    yield return EventOf(each);
                }
            }
            if (after >= reply.Generation && movedTo is not null)
            {
                address = _address = movedTo;
            }
            else if (after >= reply.Generation && (!follow || reply.ToStatus(Id).HasEnded))
            {
                yield break;
            }
        }
    }

    /// <summary>The live output of the function from its beginning, and at last the result.</summary>
    /// <param name="cancellationToken">Ends the loop, and not the task.</param>
    /// <exception cref="TaskFailedException">The task has ended without a result.</exception>
    [OverloadResolutionPriority(1)]
    public IAsyncEnumerable<TaskPart> StreamAsync(CancellationToken cancellationToken = default) =>
        StreamAsync(null, false, cancellationToken);

    /// <summary>Streams the live output with questions, or from a cursor on.</summary>
    /// <param name="after">Continues behind the item with this <see cref="TaskPart.Cursor"/>.</param>
    /// <param name="questions">The stream also has the open questions of the task and its subtasks.</param>
    /// <param name="cancellationToken">Ends the loop, and not the task.</param>
    public async IAsyncEnumerable<TaskPart> StreamAsync(
        string? after = null,
        bool questions = false,
        [EnumeratorCancellation] CancellationToken cancellationToken = default
    )
    {
        var body = new JsonObject
        {
            ["after"] = Wire.Optional(after),
            [questions ? "questions" : "cursors"] = true,
        };
        await foreach (var part in PartsAsync(body, cancellationToken).ConfigureAwait(false))
        {
            if (part.Question is { } asked)
            {
                _knowsOwnQuestion = OwnGeneration(asked.Id) is not null;
                _shownQuestion = asked.Id;
            }
            yield return part;
        }
        var result = await ResultAsync(null, cancellationToken).ConfigureAwait(false);
        yield return new(PartKind.Result, result, 0)
        {
            Values = _client.Values,
            Cursor = $"{body["after"]}",
        };
    }

    /// <summary>
    /// Answers the question that the events or the live output have shown last, or else the open one. The call needs the id
    /// of a question if several subtasks ask, and for an approval that this object has not shown, unless that is the first
    /// question of the task.
    /// </summary>
    /// <returns>
    /// False if the task does not wait for this answer any more, for example because somebody else has answered.
    /// </returns>
    [OverloadResolutionPriority(1)]
    public Task<bool> AnswerAsync(object? payload, CancellationToken cancellationToken = default) =>
        AnswerAsync(payload, null, cancellationToken);

    /// <summary>
    /// Answers the question with this <see cref="TaskQuestion.Id"/>, which can be that of a
    /// subtask.
    /// </summary>
    public Task<bool> AnswerAsync(
        object? payload,
        string? question,
        CancellationToken cancellationToken = default
    ) => AnswerOnBehalfOfAsync("", payload, question, cancellationToken);

    /// <summary>Answers for a person who has no login at the broker.</summary>
    /// <remarks>
    /// The task stores the name as the claim of this client's user. It grants nothing.
    /// </remarks>
    public async Task<bool> AnswerOnBehalfOfAsync(
        string person,
        object? payload,
        string? question = null,
        CancellationToken cancellationToken = default
    )
    {
        var claim = Wire.Optional(person);
        var status = (await CurrentAsync(cancellationToken).ConfigureAwait(false)).ToStatus(Id);
        question = Wire.Optional(question) ?? _questionId;
        string? only = null;
        if (
            question is null
            && status is { State: TaskState.Working, QuestionId: null }
            && !_knowsOwnQuestion
        )
        {
            only = await OnlyQuestionOfSubtaskAsync(cancellationToken).ConfigureAwait(false);
        }
        var seen = question ?? _shownQuestion;
        question = seen ?? only;
        try
        {
            if (question is null)
            {
                var (last, isSeen) = (_lastEvent, _lastEvent is not null);
                return await AnswerOwnAsync(payload, claim, status, last, isSeen, cancellationToken)
                    .ConfigureAwait(false);
            }
            if (OwnGeneration(question) is { } generation)
            {
                return (generation == status.Generation || generation == status.QuestionId)
                    && await AnswerOwnAsync(payload, claim, status, null, true, cancellationToken)
                        .ConfigureAwait(false);
            }
            JsonNode? answer = Wire.Raw(_client.Values.ToJson(payload, "answer"));
            if (_seal is not null)
            {
                answer = await SealForSubtaskAsync(question, answer, cancellationToken)
                    .ConfigureAwait(false);
                if (answer is null)
                {
                    return false;
                }
            }
            var body = new JsonObject
            {
                ["id"] = seen, // it says that the program has read the question
                ["answer"] = answer,
                ["on_behalf_of"] = claim,
            };
            await ChangeAsync("TASK.ANSWER", body, cancellationToken).ConfigureAwait(false);
            return true;
        }
        catch (RequestException failure)
            when (failure is TaskChangedException or TaskEndedException)
        {
            return false;
        }
    }

    /// <summary>Cancels the task. Its worker stops within a second.</summary>
    /// <exception cref="TaskEndedException">The task has ended otherwise.</exception>
    public async Task CancelAsync(
        string? reason = null,
        CancellationToken cancellationToken = default
    )
    {
        await CurrentAsync(cancellationToken).ConfigureAwait(false);
        await _client
            .CallAsync(
                new("TASK.CANCEL", new() { ["reason"] = Wire.Reason(reason) }, _address, _name),
                cancellationToken
            )
            .ConfigureAwait(false);
    }

    /// <summary>Runs a failed, rejected or canceled task again, with its id, its input and its steps.</summary>
    /// <exception cref="TaskChangedException">The task has not ended.</exception>
    /// <exception cref="TaskEndedException">The task is completed.</exception>
    [OverloadResolutionPriority(1)]
    public Task RetryAsync(CancellationToken cancellationToken = default) =>
        RetryAsync(null, cancellationToken);

    /// <summary>
    /// Runs the task again. It forgets the first step with this name and all later ones; with "",
    /// all steps.
    /// </summary>
    public Task RetryAsync(string? fromStep, CancellationToken cancellationToken = default) =>
        RetryFromAsync(
            string.IsNullOrEmpty(fromStep) ? fromStep : CallNames.StoredName(_seal?.Id, fromStep),
            cancellationToken
        );

    /// <summary>
    /// Runs the task again from the step with this <see cref="TaskStep.Number"/>.
    /// </summary>
    [OverloadResolutionPriority(-1)]
    public Task RetryAsync(long fromStep, CancellationToken cancellationToken = default) =>
        RetryFromAsync(fromStep, cancellationToken);

    /// <summary>Lets all worker versions try a paused task again. Returns false if it is not paused.</summary>
    public async Task<bool> ResumeAsync(CancellationToken cancellationToken = default)
    {
        await CurrentAsync(cancellationToken).ConfigureAwait(false);
        var command = new Command("TASK.RESUME", [], _address, _name);
        return (
            await _client
                .CallAsync(command, WireJson.Default.TaskReply, cancellationToken)
                .ConfigureAwait(false)
        ).Resumed;
    }

    /// <summary>Deletes a task that has ended, with its subtasks, steps, files, dead letters and conversation copies.</summary>
    public async Task DeleteAsync(CancellationToken cancellationToken = default)
    {
        await CurrentAsync(cancellationToken).ConfigureAwait(false);
        await _client
            .CallAsync(
                new("TASK.DELETE", [], OwnerAddress, _name) { MsgId = _client.Ids.Next() },
                cancellationToken
            )
            .ConfigureAwait(false);
    }

    /// <summary>A text with which a web page can read this task on the HTTP port. Unlike the id, it expires.</summary>
    /// <param name="ttl">How long it is valid.</param>
    /// <param name="mayAnswer">The page can also answer the questions of the task.</param>
    /// <param name="cancellationToken">Ends the call.</param>
    public async Task<string> TokenAsync(
        TimeSpan ttl,
        bool mayAnswer = false,
        CancellationToken cancellationToken = default
    )
    {
        if (_seal is not null)
        {
            throw Errors.InvalidRequest(
                "a sealed task has no token, because a page could not decrypt it"
            );
        }
        await CurrentAsync(cancellationToken).ConfigureAwait(false);
        JsonObject body = new()
        {
            ["ttl_ms"] = (long)ttl.TotalMilliseconds,
            ["may_answer"] = mayAnswer,
        };
        return (
                await ChangeAsync("TASK.TOKEN", body, cancellationToken).ConfigureAwait(false)
            ).Token
            ?? "";
    }

    /// <summary>Makes a delayed task due after a delay from now, or at a time. Pass exactly one of them.</summary>
    /// <returns>When the task is due.</returns>
    /// <exception cref="TaskChangedException">The task is not delayed any more.</exception>
    /// <exception cref="TaskEndedException">The task has ended.</exception>
    public Task<DateTimeOffset> MoveAsync(
        TimeSpan? delay = null,
        DateTimeOffset? at = null,
        CancellationToken cancellationToken = default
    ) => _client.MoveAsync("TASK.MOVE", [_address, _name], delay, at, cancellationToken);

    /// <summary>
    /// The body of a TASK.GET that waits for the end of the task, because it requests an event that never comes.
    /// </summary>
    internal static JsonObject WaitForEnd(TimeSpan wait) =>
        new()
        {
            ["after"] = GenerationMax,
            ["limit"] = 0,
            ["max_wait_ms"] = Wire.Milliseconds(wait),
        };

    /// <summary>Reads the question in this event. False: the task does not wait for its answer any more.</summary>
    internal async Task<bool> ReadQuestionAsync(long generation, CancellationToken cancellation)
    {
        try
        {
            var reply = await Backoff
                .OutlastAsync(
                    () =>
                        GetAsync(
                            new() { ["after"] = generation - 1, ["limit"] = 1 },
                            TimeSpan.Zero,
                            cancellation
                        ),
                    _client.Log,
                    $"follow a task of {_address}",
                    cancellation
                )
                .ConfigureAwait(false);
            if (reply.Generation != generation || reply.Events is not [var asked])
            {
                return false;
            }
            (_lastEvent, Question) = (asked, EventOf(asked).Value);
            return true;
        }
        catch (NotFoundException)
        {
            return false;
        }
    }

    /// <summary>Sets the question to that of a subtask. False: only its parent can answer it.</summary>
    internal bool SetQuestion(WireQuestion item)
    {
        var asked = QuestionOf(item);
        (Question, _questionId) = (asked?.Value, asked?.Id);
        return asked is not null;
    }

    /// <summary>The live output without the result. This changes the cursor in the body of the request.</summary>
    internal async IAsyncEnumerable<TaskPart> PartsAsync(
        JsonObject body,
        [EnumeratorCancellation] CancellationToken cancellation
    )
    {
        body["max_wait_ms"] = Wire.Milliseconds(Wait);
        for (var (address, hasMore) = (_address, AsChild?.HasOutput ?? true); hasMore;)
        {
            var reply = await ReadPartsAsync(
                    new("TASK.STREAM", body, address, _name) { Wait = Wait },
                    cancellation
                )
                .ConfigureAwait(false);
            foreach (
                var part in (reply.Parts ?? [])
                    .Select(PartOf)
                    .Where(each => each is not (PartKind.Question, null, _))
            )
            {
                yield return part;
            }
            body["after"] = reply.Next;
            hasMore = !reply.Ended;
            if (Wire.Optional(reply.MovedTo) is { } movedTo) // another agent has the task
            {
                (address, _address, hasMore) = (movedTo, movedTo, true);
            }
        }
    }

    private async Task RetryFromAsync(JsonNode? step, CancellationToken cancellation)
    {
        await CurrentAsync(cancellation).ConfigureAwait(false);
        await ChangeAsync("TASK.RETRY", new() { ["from_step"] = step }, cancellation)
            .ConfigureAwait(false);
        (_lastEvent, _shownQuestion) = (null, null);
    }

    private async Task<PartsReply> ReadPartsAsync(Command command, CancellationToken cancellation)
    {
        using var work = AsChild is null
            ? null
            : await AsChild.BeginReadingAsync().ConfigureAwait(false);
        return await Backoff
            .OutlastAsync(
                () => _client.CallAsync(command, WireJson.Default.PartsReply, cancellation),
                _client.Log,
                $"follow a task of {command.Tokens[0]}",
                cancellation
            )
            .ConfigureAwait(false);
    }

    private async Task<string?> OnlyQuestionOfSubtaskAsync(CancellationToken cancellation)
    {
        var nodes = await TreeAsync(cancellation).ConfigureAwait(false);
        TaskNode[] asking = [.. nodes.Skip(1).Where(node => node.Question is not null)];
        return asking.Length <= 1
            ? asking.FirstOrDefault()?.Question?.Id
            : throw Errors.InvalidRequest(
                $"{asking.Length} subtasks ask, so the answer needs the id of a question from StreamAsync or TreeAsync"
            );
    }

    private Task<Mq9TaskStatus> WaitCompletedAsync(
        TimeSpan? timeout,
        CancellationToken cancellation
    ) =>
        AsChild?.WaitCompletedAsync(this, timeout, cancellation)
        ?? FollowAsync(timeout, cancellation);

    /// <summary>Waits until the task has ended. Throws a <see cref="TaskFailedException"/> if it has no result.</summary>
    internal async Task<Mq9TaskStatus> FollowAsync(
        TimeSpan? timeout,
        CancellationToken cancellation
    )
    {
        var (start, end) = (Clock.Now, Clock.EndOf(timeout));
        var (pauses, isQuestionLogged) = (new Backoff(), false);
        do
        {
            try
            {
                var wait = Clock.Min(Wait, Clock.Until(end));
                var reply = await GetAsync(_client.Until(end), WaitForEnd(wait), wait, cancellation)
                    .ConfigureAwait(false);
                var status = StatusOf(reply);
                if (status.HasEnded)
                {
                    return status.State == TaskState.Completed
                        ? status
                        : throw new TaskFailedException(status.Reason, status.State)
                        {
                            // The broker cannot redact the reason of a sealed task.
                            IsDeliberate = !reply.Raised && !IsSealed,
                        };
                }
                if (status.State == TaskState.InputRequired && !isQuestionLogged)
                {
                    _client.Log.Warning(
                        $"a task of {_address} waits for an answer: use EventsAsync and AnswerAsync, or `mq9 task answer`"
                    );
                    isQuestionLogged = true;
                }
            }
            catch (UnavailableException failure) when (failure.Retryable && Clock.Now < end)
            {
                _client.Log.Warning(
                    $"cannot follow a task of {_address}; retrying: {failure.Message}"
                );
                await Task.Delay(Clock.Min(pauses.Next(), Clock.Until(end)), cancellation)
                    .ConfigureAwait(false);
            }
            catch (UnavailableException failure)
            {
                if (_client.ReportsAsTimeout(failure, start))
                {
                    throw new RequestTimeoutException("TIMEOUT", failure.Text);
                }
                throw;
            }
        } while (Clock.Now < end);
        var late = Errors.Timeout("the task has not ended", timeout!.Value);
        throw new RequestTimeoutException(
            late.Code,
            late.Text + await WhyLateAsync(cancellation).ConfigureAwait(false)
        );
    }

    private async Task<object?> LoadAsync(
        Mq9Client client,
        Reference reference,
        CancellationToken cancellation
    )
    {
        using var work = AsChild is null
            ? null
            : await AsChild.BeginReadingAsync().ConfigureAwait(false);
        var content = await Download
            .LoadAsync(client, reference, "OpenResultAsync or SaveResultAsync", cancellation)
            .ConfigureAwait(false);
        return reference.Type switch
        {
            "json" => Values.FromJson(
                Values.TryParse(content) ?? throw Reference.Corrupted("it is not JSON")
            ),
            "text" => Encoding.UTF8.GetString(content),
            _ => content,
        };
    }

    private async Task<bool> AnswerOwnAsync(
        object? payload,
        string? person,
        Mq9TaskStatus status,
        WireEvent? asked,
        bool isSeen,
        CancellationToken cancellation
    )
    {
        var generation = status.QuestionId ?? status.Generation;
        var isOpen =
            status.QuestionId is not null
            || status.State is TaskState.InputRequired or TaskState.AuthRequired;
        if (!isOpen || asked?.Generation < generation)
        {
            return false;
        }
        if (asked is null)
        {
            var latest = await GetAsync(
                    new() { ["after"] = generation - 1, ["limit"] = 1 },
                    TimeSpan.Zero,
                    cancellation
                )
                .ConfigureAwait(false);
            asked = latest.Events?.FirstOrDefault();
        }
        var answer = AnswerTo(asked?.Event, payload)
            .WithHeader("mq9-task", _name)
            .WithHeader("mq9-on-behalf-of", person)
            .WithHeader("mq9-unseen", isSeen ? null : "true")
            .WithHeader("mq9-if-generation", generation.ToString(CultureInfo.InvariantCulture));
        await _client.PostAsync(answer, cancellation).ConfigureAwait(false);
        return true;
    }

    /// <summary>A sealed answer names its question, so the broker cannot use it for another one.</summary>
    private Outgoing AnswerTo(JsonElement? question, object? payload)
    {
        if (_seal is null)
        {
            return Sealer.IsSealed(question)
                ? throw Errors.NoKey(
                    "the task is sealed: an answer needs the complete id that SubmitAsync has returned"
                )
                : Outgoing.To(_address, payload, null);
        }
        var asked = _client.Sealer.OpenValue(question, "event", _seal).Head;
        var head = Head.Now("answer", _seal.Address, Head.NewId()) with { Re = asked.Id };
        return Outgoing.To(_address, payload, new() { SealFor = _seal.Agent }) with { Head = head };
    }

    private Reference ObjectOf(Mq9TaskStatus status) =>
        FileFields.InCluster(Reference.From(status.Result), FileFields.ClusterOf(Id));

    /// <summary>A value of the worker, opened if the task is sealed.</summary>
    private object? ValueOf(JsonElement? value, string kind) =>
        Values.FromJson(_seal is null ? value : _client.Sealer.OpenValue(value, kind, _seal).Value);

    /// <summary>
    /// Decodes the status in a reply. For a sealed task, the field for the result can also contain
    /// the reason for a failure.
    /// </summary>
    private Mq9TaskStatus StatusOf(TaskReply reply) =>
        reply.ToStatus(Id) switch
        {
            var status when _seal is null => status,
            { State: TaskState.Completed }
                when _client.Sealer.OpenValue(reply.Result, "result", _seal) is var (value, head) =>
                (
                    reply with
                    {
                        Result = value,
                        ResultObject = head.Object,
                        ResultFiles = head.Files,
                    }
                ).ToStatus(Id),
            var status when reply.Result is null => status with { ResultObject = false },
            var status => status with
            {
                Result = null,
                ResultObject = false,
                Reason = $"{ValueOf(reply.Result, "reason")}",
            },
        };

    /// <summary>
    /// Decodes a part of the live output. For a sealed task, this accepts only values that its
    /// agent has sealed: the broker could invent all others.
    /// </summary>
    private TaskPart PartOf(WirePart each)
    {
        var (kind, value) = Words.To<PartKind>(each.Kind) switch
        {
            PartKind.Question => (
                PartKind.Question,
                QuestionOf(each.Value?.Deserialize(WireJson.Default.WireQuestion))
            ),
            var plain when _seal is null => (plain, Values.FromJson(each.Value)),
            PartKind.Summary => (PartKind.Summary, ""),
            PartKind.Restart => (PartKind.Restart, null),
            _ => (PartKind.Part, ValueOf(each.Value, "part")),
        };
        return new(kind, value, each.Omitted ?? 0)
        {
            Values = _client.Values,
            Cursor = each.Cursor ?? "",
        };
    }

    /// <summary>A sealed message has no value here, because only the worker can open it. Nor has a file.</summary>
    private TaskEvent EventOf(WireEvent each)
    {
        var value = each.Message switch
        {
            null => each.Event is null ? null : ValueOf(each.Event, "event"),
            var message
                when _seal is not null || message.SenderHeaders().ContainsKey(Sealer.Header) =>
                null,
            var message when message.SenderHeaders().ContainsKey(Reference.Header) => null,
            var message => Values.Decode(message.DecodePayload(), message.SenderHeaders()),
        };
        return new(
            each.Generation,
            Words.ToState(each.State),
            Reply.Time(each.TimeMs),
            value,
            each.Reason ?? ""
        )
        {
            Values = _client.Values,
        };
    }

    /// <summary>
    /// The event of a question of the task itself, whose id is <c>.N</c> or, beside another wait,
    /// 16 zeros and <c>.N</c>. Null for the question of a subtask.
    /// </summary>
    private static long? OwnGeneration(string? questionId) =>
        questionId?.Split('.') is ["" or "0000000000000000", var digits]
        && long.TryParse(digits, NumberStyles.None, CultureInfo.InvariantCulture, out var number)
            ? number
            : null;

    /// <summary>Whether the question is one of this subtask, which asks another or none.</summary>
    private static bool HasClosed(TaskNode node, string question)
    {
        var asks = node.State is TaskState.InputRequired or TaskState.AuthRequired;
        return question.StartsWith($"{node.Node}.", StringComparison.Ordinal)
            && (node.Question is not null || !asks);
    }

    /// <summary>The sealed answer, or null if the question is closed.</summary>
    private async Task<JsonNode?> SealForSubtaskAsync(
        string question,
        JsonNode answer,
        CancellationToken cancellation
    )
    {
        var isClosed = false;
        if (!_askers.ContainsKey(question))
        {
            var nodes = await TreeAsync(cancellation).ConfigureAwait(false);
            isClosed = nodes.Skip(1).Any(node => HasClosed(node, question));
        }
        if (!_askers.TryGetValue(question, out var asker))
        {
            var reason = $"{question} is not the id of a question that this task can answer";
            return isClosed ? null : throw Errors.InvalidRequest(reason);
        }
        var head = Head.Now("answer", asker.Address, Head.NewId());
        head = head with { Re = asker.Id!, Type = "json" };
        return _client.Sealer.SealValue(asker.Agent, head, Wire.Json(answer).Span);
    }

    private TaskQuestion? QuestionOfSubtask(WireQuestion asked, TaskSeal root)
    {
        if (
            asked is not { Id: { } id, Sealed: { } copy }
            || _client.Sealer.OpenQuestion(copy, root) is not var (value, asker)
        )
        {
            return null;
        }
        // The first one stays, so the broker cannot exchange a question that the caller has read.
        return _askers.GetOrAdd(id, asker) == asker
            ? asked.Opened(Values.FromJson(value), asker.Agent)
            : null;
    }

    /// <summary>
    /// Decodes a question. For a sealed task, this accepts only signed questions: the
    /// broker could invent all others.
    /// </summary>
    private TaskQuestion? QuestionOf(WireQuestion? asked) =>
        _seal is null ? asked?.ToQuestion()
        : asked is null ? null
        : OwnGeneration(asked.Id) is null ? QuestionOfSubtask(asked, _seal)
        : asked.Opened(ValueOf(asked.Question, "event"), asked.Agent ?? "");

    /// <summary>The state of the task as the broker has it. This also finds its current address.</summary>
    internal Task<TaskReply> CurrentAsync(CancellationToken cancellation) =>
        GetAsync(new() { ["limit"] = 0, ["why"] = true }, TimeSpan.Zero, cancellation);

    /// <summary>Like <see cref="CurrentAsync"/>, but a result counts as delivered.</summary>
    internal Task<TaskReply> ReadAsync(CancellationToken cancellation) =>
        GetAsync(new() { ["limit"] = 0 }, TimeSpan.Zero, cancellation);

    private Task<Reply> ChangeAsync(
        string command,
        JsonObject body,
        CancellationToken cancellation
    ) =>
        _client.CallAsync(
            new(command, body, _address, _name) { MsgId = _client.Ids.Next() },
            cancellation
        );

    private Task<TaskReply> GetAsync(
        JsonObject body,
        TimeSpan wait,
        CancellationToken cancellation
    ) => GetAsync(_client, body, wait, cancellation);

    private async Task<TaskReply> GetAsync(
        Mq9Client client,
        JsonObject body,
        TimeSpan wait,
        CancellationToken cancellation
    )
    {
        while (true)
        {
            var reply = await client
                .CallAsync(
                    new("TASK.GET", body, WithToken(_address), _name) { Wait = wait },
                    WireJson.Default.TaskReply,
                    cancellation
                )
                .ConfigureAwait(false);
            if (string.IsNullOrEmpty(reply.MovedTo))
            {
                return reply;
            }
            _address = reply.MovedTo;
        }
    }

    /// <summary>With the token of the owner, a reply has the text of an exception.</summary>
    private string WithToken(string address) =>
        Wire.PublicAddress(GivenAddress) == address ? GivenAddress : address;

    private Task<TaskReply> GetAtAsync(
        string address,
        JsonObject body,
        TimeSpan wait,
        CancellationToken cancellation
    ) =>
        _client.CallAsync(
            new("TASK.GET", body, WithToken(address), _name) { Wait = wait },
            WireJson.Default.TaskReply,
            cancellation
        );
}
