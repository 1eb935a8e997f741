using System.Collections.Immutable;
using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Replays;
using Mq9.Sealing;

namespace Mq9.Runs;

/// <summary>The times of a new row.</summary>
internal readonly record struct RowTimes(
    long? DurationMs = null,
    long? DelayMs = null,
    long? AtMs = null
);

/// <summary>Reads and encodes the rows of a task in the mailbox of the link.</summary>
/// <remarks>Large values are objects, and those of a sealed task are sealed for this agent.</remarks>
internal sealed class StepStore(TaskLink link, string name)
{
    public const int InlineBytesMax = 128 * 1024; // each later run loads all rows, and a larger value only if it needs it

    private ImmutableList<Row> _rows = [];
    private long _offsetMs = DateTimeOffset.UtcNow.ToUnixTimeMilliseconds() - MonotonicMs;

    public string Name => name;

    /// <summary>The rows that the broker has, in their order.</summary>
    public ImmutableList<Row> Rows => _rows;

    public long LastNumber => _rows is [.., var last] ? last.Number : 0;

    /// <summary>Whether a reply has told the time of the broker.</summary>
    public bool HasClock { get; private set; }

    /// <summary>How often a retry has dropped rows.</summary>
    public long Round { get; private set; }

    /// <summary>The number of the last row before the latest retry.</summary>
    public long RetriedAt { get; private set; }

    /// <summary>The rows can have an answer for another input.</summary>
    public bool HasCorrectedInput { get; private set; }

    /// <summary>The number of the last row before the latest corrected input.</summary>
    public long CorrectedAt { get; private set; }

    /// <summary>
    /// Whether a corrected input has kept rows. Older journals record only kept answers.
    /// </summary>
    public bool MayHaveRowsOfOldInput => CorrectedAt > 0 || HasCorrectedInput;

    /// <summary>The time of the broker.</summary>
    public long NowMs => MonotonicMs + Volatile.Read(ref _offsetMs);

    private static long MonotonicMs => (long)Clock.Now.TotalMilliseconds;

    /// <summary>A reply contains the time of the broker.</summary>
    public void OnReply(long nowMs)
    {
        Volatile.Write(ref _offsetMs, nowMs - MonotonicMs);
        HasClock = true;
    }

    public IEnumerable<Row> All(string kind) => _rows.Where(row => row.Kind == kind);

    public void Add(Row row) => ImmutableInterlocked.Update(ref _rows, rows => rows.Add(row));

    public void Remove(long first, long last) =>
        ImmutableInterlocked.Update(ref _rows, rows =>
            rows.RemoveAll(row => row.Number >= first && row.Number <= last)
        );

    public async Task<StepStore> LoadAsync()
    {
        long? after = null;
        do
        {
            var command = new Command("TASK.STEPS", new() { ["after"] = after, ["values"] = true });
            command.Body["repairs"] = link.IsSealed ? true : null;
            var reply = await link.ReadAsync(
                    command,
                    name,
                    RunJson.Default.StepsReply,
                    link.Stopping
                )
                .ConfigureAwait(false);
            OnReply(reply.NowMs);
            (HasCorrectedInput, CorrectedAt) = (reply.Corrected, reply.CorrectedAt);
            _rows = _rows.AddRange((reply.Steps ?? []).Select(each => each.ToRow()));
            (Round, RetriedAt, after) = (reply.Round, reply.RetriedAt, reply.Next);
        } while (after > 0);
        if (link.IsSealed)
        {
            await OpenRowsAsync().ConfigureAwait(false);
        }
        UnorderedJournal.DiscardIncompleteOrder(_rows);
        _rows = _rows.ConvertAll(UnorderedJournal.RestoreMarker);
        return this;
    }

    /// <summary>Verifies all rows of a sealed task, as the replay relies on their order.</summary>
    /// <remarks>
    /// Nobody signs a decision. So the broker may make a call run again, as it could by hiding its
    /// row, but must not give it the outcome of another call.
    /// </remarks>
    private async Task OpenRowsAsync()
    {
        List<Row> opened = [];
        foreach (var row in _rows)
        {
            if (row.Kind != Kind.Repair)
            {
                row.Value = await ValueAsync(row).ConfigureAwait(false);
                opened.Add(row);
            }
            else if (row.Label.Name == "run")
            {
                opened.Add(new(Kind.Repair, row.Label) { Number = row.Number });
            }
        }
        _rows = [.. opened];
    }

    /// <summary>The value of a row. Throws NOT_SEALED if this agent has not sealed it for this row.</summary>
    public async ValueTask<RowValue> ValueAsync(Row row)
    {
        if (row is not { Value: null, Stored: { } stored })
        {
            return row.Value ?? new();
        }
        var json = stored.Object
            ? await link.DownloadJsonAsync(stored.Value).ConfigureAwait(false)
            : stored.Value;
        if (link.Current.Head is not { } first)
        {
            return json?.Deserialize(RunJson.Default.RowValue) ?? new();
        }
        var sealer = link.Client.Sealer;
        var (content, head) = sealer.OpenValue(
            json,
            "step",
            new(first.To, link.First.SealedId, sealer.OwnName)
        );
        var value = content.Deserialize(RunJson.Default.RowValue)!;
        var hasItsOrder =
            row.Order is [] || JsonNode.DeepEquals(Json(row.Order), Json(value.Order));
        return
            head.Caller == link.First.Sender
            && JsonElement.DeepEquals(value.Row, SignedFields(row))
            && hasItsOrder
            ? value
            : throw Errors.NotSealed("the value belongs to another step");
    }

    /// <summary>A row as an element of <c>steps</c>.</summary>
    public JsonObject Item(Row row) =>
        new JsonObject
        {
            ["kind"] = row.Kind,
            ["name"] = row.Label.Name,
            ["key"] = Wire.Optional(row.Label.Key),
            ["place"] = Wire.Optional(row.Label.Place),
            ["ref"] = Wire.Optional(row.Ref),
            ["error"] = row.Error,
            ["order"] = row.Order is [] ? null : Json(row.Order),
            ["value"] =
                link.IsSealed ? Sealed(row)
                : row.Value is null ? null
                : Json(row.Value),
        }.WithoutNulls();

    private static JsonNode Json(RowValue value) =>
        Wire.Raw(JsonSerializer.SerializeToElement(value, RunJson.Default.RowValue));

    private static JsonNode? Json(JournalEvent[]? order) =>
        JsonSerializer.SerializeToNode(order ?? [], RunJson.Default.JournalEventArray);

    private static JsonElement SignedFields(Row row) =>
        JsonElement.Parse(
            Wire.Json(
                new JsonArray(row.Kind, row.Label.Name, row.Label.Key, row.Label.Place, row.Ref)
            ).Span
        );

    private JsonObject Sealed(Row row) =>
        link.SealForSelf(
            link.HeadOf("step", Head.NewId()),
            Json((row.Value ?? new()) with { Row = SignedFields(row), Order = row.Order })
        );
}
