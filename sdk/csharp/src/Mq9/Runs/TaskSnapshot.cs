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
    WireMessage? Message, JsonElement[][] Questions, JsonElement? Snapshot, Marks[]? Marks, long Steps);

/// <summary>What a record knows of a question beside its text. Without a ref, that of its row is its position, from 1.</summary>
internal sealed record Marks(
    string? Name = null, string? Key = null, long Place = 0, long Ref = 0, long UntilMs = 0, bool Saved = false);

/// <summary>A question of the task. Its row has a value if it has an answer. It has rules if this run asks it.</summary>
internal sealed record Asked(JsonElement Question, Row Row, long UntilMs, JsonObject? Rules = null)
{
    public const string Base64 = "base64";
    public const string Default = "default";

    /// <summary>Its element of <c>questions</c>.</summary>
    public JsonArray ToEntry() => Row.Value switch
    {
        null => new(Wire.Raw(Question)),
        { Bytes: false, Default: false } value => new(Wire.Raw(Question), Wire.Raw(value.Result)),
        var value => new(Wire.Raw(Question), Wire.Raw(value.Result), value.Bytes ? Base64 : Default),
    };

    public Marks ToMarks(int position, bool isSaving) =>
        (Row.Call.Place == 0 ? new Marks() : new(Row.Call.Name, Row.Call.Key, Row.Call.Place)) with
        {
            Ref = Row.Ref == position ? 0 : Row.Ref,
            UntilMs = Row.Value is null ? UntilMs : 0,
            Saved = Row.IsSaved || (isSaving && Row.IsUsed),
        };
}

/// <summary>The snapshot of a task as the broker stores it: that of the function, or a <see cref="TaskRecord"/>.</summary>
internal sealed class TaskSnapshot(TaskLink link)
{
    public const string RecordKey = "$mq9"; // distinguishes a record from the snapshot of a function
    public const string ContinuedHeader = "mq9-continued"; // of the first message, if the task has waited
    public const string DefaultHeader = "mq9-default"; // of an answer that the broker has given at the deadline

    private readonly List<Asked> _answered = []; // only loading changes it
    private Asked? _interrupted; // another wait has ended before the answer has come
    private long _floor;
    private volatile bool _isRead;

    /// <summary>That of the function.</summary>
    public JsonElement? Value { get; set; }

    /// <summary>Whether the run has begun with a record.</summary>
    public bool IsRecord { get; private set; }

    public bool HasRows { get; private set; }

    public bool HasSharedKeys { get; private set; }

    public long NextRef => _answered.Select(each => each.Row.Ref).DefaultIfEmpty().Max() + 1;

    public static TaskRecord? RecordIn(JsonElement? snapshot) =>
        snapshot is { ValueKind: JsonValueKind.Object } fields && fields.TryGetProperty(RecordKey, out var record)
            ? record.Deserialize(RunJson.Default.TaskRecord)
            : null;

    /// <summary>The value for the function. Only after this call, it can skip the steps and questions before it.</summary>
    public object? Read()
    {
        _isRead = true;
        return Values.FromJson(Value);
    }

    /// <summary>The deadline of the question with this name, if the previous run has asked it too.</summary>
    public long? EarlierDeadlineMs(string name) =>
        _interrupted?.Row.Call.Name == name ? Wire.Optional(_interrupted.UntilMs) : null;

    /// <summary>The snapshot can have answers that are rows too: the previous run has stored them, and has not saved.</summary>
    public History HistoryWith(List<Row> rows)
    {
        var known = rows.Where(row => row.Kind == Kind.Answer).Select(row => row.Ref).ToHashSet();
        _answered.RemoveAll(each => known.Contains(each.Row.Ref));
        return new([.. rows, .. _answered.Select(each => each.Row)], _floor, link.First.SealedId, maySkip: () => _isRead);
    }

    /// <summary>Stores the value, which replaces what the run has used.</summary>
    public async Task SaveAsync(Run run, CancellationToken cancellation)
    {
        using var work = await run.Waits.BeginWorkAsync().ConfigureAwait(false);
        await run.StoreEarlierAsync().ConfigureAwait(false);
        var (sends, floor) = (run.Sends.Take(), run.History.FloorForSnapshot());
        if (!run.IsCollecting)
        {
            var body = new JsonObject
            {
                ["snapshot"] = Stored(question: null, needsMessage: link.First != link.Current, newFloor: floor),
                ["sends"] = Wire.List(await link.EncodeAsync(sends).ConfigureAwait(false)),
            };
            await link.UpdateAsync(body, cancellation).ConfigureAwait(false);
            _floor = floor;
            _answered.ForEach(each => each.Row.IsSaved |= each.Row.IsUsed);
        }
        run.OnSaved(floor);
    }

    /// <summary>For the end of a run. Without a question, the next run gets the first message, and no answer.</summary>
    public JsonNode ForNextRun(Asked? question) => Stored(question, needsMessage: question is not null, newFloor: null);

    /// <summary>Also sets the first message. Throws NOT_SEALED if the message and the snapshot do not belong together.</summary>
    public async Task LoadAsync()
    {
        var isContinued = link.Current.Headers.ContainsKey(ContinuedHeader);
        if (isContinued)
        {
            link.Current.Headers = Wire.Without(link.Current.Headers, ContinuedHeader);
        }
        if (link.HasTask && link.Current.Attempt != 1)
        {
            var command = new Command("TASK.GET", new() { ["limit"] = 0, ["objects"] = true });
            var reply = await link.CommandAsync(command, link.Stopping).ConfigureAwait(false);
            Value = reply.SnapshotObject ? await link.DownloadJsonAsync(reply.Snapshot).ConfigureAwait(false) : reply.Snapshot;
            HasRows = reply.Steps > 0;
            HasSharedKeys = reply.SharedKeys;
        }
        var firstId = Open(isContinued);
        if (RecordIn(Value) is { } record)
        {
            await LoadRecordAsync(record, firstId, isContinued).ConfigureAwait(false);
        }
    }

    private static Asked AskedOf(JsonElement[] entry, Marks marks, int position, string secret)
    {
        var call = marks.Name is null ? History.UnnamedQuestion(secret, entry[0]) : new(marks.Name, marks.Key ?? "", marks.Place);
        var remark = entry is [_, _, var word] ? word.GetString() : null;
        var value = entry is [_, var answer, ..]
            ? new RowValue { Result = answer, Bytes = remark == Asked.Base64, Default = remark == Asked.Default }
            : null;
        var row = new Row(Kind.Answer, call) { Value = value, Ref = Wire.Optional(marks.Ref) ?? position, IsSaved = marks.Saved };
        return new(entry[0], row, marks.UntilMs);
    }

    /// <summary>The record, or only the value if the record would say nothing else. With a new floor, the run saves.</summary>
    private JsonNode Stored(Asked? question, bool needsMessage, long? newFloor)
    {
        // The record needs no answer that has a row in the broker, or whose question the function has skipped.
        var kept = _answered.FindAll(each => each.Row.Number == 0 && (each.Row.IsUsed || !each.Row.IsSaved));
        kept.AddRange(question is null ? [] : [question]);
        var floor = newFloor ?? _floor;
        if (kept.Count == 0 && floor == 0 && !needsMessage)
        {
            return Wire.Raw(Value);
        }
        var marks = kept.Select((each, index) => each.ToMarks(index + 1, isSaving: newFloor is not null)).ToArray();
        var needsMarks = marks.Any(each => each != new Marks());
        var record = new JsonObject
        {
            ["message"] = needsMessage ? WireMessage.From(link.First) : null,
            ["questions"] = Wire.List(kept.Select(each => each.ToEntry())) ?? [],
            ["snapshot"] = Wire.Raw(Value),
            ["marks"] = needsMarks ? JsonSerializer.SerializeToNode(marks, RunJson.Default.MarksArray) : null,
            ["steps"] = Wire.Optional(floor),
        };
        return new JsonObject { [RecordKey] = record.WithoutNulls() };
    }

    private async Task LoadRecordAsync(TaskRecord record, string firstId, bool isContinued)
    {
        (IsRecord, Value, _floor) = (true, record.Snapshot, record.Steps);
        if (record.Message is { } first && !isContinued)
        {
            link.First = first.ToMessage(link.Client);
            (link.First.Sender, link.First.SealedId) = (link.Current.Sender, firstId);
            MessageContext.Take(link.First);
        }
        _answered.AddRange(
            record.Questions.Select((entry, index) => AskedOf(entry, record.Marks?[index] ?? new(), index + 1, firstId)));
        if (_answered is not [.., { Row.Value: null } open])
        {
            return;
        }
        if (isContinued)
        {
            _interrupted = open;
            _answered.RemoveAt(_answered.Count - 1);
            return;
        }
        var answer = await link.Current.LoadAsync<object?>(link.Stopping).ConfigureAwait(false);
        open.Row.Value = RowValue.Of(Values.Default, answer, "answer");
        open.Row.Value.Default = !link.IsSealed && link.Current.Headers.ContainsKey(DefaultHeader);
    }

    /// <summary>Opens the snapshot of a sealed task, and returns the id of its first message.</summary>
    /// <remarks>The first message needs its own snapshot or none. An answer needs the record of its question.</remarks>
    private string Open(bool isContinued)
    {
        if (link.Current.Head is not { } head)
        {
            return Sealer.IsSealed(Value) ? throw Errors.NotSealed("a message of a sealed task is plain") : "";
        }
        var (isAnswer, sealer) = (head.Kind == "answer", link.Client.Sealer);
        if (Value is null && !isAnswer)
        {
            return head.Id;
        }
        (Value, var saved) = sealer.OpenValue(Value, "snapshot", new(head.To, isAnswer ? null : head.Id, sealer.OwnName));
        var record = RecordIn(Value);
        var expectsAnswer = record?.Message is not null && !isContinued;
        var isForOtherQuestion = expectsAnswer && record?.Questions is [.., [_]] && head.Re != saved.Id;
        return saved.Caller == link.Current.Sender && expectsAnswer == isAnswer && !isForOtherQuestion
            ? saved.Re
            : throw Errors.NotSealed("the message and the snapshot do not belong together");
    }
}
