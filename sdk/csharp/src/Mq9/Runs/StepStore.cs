using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Objects;
using Mq9.Sealing;

namespace Mq9.Runs;

/// <summary>The times of a new row.</summary>
internal readonly record struct RowTimes(long? DurationMs = null, long? DelayMs = null, long? AtMs = null);

/// <summary>Reads and stores the rows of a task in the mailbox of the link.</summary>
/// <remarks>Large values are objects, and those of a sealed task are sealed for this agent.</remarks>
internal sealed class StepStore(TaskLink link, string name)
{
    public const int InlineBytesMax = 128 * 1024; // each later run loads all rows, and a larger value only if it needs it

    private long _offsetMs = DateTimeOffset.UtcNow.ToUnixTimeMilliseconds() - MonotonicMs;

    public string Name => name;

    /// <summary>How often a retry has dropped rows.</summary>
    public long Round { get; private set; }

    /// <summary>The number of the last row before the latest retry.</summary>
    public long RetriedAt { get; private set; }

    /// <summary>The time of the broker.</summary>
    public long NowMs => MonotonicMs + Volatile.Read(ref _offsetMs);

    private static long MonotonicMs => (long)Clock.Now.TotalMilliseconds;

    /// <summary>A reply contains the time of the broker.</summary>
    public void OnReply(long nowMs) => Volatile.Write(ref _offsetMs, nowMs - MonotonicMs);

    /// <summary>All rows, in their order.</summary>
    public async Task<List<Row>> LoadAsync()
    {
        List<Row> rows = [];
        long? after = null;
        do
        {
            var command = new Command("TASK.STEPS", new() { ["after"] = after, ["values"] = true });
            var reply = await link.ReadAsync(command, name, RunJson.Default.StepsReply, link.Stopping).ConfigureAwait(false);
            OnReply(reply.NowMs);
            rows.AddRange((reply.Steps ?? []).Select(each => each.ToRow()));
            (Round, RetriedAt, after) = (reply.Round, reply.RetriedAt, reply.Next);
        }
        while (after > 0);
        return rows;
    }

    /// <summary>The value of a row. Throws NOT_SEALED if this agent has not sealed it for this row.</summary>
    public async ValueTask<RowValue> ValueAsync(Row row)
    {
        if (row.Stored is not { } stored)
        {
            return row.Value ?? new();
        }
        var json = stored.Object ? await link.DownloadJsonAsync(stored.Value).ConfigureAwait(false) : stored.Value;
        if (link.Current.Head is not { } first)
        {
            return json?.Deserialize(RunJson.Default.RowValue) ?? new();
        }
        var sealer = link.Client.Sealer;
        var (content, head) = sealer.OpenValue(json, "step", new(first.To, link.First.SealedId, sealer.OwnName));
        var value = content.Deserialize(RunJson.Default.RowValue)!;
        return head.Caller == link.First.Sender && JsonElement.DeepEquals(value.Row, SignedFields(row))
            ? value
            : throw Errors.NotSealed("the value belongs to another step");
    }

    /// <summary>Stores a row, in one commit with the messages. Sets its number and its due time.</summary>
    /// <remarks>The program cannot cancel this, because the row stands for work that is done.</remarks>
    public async Task AddAsync(Row row, RowTimes times = default, IReadOnlyCollection<Outgoing>? sends = null)
    {
        var item = Item(row);
        (item["duration_ms"], item["delay_ms"], item["at_ms"]) = (times.DurationMs, times.DelayMs, times.AtMs);
        Reference? reference = null;
        if (item["value"] is { } value && Wire.Json(value) is var json && json.Length > link.Place.InlineBytesMax)
        {
            reference = await link.UploadJsonAsync(json, link.Stopping).ConfigureAwait(false);
            item["value"] = reference.ToJson();
        }
        var body = new JsonObject
        {
            ["steps"] = new JsonArray(item.WithoutNulls()),
            ["sends"] = Wire.List(await link.EncodeAsync(sends ?? []).ConfigureAwait(false)),
        };
        var reply = await link.SendUpdateAsync(body, reference, files: null, link.Stopping).ConfigureAwait(false);
        row.Number = reply.LastStep
            ?? throw new TaskFailedException("the broker cannot store steps: upgrade it, and then retry the task");
        row.DueMs = (reply.NowMs + times.DelayMs) ?? times.AtMs ?? 0;
        OnReply(reply.NowMs);
    }

    /// <summary>A row as an element of <c>steps</c>.</summary>
    public JsonObject Item(Row row) => new JsonObject
    {
        ["kind"] = row.Kind,
        ["name"] = row.Call.Name,
        ["key"] = row.Call.Key,
        ["place"] = Wire.Optional(row.Call.Place),
        ["ref"] = Wire.Optional(row.Ref),
        ["error"] = row.Error,
        ["value"] = link.IsSealed ? Sealed(row) : row.Value is null ? null : Json(row.Value),
    }.WithoutNulls();

    private static JsonNode Json(RowValue value) => Wire.Raw(JsonSerializer.SerializeToElement(value, RunJson.Default.RowValue));

    private static JsonElement SignedFields(Row row) =>
        JsonElement.Parse(Wire.Json(new JsonArray(row.Kind, row.Call.Name, row.Call.Key, row.Call.Place, row.Ref)).Span);

    private JsonObject Sealed(Row row) =>
        link.SealForSelf(link.HeadOf("step", Head.NewId()), Json((row.Value ?? new()) with { Row = SignedFields(row) }));
}
