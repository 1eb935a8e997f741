using Mq9.Runs;

namespace Mq9.Replays;

/// <summary>Finds the record that a call fits better than an earlier call has. No IO.</summary>
/// <remarks>
/// A call with other arguments displaces a record if it takes it, or runs in its place. The owner
/// of the record can still come, for example after a release has inserted a call before it. If one
/// of its arguments is a token, it is not equal to its record either, and would run again.
/// </remarks>
internal sealed class DisplacedRecords
{
    // Each call with the record that it has displaced, by each recorded value that the call lacks.
    // A lookup tries only the oldest pair for a value, so it takes constant time.
    private readonly Dictionary<
        ((string Kind, string Name, long Scope) Topic, string Argument, string Digest),
        Queue<Pair>
    > _byValue = [];

    public void Add(Call call, Recorded record)
    {
        foreach (var name in call.DifferingArguments(record))
        {
            if (record.Began.Args?.GetValueOrDefault(name) is { } digest)
            {
                var key = (call.Topic, name, digest);
                _byValue.TryAdd(key, new());
                _byValue[key].Enqueue(new(call, record));
            }
        }
    }

    /// <summary>A pair whose call differs in the same arguments as this one, and more.</summary>
    public Pair? CloserTo(Call call)
    {
        if (_byValue.Count == 0 || call.Kind == Kind.Sleep)
        {
            return null;
        }
        foreach (var name in call.Args.Keys.Order(StringComparer.Ordinal))
        {
            var queue = _byValue.GetValueOrDefault((call.Topic, name, call.Args[name]));
            if (queue is not null && OldestOpen(queue) is { } found && FitsBetter(call, found))
            {
                return found;
            }
        }
        return null;
    }

    private static Pair? OldestOpen(Queue<Pair> queue)
    {
        while (queue.Count > 0 && HasFoundOwner(queue.Peek()))
        {
            queue.Dequeue();
        }
        return queue.Count > 0 ? queue.Peek() : null;
    }

    /// <summary>Whether another call has claimed the record since.</summary>
    private static bool HasFoundOwner(Pair displaced) =>
        displaced.Record.IsClaimed && displaced.Call.Record != displaced.Record;

    private static bool FitsBetter(Call call, Pair displaced) =>
        call.DifferingArguments(displaced.Record)
            .ToHashSet()
            .IsProperSubsetOf(displaced.Call.DifferingArguments(displaced.Record));
}
