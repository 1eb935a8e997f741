using System.Text;
using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Sealing;

namespace Mq9.Runs;

/// <summary>What the broker stores in place of the snapshot of a function, for the next run, also in another language.</summary>
/// <remarks>A durable run moves the answers into rows. Clients of earlier releases know only the first three fields.</remarks>
/// <param name="Message">The first message of the task, if the next run gets an answer in its place.</param>
/// <param name="Questions">Each question, its answer if any, and "base64" for bytes or "default" after a timeout.</param>
/// <param name="Snapshot">That of the function.</param>
/// <param name="Marks">One for each question.</param>
/// <param name="Steps">The snapshot replaces the rows up to this number.</param>
internal sealed record TaskRecord(
    WireMessage? Message,
    JsonElement[][] Questions,
    JsonElement? Snapshot,
    Marks[]? Marks,
    long Steps
);

/// <summary>What a record knows of a question beside its text. Without a ref, that of its row is its position, from 1.</summary>
internal sealed record Marks(
    string? Name = null,
    string? Key = null,
    long Place = 0,
    long Ref = 0,
    long UntilMs = 0,
    bool Saved = false,
    long Call = 0,
    bool Unread = false,
    bool Unfit = false,
    JsonElement? Answered = null
);

/// <summary>A question of the task. Its row has a value if it has an answer.</summary>
internal sealed class Asked(JsonElement question, Row row)
{
    public const string Base64 = "base64";
    public const string Default = "default";

    public JsonElement Question => question;

    public Row Row { get; set; } = row;

    /// <summary>The deadline of the question.</summary>
    public long UntilMs { get; set; }

    /// <summary>The id of the question's call in the journal, or 0.</summary>
    public long Call { get; set; }

    /// <summary>The time of the answer, if it has started this run.</summary>
    public long? TimeMs { get; set; }

    /// <summary>The field <c>ask</c>, if this run asks it.</summary>
    public JsonObject? Rules { get; set; }

    /// <summary>The previous run has asked it too.</summary>
    public bool IsOpen { get; set; }

    /// <summary>A run has used the answer before it saved the snapshot.</summary>
    public bool IsSaved { get; set; }

    /// <summary>This run has used the answer.</summary>
    public bool IsUsed { get; set; }

    /// <summary>No run has judged its answer.</summary>
    public bool IsUnread { get; set; }

    /// <summary>The record has the same question directly after it.</summary>
    public bool IsRepeated { get; set; }

    /// <summary>The id of the envelopes with which a sealed task asks the question.</summary>
    public string? SealedId { get; set; }

    /// <summary>The broker keeps a question open while later runs repeat this key.</summary>
    public string Key(long round) =>
        SealedId is null ? $"{round}.{Call}" : $"{round}.{Call}.{SealedId}";

    /// <summary>Returns the question's element of <c>questions</c>.</summary>
    public JsonArray ToEntry() =>
        Row.Value switch
        {
            null => new(Wire.Raw(Question)),
            { Bytes: false, Default: false } value => new(
                Wire.Raw(Question),
                Wire.Raw(value.Result)
            ),
            var value => new(
                Wire.Raw(Question),
                Wire.Raw(value.Result),
                value.Bytes ? Base64 : Default
            ),
        };

    public Marks ToMarks(int position, bool isSaving) =>
        (
            Row.Label.Place == 0 ? new Marks() : new(Row.Label.Name, Row.Label.Key, Row.Label.Place)
        ) with
        {
            Ref = Row.Ref == position ? 0 : Row.Ref,
            UntilMs = Row.Value is null ? UntilMs : 0,
            Saved = IsSaved || (isSaving && IsUsed),
            Call = Call,
            Unread = IsUnread,
            Unfit = Row.Value is { Fits: false },
            Answered = Row.Value?.Answered,
        };
}

/// <summary>The snapshot of a task as the broker stores it: that of the function, or a <see cref="TaskRecord"/>.</summary>
internal sealed class TaskSnapshot(TaskLink link)
{
    public const string RecordKey = "$mq9"; // distinguishes a record from the snapshot of a function
    public const string ContinuedHeader = "mq9-continued"; // of the first message, if the task has waited
    public const string DefaultHeader = "mq9-default"; // of an answer that the broker has given at the deadline

    private readonly List<Asked> _answered = []; // only loading changes it
    private readonly SemaphoreSlim _saving = new(1);
    private string? _sealedId; // of the envelope of the loaded snapshot

    public List<Asked> Answered => _answered;

    /// <summary>Another wait has ended before its answer has come.</summary>
    public Asked? Interrupted { get; private set; }

    /// <summary>The snapshot replaces the rows up to this number.</summary>
    public long Floor { get; private set; }

    /// <summary>
    /// Whether the function has read the snapshot. Only then can it skip the steps and questions
    /// before the snapshot.
    /// </summary>
    public bool IsRead { get; set; }

    /// <summary>The value that belongs to the floor. A replay passes earlier ones.</summary>
    public JsonElement? StoredValue { get; private set; }

    /// <summary>The snapshot of the function.</summary>
    public JsonElement? Value { get; set; }

    /// <summary>Whether the run has begun with a record.</summary>
    public bool IsRecord { get; private set; }

    public bool HasRows { get; private set; }

    public bool HasSharedKeys { get; private set; }

    public long NextRef => _answered.Select(each => each.Row.Ref).DefaultIfEmpty().Max() + 1;

    public static TaskRecord? RecordIn(JsonElement? snapshot) =>
        snapshot is { ValueKind: JsonValueKind.Object } fields
        && fields.TryGetProperty(RecordKey, out var record)
            ? record.Deserialize(RunJson.Default.TaskRecord)
            : null;

    /// <summary>The snapshot can have answers that are rows too: the previous run has stored them, and has not saved.</summary>
    public void ForgetAnswersIn(StepStore store)
    {
        var known = store.All(Kind.Answer).Select(row => row.Ref).ToHashSet();
        _answered.RemoveAll(each => known.Contains(each.Row.Ref));
    }

    /// <summary>Stores the value, which replaces what the run has used.</summary>
    public async Task SaveAsync(Run run, CancellationToken cancellation)
    {
        await run.EnterAsync().ConfigureAwait(false);
        if (run.IsRepeating)
        {
            run.Floor = run.IsCollecting
                ? run.Floor
                : run.Dispatcher.With(run.Trimming.RecordedFloor);
        }
        else
        {
            await run
                .Dispatcher.HoldingAsync(() => StoreAsync(run, cancellation).WithoutResultAsync())
                .ConfigureAwait(false);
        }
        run.Dispatcher.RestartCounts();
    }

    /// <summary>
    /// Returns the snapshot to store at the end of a run. Without a question, the next run gets the
    /// first message, and no answer.
    /// </summary>
    public JsonNode ForNextRun(Asked? question) =>
        Stored(question, needsMessage: question is not null, newFloor: null);

    /// <summary>
    /// Loads the snapshot, and sets the first message. Throws NOT_SEALED if the message and the
    /// snapshot do not belong together.
    /// </summary>
    public async Task LoadAsync()
    {
        var isContinued = link.Current.Headers.ContainsKey(ContinuedHeader);
        if (isContinued)
        {
            link.Current.Headers = Wire.Without(link.Current.Headers, ContinuedHeader);
        }
        RunReply? reply = null;
        if (link.HasTask && link.Current.Attempt != 1)
        {
            var command = new Command("TASK.GET", new() { ["limit"] = 0, ["objects"] = true });
            reply = await link.CommandAsync(command, link.Stopping).ConfigureAwait(false);
            HasRows = reply.Steps > 0;
            HasSharedKeys = reply.SharedKeys;
        }
        await LoadAsync(reply?.Snapshot, reply?.SnapshotObject ?? false, isContinued)
            .ConfigureAwait(false);
    }

    /// <summary>
    /// Loads the snapshot from a reply. If the task is continued, the current message is the first
    /// one, and no answer.
    /// </summary>
    public async Task LoadAsync(JsonElement? stored, bool isObject, bool isContinued)
    {
        Value = isObject ? await link.DownloadJsonAsync(stored).ConfigureAwait(false) : stored;
        var firstId = Open(isContinued);
        if (RecordIn(Value) is { } record)
        {
            await LoadRecordAsync(record, firstId, isContinued).ConfigureAwait(false);
        }
        StoredValue = Value;
    }

    private static Asked AskedOf(JsonElement[] entry, Marks marks, int position, string secret)
    {
        var call = marks.Name is null
            ? CallNames.UnnamedQuestion(secret, entry[0])
            : new(marks.Name, marks.Key ?? "", marks.Place);
        var remark = entry is [_, _, var word] ? word.GetString() : null;
        var value = entry is [_, var answer, ..]
            ? new RowValue
            {
                Result = answer,
                Bytes = remark == Asked.Base64,
                Default = remark == Asked.Default,
                Fits = marks.Unfit ? false : null,
                Answered = marks.Answered,
            }
            : null;
        var row = new Row(Kind.Answer, call)
        {
            Value = value,
            Ref = Wire.Optional(marks.Ref) ?? position,
        };
        return new(entry[0], row)
        {
            UntilMs = marks.UntilMs,
            Call = marks.Call,
            IsSaved = marks.Saved,
            // A durable run moves each answer that it has judged into a row.
            IsUnread = marks.Unread || marks is { Call: not 0, Saved: false },
        };
    }

    private async Task StoreAsync(Run run, CancellationToken cancellation)
    {
        await _saving.WaitAsync(cancellation).ConfigureAwait(false);
        try
        {
            var sends = await link.EncodeAsync(run.Sends.Take()).ConfigureAwait(false);
            var floor = await run.Trimming.NewFloorAsync().ConfigureAwait(false);
            var (replaced, value) = (run.Trimming.ReplacedRows(floor), Value);
            var body = new JsonObject
            {
                ["snapshot"] = Stored(
                    question: null,
                    needsMessage: link.First != link.Current,
                    newFloor: floor
                ),
                ["sends"] = Wire.List(sends),
                ["free"] = await run.Trimming.FreeFieldsAsync(replaced).ConfigureAwait(false),
            };
            await link.UpdateAsync(body, link.Stopping).ConfigureAwait(false); // after the mark, it is too late to cancel
            (StoredValue, Floor, run.Floor) = (value, floor, floor);
            _answered.ForEach(each => each.IsSaved |= each.IsUsed);
            run.Trimming.OnFreed(replaced);
        }
        finally
        {
            _saving.Release();
        }
    }

    /// <summary>The record, or only the value if the record would say nothing else. With a new floor, the run saves.</summary>
    private JsonNode Stored(Asked? question, bool needsMessage, long? newFloor)
    {
        // The record needs no answer that has a row in the broker, or whose question the function has skipped.
        var kept = _answered.FindAll(each =>
            each.Row.Number == 0 && (each.IsUsed || !each.IsSaved)
        );
        kept.AddRange(question is null ? [] : [question]);
        var (floor, value) = newFloor is null ? (Floor, StoredValue) : (newFloor.Value, Value);
        if (kept.Count == 0 && floor == 0 && !needsMessage)
        {
            return Wire.Raw(value);
        }
        var marks = kept.Select(
                (each, index) => each.ToMarks(index + 1, isSaving: newFloor is not null)
            )
            .ToArray();
        var needsMarks = marks.Any(each => each != new Marks());
        var record = new JsonObject
        {
            ["message"] = needsMessage ? WireMessage.From(link.First) : null,
            ["questions"] = Wire.List(kept.Select(each => each.ToEntry())) ?? [],
            ["snapshot"] = Wire.Raw(value),
            ["marks"] = needsMarks
                ? JsonSerializer.SerializeToNode(marks, RunJson.Default.MarksArray)
                : null,
            ["steps"] = Wire.Optional(floor),
        };
        return new JsonObject { [RecordKey] = record.WithoutNulls() };
    }

    private async Task LoadRecordAsync(TaskRecord record, string firstId, bool isContinued)
    {
        (IsRecord, Value, Floor) = (true, record.Snapshot, record.Steps);
        if (record.Message is { } first && !isContinued)
        {
            link.First = first.ToMessage(link.Client);
            (link.First.Sender, link.First.SealedId) = (link.Current.Sender, firstId);
            MessageContext.Take(link.First);
        }
        _answered.AddRange(
            record.Questions.Select(
                (entry, index) => AskedOf(entry, record.Marks?[index] ?? new(), index + 1, firstId)
            )
        );
        foreach (var (asked, next) in _answered.Zip(_answered.Skip(1)))
        {
            asked.IsRepeated = JsonElement.DeepEquals(asked.Question, next.Question);
        }
        if (_answered is not [.., { Row.Value: null } open])
        {
            return;
        }
        if (isContinued)
        {
            (Interrupted, open.SealedId) = (open, _sealedId);
            _answered.RemoveAt(_answered.Count - 1);
            return;
        }
        var answer = await link.Current.LoadAsync<object?>(link.Stopping).ConfigureAwait(false);
        open.IsUnread = true;
        open.TimeMs = link.Current.CreateTime.ToUnixTimeMilliseconds();
        open.Row.Value = RowValue.Of(Values.Default, answer, "answer");
        open.Row.Value.Default = !link.IsSealed && link.Current.Headers.ContainsKey(DefaultHeader);
        var header = link.Current.Headers.GetValueOrDefault(Mq9.Answered.Header, "");
        var origin = Values.TryParse(Encoding.UTF8.GetBytes(header));
        open.Row.Value.Answered = Mq9.Answered.From(origin) is null ? null : origin;
    }

    /// <summary>Opens the snapshot of a sealed task, and returns the id of its first message.</summary>
    /// <remarks>The first message needs its own snapshot or none. An answer needs the record of its question.</remarks>
    private string Open(bool isContinued)
    {
        if (link.Current.Head is not { } head)
        {
            return Sealer.IsSealed(Value)
                ? throw Errors.NotSealed("a message of a sealed task is plain")
                : "";
        }
        var (isAnswer, sealer) = (head.Kind == "answer", link.Client.Sealer);
        if (Value is null && !isAnswer)
        {
            return head.Id;
        }
        (Value, var saved) = sealer.OpenValue(
            Value,
            "snapshot",
            new(head.To, isAnswer ? null : head.Id, sealer.OwnName)
        );
        _sealedId = saved.Id;
        var record = RecordIn(Value);
        var expectsAnswer = record?.Message is not null && !isContinued;
        var isForOtherQuestion =
            expectsAnswer && record?.Questions is [.., [_]] && head.Re != saved.Id;
        var isFromRoot = isAnswer && saved.Root?.Split(' ', 2)[^1] == link.Current.Sender;
        var hasOtherCaller = saved.Caller != link.Current.Sender && !isFromRoot;
        if (hasOtherCaller || expectsAnswer != isAnswer || isForOtherQuestion)
        {
            throw Errors.NotSealed("the message and the snapshot do not belong together");
        }
        if (isAnswer) // The task keeps its caller and its root, whoever has answered.
        {
            link.Current.Sender = saved.Caller;
            link.Current.Head = head with { Root = saved.Root };
        }
        return saved.Re;
    }
}
