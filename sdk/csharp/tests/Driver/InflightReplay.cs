namespace Mq9.Tests;

/// <summary>The state machine of a consumer, controlled by events: a name, the time, and the ids of messages.</summary>
internal sealed class InflightReplay(int limit, int workers)
{
    private readonly InflightMessages _inflight = new(limit, workers);

    /// <summary>The answer to one event, and how many messages the consumer would hold and fetch afterwards.</summary>
    public object?[] Apply(string name, TimeSpan now, long[] msgIds) =>
        [Answer(name, now, msgIds), _inflight.Window, _inflight.FetchSize()];

    private static object[][] Pairs(IEnumerable<Returned> messages) =>
        [.. messages.Select(object[] (each) => [each.Fence, each.MsgId])];

    private object? Answer(string name, TimeSpan now, long[] msgIds)
    {
        switch (name)
        {
            case "fetch":
                _inflight.OnFetchSent();
                var fence = $"f({string.Join(", ", msgIds)}{(msgIds.Length == 1 ? "," : "")})"; // a tuple of Python
                var lease = new Lease("box", "g", fence, TimeSpan.FromSeconds(30), (_, _) => { });
                lease.Begin(now, 1);
                return _inflight
                    .Add(msgIds.Select(id => new Message { MsgId = id }), lease, now)
                    .ConvertAll(each => each.MsgId);
            case "kept":
                _inflight.OnKept(msgIds[0], now);
                return null;
            case "acknowledged":
                var batches = _inflight
                    .PendingAcks()
                    .Select(batch => batch.Select(each => each.MsgId).ToList())
                    .ToList();
                batches.ForEach(batch => batch.ForEach(_inflight.OnAcknowledged));
                return batches;
        }
        return name switch
        {
            "next" => _inflight.Next(now)?.MsgId,
            "handled" => _inflight.OnHandled(new() { MsgId = msgIds[0] }, now),
            "returned" => _inflight.OnReturned(msgIds[0], now)?.Fence,
            "lost" => _inflight.OnLost(msgIds[0]),
            "stalled" => Pairs(_inflight.StopWaiting(now)),
            "cleared" => Pairs(_inflight.ClearUnfinished().OrderBy(each => each.MsgId)),
            _ => throw new ArgumentException(name),
        };
    }
}
