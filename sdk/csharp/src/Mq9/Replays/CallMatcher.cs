using Mq9.Runs;

namespace Mq9.Replays;

/// <summary>Decides which recorded call a call of this run is. No IO.</summary>
internal sealed class CallMatcher
{
    private static readonly Comparer<Recorded> ById = Comparer<Recorded>.Create(
        (a, b) => a.Began.Id.CompareTo(b.Began.Id)
    );

    private readonly Journal _journal;
    private readonly Dictionary<Key, SortedSet<Recorded>> _free = []; // that no call has claimed
    private readonly Dictionary<Key, long> _counts = [];
    private readonly HashSet<Key> _used = []; // keys and places
    private readonly Dictionary<Key, int> _sizes; // by kind and name
    private readonly Dictionary<Key, Recorded> _guessed = []; // by what their own call would look like
    private bool _startsFromTop; // a call can belong to a saved record

    public CallMatcher(Journal journal)
    {
        _journal = journal;
        var newer = journal.Records.FindAll(each => !each.IsSaved);
        // If a newer record has the name of a saved one, the function is a loop, and skips the saved ones.
        var saved = journal.Records.Where(each => each.IsSaved).Select(each => each.Topic);
        _startsFromTop = newer.Count > 0 && !newer.IntersectBy(saved, each => each.Topic).Any();
        _sizes = newer.CountBy(each => KeyOf(By.Name, each)).ToDictionary();
        journal.Records.ForEach(Index);
        newer.ForEach(Reserve);
    }

    public enum By
    {
        Saved,
        Key,
        Place,
        Cause,
        Input,
        Name,
    }

    public bool HasReadSnapshot { get; set; }

    /// <summary>Whether the function may still pass the calls before its snapshot.</summary>
    public bool UsesSaved => _startsFromTop || !HasReadSnapshot;

    /// <summary>A call like each of them has run as a new one.</summary>
    public List<Recorded> PassedOver { get; } = [];

    /// <summary>Gives a call its key and its place.</summary>
    public void Count(Call call)
    {
        call.Key = call.Keyed ? call.Input : NextKey(call);
        call.Place = call.Placed ? Next(KeyOf(By.Name, call)) : 0;
    }

    /// <summary>A new call must not get the idempotency key of a recorded one.</summary>
    public void MakeUnique(Call call)
    {
        while (!call.Keyed && _used.Contains(KeyOf(By.Key, call, call.Key)))
        {
            call.Key = NextKey(call);
        }
        while (call.Placed && _used.Contains(KeyOf(By.Place, call, call.Place)))
        {
            call.Place = Next(KeyOf(By.Name, call));
        }
    }

    public void Reserve(Recorded record) =>
        _used.UnionWith([
            KeyOf(By.Key, record, record.Began.Key),
            KeyOf(By.Place, record, record.Began.Place),
        ]);

    public void RestartCounts() => _counts.Clear();

    public Key Identity(Call call) => KeyOf(By.Cause, call, (call.Input, Cause(call.Cause)));

    public void Remove(Recorded record)
    {
        Array.ForEach(KeysOf(record), key => _free[key].Remove(record));
        _startsFromTop &= record.IsSaved;
    }

    /// <summary>Treats a record like one of format 1.</summary>
    public void FindByName(Recorded record)
    {
        Remove(record);
        record.IsByName = true;
        Index(record);
    }

    /// <summary>The record that a call with an explicit key would get.</summary>
    public Recorded? Keyed(Call call) =>
        (UsesSaved ? First(By.Saved, call, call.Input) : null) ?? First(By.Key, call, call.Input);

    /// <summary>The record that belongs to a call without doubt. Throws if another call has taken it.</summary>
    public Recorded? Exact(Call call)
    {
        var record = UsesSaved
            ? First(By.Saved, call, (call.Input, call.Cause)) ?? First(By.Saved, call, call.Input)
            : null;
        record ??=
            First(By.Key, call, call.Key)
            ?? First(By.Key, call, $"{call.Input}.0")
            ?? First(WithHint(call));
        record ??= call.Main || !_journal.IsTimed ? First(Identity(call)) : null;
        var taken =
            _guessed.GetValueOrDefault(WithHint(call))
            ?? _guessed.GetValueOrDefault(KeyOf(By.Input, call, call.Input));
        return record is null && taken is not null
            ? throw new MismatchException(Difference.Taken, taken, call)
            : record;
    }

    /// <summary>Whether <see cref="Similar"/> could find a record.</summary>
    public bool HasRivals(Call call) =>
        (First(By.Place, call, call.Place) ?? Nearest(call)) is not null;

    /// <summary>A record that differs only in its cause or its hint. See <see cref="Replay.Stall"/>.</summary>
    public Recorded? SameInput(Call call, bool? hidden)
    {
        var equal = All(KeyOf(By.Input, call, call.Input));
        Recorded[] records = [.. equal.Where(each => each.Began.Hint == call.Hint).Take(2)];
        if (hidden == true && _journal.IsTimed && (call.Blind || records is []))
        {
            return null;
        }
        if (records is [var same, ..] && !call.Blind)
        {
            return same;
        }
        if (First(Identity(call)) is { } withCause)
        {
            return Guess(withCause);
        }
        records = records is [] ? [.. equal.Take(2)] : records;
        if (
            records is [var first, var second]
            && call.Kind != Kind.Sleep
            && AreConcurrent(first, second)
        )
        {
            throw new MismatchException(Difference.Ambiguous, first, call);
        }
        return records is [] ? null : Guess(records[0]);
    }

    /// <summary>For a call of the function itself, whose calls have one order.</summary>
    public Recorded? InSequence(Call call) =>
        Nearest(call) is { Began.Main: true } record ? record : First(By.Place, call, call.Place);

    /// <summary>The only record that a call with a changed input can be. Throws if there are several.</summary>
    public Recorded? Similar(Call call, IEnumerable<Call> held, long position, bool? hidden)
    {
        var atPlace = First(By.Place, call, call.Place);
        if (atPlace is not null || !call.MayChange)
        {
            return atPlace;
        }
        var (topic, cause) = (KeyOf(By.Name, call), Cause(call.Cause));
        var due = All(topic)
            .Where(each => each.Began.After <= position && each.Input != call.Input)
            .ToList();
        var withCause = due.FindAll(each => Cause(each.Began.Cause) == cause);
        var records = withCause is [] ? due : withCause;
        if (records is [] || IsOtherItem(call, records, hidden))
        {
            return null;
        }
        var peers = held.Count(each =>
            KeyOf(By.Name, each) == topic && (withCause is [] || Cause(each.Cause) == cause)
        );
        var keepsOrder = call.Kind != Kind.Step && !_journal.IsTimed && peers == records.Count;
        return records.Count + peers > 2 && !keepsOrder
            ? throw new MismatchException(Difference.Ambiguous, records[0], call)
            : records[0];
    }

    /// <summary>A call with another input has taken it.</summary>
    public void OnChanged(Recorded record)
    {
        if (!record.IsByName)
        {
            _guessed[KeyOf(By.Input, record, record.Input)] = record;
        }
    }

    /// <summary>The call runs, although it may have rivals.</summary>
    public void OnNew(Call call)
    {
        if (call.MayChange && First(By.Name, call) is { } rival)
        {
            PassedOver.Add(rival);
        }
    }

    private static Key KeyOf(By index, Call call, object? value = null) =>
        new(index, call.Kind, call.Name, value);

    private static Key KeyOf(By index, Recorded record, object? value = null) =>
        new(index, record.Began.Kind, record.Began.Name, value);

    /// <summary>Calls that one outcome has caused keep their order.</summary>
    private static bool AreConcurrent(Recorded first, Recorded second) =>
        (first.Ended is null || second.Began.After < first.Ended.At)
        && first.Began.Cause != second.Began.Cause;

    private string NextKey(Call call) => $"{call.Input}.{Next(KeyOf(By.Input, call, call.Input))}";

    private long Next(Key key) => _counts[key] = _counts.GetValueOrDefault(key) + 1;

    /// <summary>A run that starts from the snapshot has not received the outcomes before it.</summary>
    private long Cause(long cause) => cause > _journal.LastSaved ? cause : 0;

    private Key WithHint(Call call) =>
        KeyOf(By.Cause, call, (call.Input, Cause(call.Cause), call.Hint));

    private Key WithHint(Recorded record) =>
        KeyOf(By.Cause, record, (record.Input, Cause(record.Began.Cause), record.Began.Hint));

    private Key[] KeysOf(Recorded record)
    {
        var (began, input) = (record.Began, record.Input);
        if (record.IsSaved)
        {
            return [KeyOf(By.Saved, record, input), KeyOf(By.Saved, record, (input, began.Cause))];
        }
        if (record.IsByName || began.Key == input)
        {
            var byKey = KeyOf(By.Key, record, began.Key);
            return began.Place == 0 ? [byKey] : [byKey, KeyOf(By.Place, record, began.Place)];
        }
        var identity = KeyOf(By.Cause, record, (input, Cause(began.Cause)));
        return [identity, WithHint(record), KeyOf(By.Input, record, input), KeyOf(By.Name, record)];
    }

    private void Index(Recorded record) =>
        Array.ForEach(KeysOf(record), key => (_free[key] = All(key)).Add(record));

    private SortedSet<Recorded> All(Key key) => _free.GetValueOrDefault(key) ?? new(ById);

    private Recorded? First(Key key) => _free.GetValueOrDefault(key)?.Min;

    private Recorded? First(By index, Call call, object? value = null) =>
        First(KeyOf(index, call, value));

    private Recorded? Nearest(Call call) =>
        First(By.Input, call, call.Input) ?? (call.MayChange ? First(By.Name, call) : null);

    private Recorded Guess(Recorded record) =>
        record.Began.Kind == Kind.Sleep ? record : _guessed[WithHint(record)] = record;

    /// <summary>Whether a semaphore may have admitted another branch than in the first run.</summary>
    private bool IsOtherItem(Call call, List<Recorded> records, bool? hidden)
    {
        if (!_journal.IsTimed || records.TrueForAll(each => each.Began.Shape != call.Shape))
        {
            return false;
        }
        var hasStableInputs = All(KeyOf(By.Name, call)).Count < _sizes[KeyOf(By.Name, call)];
        return hidden == true || (call.Kind == Kind.Step && (hidden is null || hasStableInputs));
    }

    public sealed record Key(By Index, string? Kind, string? Name, object? Value);
}
