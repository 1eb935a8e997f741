using System.Collections.Concurrent;
using System.Text.Json.Nodes;
using Mq9.Objects;
using Mq9.Replays;

namespace Mq9.Runs;

/// <summary>A row with its times, and with messages for the same commit.</summary>
internal sealed record RowWrite(Row Row, RowTimes Times = default, Outgoing[]? Sends = null)
{
    /// <summary>
    /// Completes when the row is stored. It fails if the broker refuses the row. Nobody can cancel
    /// it, because it can stand for finished work.
    /// </summary>
    public TaskCompletionSource Stored { get; } =
        new(TaskCreationOptions.RunContinuationsAsynchronously);
}

/// <summary>Writes the rows of a run in order. One request is in flight; rows that collect meanwhile share the next.</summary>
internal sealed class RowWriter(TaskLink link, StepStore store, Waits waits)
{
    private const int RowsMax = 100; // of a request; the limit of the broker
    private const int EventsMax = 100; // of a row
    private const int RunningMax = 16; // the limit of the broker

    private static readonly TimeSpan RunningAfter = TimeSpan.FromSeconds(1); // then the broker learns the name of a step

    private readonly ConcurrentDictionary<Call, string> _running = [];
    private readonly Lock _gate = new(); // protects the next field
    private Task? _writing;
    private volatile bool _isRunningDue;
    private JournalEvent[] _orphans = []; // the events of other calls in a refused row
    private int _aloneCount; // so many rows need a request of their own

    /// <summary>Rows stay here until the run is durable.</summary>
    public ConcurrentQueue<RowWrite> Queue { get; } = [];

    private bool HasWork => !Queue.IsEmpty || _isRunningDue;

    public void Add(RowWrite write, ReadOnlySpan<JournalEvent> events)
    {
        for (; events.Length > EventsMax + 2; events = events[EventsMax..]) // the last two belong to the row
        {
            var part = Row.Calls();
            part.Order = [.. events[..EventsMax]];
            Queue.Enqueue(new(part));
        }
        write.Row.Order = [.. events];
        Queue.Enqueue(write);
        _ = FlushAsync();
    }

    /// <summary>Begins to write if the run is durable, and ends when no row is left.</summary>
    public Task FlushAsync()
    {
        lock (_gate)
        {
            if (_writing is null && waits.IsDurable && HasWork)
            {
                waits.AddWork(1);
                _writing = Task.Run(WriteAllAsync);
            }
            return _writing ?? Task.CompletedTask;
        }
    }

    /// <summary>Runs one try of a step.</summary>
    public async Task<T> WhileRunningAsync<T>(Call step, Func<Task<T>> work)
    {
        _running[step] = step.Name;
        using var timer = new Timer(OnLongStep, null, RunningAfter, Timeout.InfiniteTimeSpan);
        try
        {
            return await work().ConfigureAwait(false);
        }
        finally
        {
            _running.TryRemove(step, out _);
        }
    }

    private void OnLongStep(object? state)
    {
        _isRunningDue = true;
        _ = FlushAsync();
    }

    private async Task WriteAllAsync()
    {
        while (HasMore())
        {
            await (
                Queue.TryPeek(out var first) ? WriteNextAsync(first) : ReportRunningAsync()
            ).ConfigureAwait(false);
        }
    }

    private bool HasMore()
    {
        lock (_gate)
        {
            if (!HasWork)
            {
                _writing = null;
                waits.AddWork(-1);
            }
            return _writing is not null;
        }
    }

    /// <summary>
    /// Tells the broker the names of the running steps. Only people read these names, so a failure
    /// does not matter.
    /// </summary>
    private async Task ReportRunningAsync()
    {
        _isRunningDue = false;
        var body = new JsonObject { ["running"] = Wire.List(_running.Values.Take(RunningMax)) };
        Task request = link.CommandAsync(new("TASK.UPDATE", body), link.Stopping);
        await request.ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
    }

    private RowWrite Dequeue() =>
        Queue.TryDequeue(out var write) ? write : throw new InvalidOperationException("no row");

    private async Task WriteNextAsync(RowWrite first)
    {
        (first.Row.Order, _orphans) = ([.. _orphans, .. first.Row.Order], []);
        List<JsonObject> items = [];
        try
        {
            items = NextItems();
            await link.OwnCallAsync(() => SendAsync(items, first.Sends ?? []))
                .ConfigureAwait(false);
        }
        catch (Exception failure) // the call gets it
        {
            OnRefused(first.Row, items.Count, failure);
        }
    }

    private List<JsonObject> NextItems()
    {
        List<JsonObject> items = [];
        var (sizeBytes, isSuspect) = (0L, _aloneCount > 0);
        _aloneCount = Math.Max(_aloneCount - 1, 0);
        foreach (var (row, times, sends) in Queue.Take(RowsMax))
        {
            var item = store.Item(row);
            (item["duration_ms"], item["delay_ms"], item["at_ms"]) = (
                times.DurationMs,
                times.DelayMs,
                times.AtMs
            );
            sizeBytes += Wire.Json(item.WithoutNulls()).Length;
            if (isSuspect || sends is [_, ..] || sizeBytes > link.Place.InlineBytesMax)
            {
                return items is [] ? [item] : items;
            }
            items.Add(item);
        }
        return items;
    }

    private async Task SendAsync(List<JsonObject> items, Outgoing[] sends)
    {
        Reference? reference = null;
        if (
            items[0]["value"] is { } value
            && Wire.Json(value) is var json
            && json.Length > link.Place.InlineBytesMax
        )
        {
            reference = await link.UploadJsonAsync(json, link.Stopping).ConfigureAwait(false);
            items[0]["value"] = reference.ToJson();
        }
        var body = new JsonObject
        {
            ["steps"] = Wire.List(items),
            ["sends"] = Wire.List(await link.EncodeAsync(sends).ConfigureAwait(false)),
        };
        var reply = await link.SendUpdateAsync(body, reference, files: null, link.Stopping)
            .ConfigureAwait(false);
        var last = reply.LastStep;
        store.OnReply(reply.NowMs);
        for (var number = last - items.Count + 1; number <= last; number++)
        {
            var write = Dequeue();
            write.Row.Number = number;
            write.Row.DueMs = (reply.NowMs + write.Times.DelayMs) ?? write.Times.AtMs ?? 0;
            store.Add(write.Row);
            write.Stored.SetResult();
        }
    }

    private void OnRefused(Row first, int count, Exception failure)
    {
        if (count > 1)
        {
            _aloneCount = count;
        }
        else
        {
            _orphans = [.. first.Order.TakeWhile(each => each.Is != JournalEvent.Row)];
            Dequeue().Stored.SetException(failure);
        }
    }
}
