using System.Text.Json.Nodes;
using Mq9.Replays;

namespace Mq9.Runs;

/// <summary>Which rows a snapshot replaces, and which the broker may delete. See docs/design/replay.md#snapshots.</summary>
internal sealed class Trimming(Run run)
{
    private const int KeptRowsMax = 100; // a longer journal with snapshots belongs to a loop, also if its names differ

    /// <summary>The function makes these calls before it reads its snapshot, so each run needs their rows.</summary>
    /// <remarks>The lock of the dispatcher protects it.</remarks>
    public List<Call> BeforeSnapshot { get; } = [];

    /// <summary>Closes the part of the journal that a snapshot replaces.</summary>
    /// <remarks>Idempotency keys contain the floor, so it moves only with rows.</remarks>
    public async Task<long> NewFloorAsync()
    {
        await run.FlushAsync().ConfigureAwait(false);
        var isUnchanged = run.Waits.IsDurable && run.Store.LastNumber <= run.Floor;
        if (isUnchanged || run.Dispatcher.With(Close) is not { } mark)
        {
            return run.Floor;
        }
        await mark.Stored.Task.ConfigureAwait(false);
        return Wire.Optional(mark.Row.Number) ?? run.Store.LastNumber;
    }

    /// <summary>For a replay that passes a save: the floor that the first run had here. A retry can have discarded it.</summary>
    public long RecordedFloor(Replay replay)
    {
        foreach (var row in replay.Position > replay.Journal.LastSaved ? run.Store.Rows : [])
        {
            if (row is { Order: [], IsAboutReplay: false } && row.Number == replay.Position)
            {
                return row.Number; // format 1
            }
            var isMark = row.Order.Skip(1).All(each => each.Is == JournalEvent.Patch);
            if (isMark && row.Order is [{ Last: { } last }, ..] && last >= replay.Position)
            {
                return replay.Missing()?.Began.Id <= last ? run.Floor : row.Number;
            }
        }
        return run.Floor;
    }

    /// <summary>The rows that no run needs after a snapshot with this floor.</summary>
    public List<Row> ReplacedRows(long floor)
    {
        if (run.Dispatcher.With(LastKept) is not { } kept)
        {
            return [];
        }
        var rows = run.Store.Rows.Where(row => row.Number > kept && row.Number < floor).ToList();
        var older = rows.Where(row => row.Number <= run.Floor && !row.IsAboutReplay)
            .Select(row => row.Label.Name)
            .ToHashSet();
        var newer = rows.FindAll(row =>
            row.Number > run.Floor || (row.Number == run.Floor && row.Kind == Kind.Calls)
        );
        var isLoop = floor > KeptRowsMax || newer.Exists(row => older.Contains(row.Label.Name));
        return isLoop && !rows.Exists(row => row.Kind == Kind.Cleanup) ? newer : [];
    }

    /// <summary>The field <c>free</c> of a TASK.UPDATE.</summary>
    public async Task<JsonObject?> FreeFieldsAsync(List<Row> rows)
    {
        List<string?> nodes = [];
        foreach (var row in rows.Where(each => each.Kind == Kind.Result))
        {
            nodes.Add(Wire.Optional((await run.ValueAsync(row).ConfigureAwait(false)).Node));
        }
        return rows is []
            ? null
            : new JsonObject
            {
                ["steps"] = new JsonArray(new JsonArray(rows[0].Number, rows[^1].Number)),
                ["signals"] = Wire.List(
                    run.Signals.TakenIn(rows).Select(JsonNode? (number) => number)
                ),
                ["children"] = Wire.List(nodes.OfType<string>()),
            }.WithoutNulls();
    }

    public void OnFreed(List<Row> rows)
    {
        if (rows is [var first, ..])
        {
            run.Signals.Forget(rows);
            run.Store.Remove(first.Number, rows[^1].Number);
        }
    }

    /// <summary>Returns null unless the run is durable.</summary>
    private RowWrite? Close(Replay replay)
    {
        var mark = run.Waits.IsDurable ? new RowWrite(Row.Calls()) : null;
        if (mark is null)
        {
            run.Writer.Queue.Clear();
            replay.TakeEvents();
        }
        else
        {
            replay.Mark();
            _ = run.Dispatcher.WriteAsync(mark);
        }
        var hasRead = replay.Index.HasReadSnapshot;
        replay.Saved();
        replay.Index.HasReadSnapshot = hasRead;
        run.Ending.Forget();
        return mark;
    }

    /// <summary>
    /// Returns the number of the last row before the snapshot, or null if all rows must stay.
    /// </summary>
    private long? LastKept(Replay replay) =>
        replay.NextOutcome() is null && replay.Index.HasReadSnapshot
            ? BeforeSnapshot
                .SelectMany(call => call.Record?.Rows ?? [])
                .Select(row => row.Number)
                .DefaultIfEmpty()
                .Max()
            : null;
}
