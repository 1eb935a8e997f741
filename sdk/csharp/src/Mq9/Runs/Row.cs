using System.Text.Json;
using System.Text.Json.Serialization;
using Mq9.Replays;

namespace Mq9.Runs;

/// <summary>The JSON of steps and waits. A field with its default value is absent.</summary>
[JsonSourceGenerationOptions(
    PropertyNamingPolicy = JsonKnownNamingPolicy.SnakeCaseLower,
    DefaultIgnoreCondition = JsonIgnoreCondition.WhenWritingDefault,
    GenerationMode = JsonSourceGenerationMode.Metadata,
    MaxDepth = Values.DepthMax + 8
)] // a reply contains values of programs
[JsonSerializable(typeof(RunReply))]
[JsonSerializable(typeof(StepsReply))]
[JsonSerializable(typeof(SignalsReply))]
[JsonSerializable(typeof(RowValue))]
[JsonSerializable(typeof(TaskRecord))]
internal sealed partial class RunJson : JsonSerializerContext;

/// <summary>The kinds of rows. docs/design/replay.md#journal describes them.</summary>
internal static class Kind
{
    public const string Step = "step";
    public const string Failure = "failure";
    public const string Sleep = "sleep";
    public const string Wait = "wait";
    public const string Signal = "signal";
    public const string Answer = "answer";
    public const string Subtask = "subtask";
    public const string Result = "result";
    public const string Send = "send";
    public const string Cleanup = "cleanup";
    public const string Calls = "calls";
    public const string Warning = "warning";
    public const string Repair = "repair"; // the decision of an operator; only the broker writes it
}

/// <summary>Names one call of a function in all its runs. Without a place, only a row with the same key belongs to it.</summary>
internal sealed record Label(string Name, string Key, long Place = 0)
{
    /// <summary>A new row for this call.</summary>
    public Row Row(string kind, RowValue? value = null, long reference = 0) =>
        new(kind, this) { Value = value, Ref = reference };
}

/// <summary>One row of a task.</summary>
internal sealed class Row(string kind, Label label)
{
    public const long LastTry = 1; // `ref` of a failure

    public string Kind => kind;

    public Label Label => label;

    public JournalEvent[] Order { get; set; } = [];

    public long Ref { get; set; }

    public string? Error { get; set; }

    /// <summary>The value, if this run has made or opened the row.</summary>
    public RowValue? Value { get; set; }

    /// <summary>The row as the broker has it, if an earlier run has made it.</summary>
    public WireRow? Stored { get; init; }

    /// <summary>The number of the row, or 0 while the broker does not have it.</summary>
    public long Number { get; set; }

    public long DueMs { get; set; }

    /// <summary>Whether the row serves only the replay, and belongs to no call.</summary>
    public bool IsAboutReplay => kind is Runs.Kind.Calls or Runs.Kind.Warning or Runs.Kind.Repair;

    /// <summary>A row that only carries events.</summary>
    public static Row Calls() => new(Runs.Kind.Calls, new(Runs.Kind.Calls, ""));
}

/// <summary>The value of a row. Each kind has some of these fields.</summary>
internal sealed record RowValue
{
    /// <summary>The result in the row. It is undefined if the row has none.</summary>
    public JsonElement Result { get; set; }

    /// <summary>The result is the base64 of bytes.</summary>
    public bool Bytes { get; set; }

    /// <summary>The broker has given this answer at the deadline.</summary>
    public bool Default { get; set; }

    public JsonElement[]? Parts { get; set; }

    public string? Id { get; set; }

    public string? Reason { get; set; }

    public string? State { get; set; }

    /// <summary>The candidates of NO_AGENT.</summary>
    public RoutingCandidate[]? Candidates { get; set; }

    public long EndMs { get; set; }

    /// <summary>Whether nested steps had their own keys in this failed try.</summary>
    public bool NestedKeys { get; set; }

    public StoredError? Exception { get; set; }

    /// <summary>The class of the result, if it extends the declared one.</summary>
    public string? Class { get; set; }

    /// <summary>The classes in a result of Python, or the mark that JSON has lost data.</summary>
    public JsonElement? Subclasses { get; set; }

    /// <summary>Release 0.7 has thrown an error, because the result lacked its type.</summary>
    public bool Unfit { get; set; }

    /// <summary>The verdict of the first run that has read this answer.</summary>
    public bool? Fits { get; set; }

    /// <summary>The JSON of <see cref="Mq9.Answered.Header"/>, if the answer had one.</summary>
    [JsonPropertyName(Mq9.Answered.Field)]
    public JsonElement? Answered { get; set; }

    /// <summary>The position of the item whose error has stopped a fan-out.</summary>
    public int? Item { get; set; }

    /// <summary>The node of a subtask.</summary>
    public string? Node { get; set; }

    /// <summary>
    /// Where the replay for a clean-up begins. Only the row with the snapshot has it.
    /// </summary>
    public long Floor { get; set; }

    public JsonElement? Snapshot { get; set; }

    /// <summary>A sealed value repeats the order of its row.</summary>
    public JournalEvent[]? Order { get; set; }

    /// <summary>A sealed value repeats the fields of its row.</summary>
    public JsonElement Row { get; set; }

    /// <summary>The value for a result of the program. The name is what an error calls it.</summary>
    public static RowValue Of(Values values, object? result, string name) =>
        result is byte[] bytes
            ? new()
            {
                Result = Values.Default.ToJson(Convert.ToBase64String(bytes), name),
                Bytes = true,
            }
            : new() { Result = values.ToJson(result, name) };

    public static RowValue Of(TaskFailedException failure) =>
        new() { Reason = Wire.Reason(failure.Reason) ?? "", State = Words.Of(failure.State) };

    /// <summary>The result, as in <see cref="Message.Value"/>.</summary>
    public object? ToResult() => Bytes ? Result.GetBytesFromBase64() : Values.FromJson(Result);

    public TaskFailedException ToFailure(bool isDeliberate) =>
        new(Reason ?? "", Words.ToState(State)) { IsDeliberate = isDeliberate };
}

internal sealed record WireRow(
    long Number,
    string? Kind,
    string? Name,
    string? Key,
    long Place,
    long Ref,
    JsonElement? Value,
    bool Object,
    string? Error,
    long DueMs,
    long TimeMs,
    long DurationMs,
    int Attempt,
    long? Round,
    JournalEvent[]? Order
)
{
    public Row ToRow() =>
        new(Kind ?? "", new(Name ?? "", Key ?? "", Place))
        {
            Stored = this,
            Order = Order ?? [],
            Number = Number,
            Ref = Ref,
            Error = Wire.Optional(Error),
            DueMs = DueMs,
        };
}

internal sealed record StepsReply(
    WireRow[]? Steps,
    long? Next,
    long NowMs,
    long Round,
    long RetriedAt,
    JsonElement? Snapshot,
    bool SnapshotObject,
    bool Corrected,
    long CorrectedAt
) : Reply;
