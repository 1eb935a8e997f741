using Mq9.Runs;

namespace Mq9.Replays;

/// <summary>
/// Finds the records that no call of this run has claimed, each in constant time.
/// </summary>
/// <remarks>
/// This decides nothing: <see cref="Matcher"/> says which lookup counts when. A <i>candidate</i> is
/// an unclaimed record that can also belong to a call that is not equal. Each table is built at its
/// first use, so a first run builds none.
/// </remarks>
internal sealed class RecordIndex
{
    private const long AnyScope = -1;

    private readonly Journal _journal;
    private readonly Table _equal;
    private readonly Table _similar;
    private readonly Table _members; // also the claimed ones
    private readonly Dictionary<(Key Key, bool HasReadSnapshot), Peers> _peers = [];
    private readonly Dictionary<Recorded, List<Peers>> _peersOf = [];
    private readonly HashSet<(string Kind, string Name)> _mixedNames; // with several styles
    private bool _startsFromTop;

    public RecordIndex(Journal journal)
    {
        _journal = journal;
        UnclaimedCount = journal.Records.Count;
        _equal = new(journal.Records, EqualKeys, record => !record.IsClaimed);
        _similar = new(journal.Records, SimilarKeys, record => !record.IsClaimed && IsPeer(record));
        _members = new(journal.Records, PeerKeys, IsPeer);
        var styles = journal.Records.GroupBy(record => (record.Kind, record.Name), StyleOf);
        var mixed = styles.Where(each => each.Distinct().Count() > 1);
        _mixedNames = [.. mixed.Select(each => each.Key)];

        // If a newer record has the name of a saved one, the function is a loop, and skips those.
        // Only a call after the save can show that it is no loop, so a carried one is not enough.
        var hasCallAfterSave = journal.Records.Any(record => !record.IsSaved && !record.IsCarried);
        var topics = journal.Records.ToLookup(record => record.IsSaved, record => record.Topic);
        _startsFromTop = hasCallAfterSave && !topics[false].Intersect(topics[true]).Any();
    }

    private enum By
    {
        Saved,
        Key,
        Place,
        Identity,
        Sequence,
        Input,
        Name,
        Function,
        FunctionAndKey,
        Arguments,
        Order,
        Named,
        Used,
        Style,
        Cause,
    }

    public int UnclaimedCount { get; private set; }

    public bool HasReadSnapshot { get; set; }

    /// <summary>Whether the function may still pass the calls before its snapshot.</summary>
    public bool UsesSaved => _startsFromTop || !HasReadSnapshot;

    // Changes.

    public void Claim(Recorded record)
    {
        record.IsClaimed = true;
        UnclaimedCount--;
        _startsFromTop &= record.IsSaved;
        _peersOf.GetValueOrDefault(record)?.ForEach(peers => peers.Remove(record));
    }

    /// <summary>
    /// Retires a record: from now on, only an equal call can claim it, and it holds up no call.
    /// </summary>
    public void Retire(Recorded record)
    {
        (record.IsRetired, record.IsRequired) = (true, false);
        _peersOf.GetValueOrDefault(record)?.ForEach(peers => peers.Remove(record));
    }

    /// <summary>
    /// Finds all unclaimed records by key and place alone, like those of format 1.
    /// </summary>
    public void IgnoreOrder()
    {
        foreach (var record in _journal.Records)
        {
            record.IsRequired = false;
            if (!record.IsClaimed && !record.IsSaved)
            {
                record.IsByName = record.IsRetired = true;
            }
        }
        Array.ForEach([_equal, _similar, _members], table => table.Clear());
        _peers.Clear();
        _peersOf.Clear();
    }

    /// <summary>
    /// A run that starts from the snapshot has not received the outcomes before it.
    /// </summary>
    public long CauseOf(Call call) => call.Cause > _journal.LastSaved ? call.Cause : 0;

    // Equal records.

    public Recorded? Saved(Call call) =>
        UsesSaved
            ? _equal.First(KeyOf(By.Saved, call, (call.Input, call.Cause)))
                ?? _equal.First(KeyOf(By.Saved, call, call.Input))
            : null;

    /// <summary>The record with this explicit key, or with this key of format 1.</summary>
    public Recorded? WithKey(Call call, string key) => _equal.First(KeyOf(By.Key, call, key));

    /// <summary>The record that a call with an explicit key would get.</summary>
    public Recorded? Keyed(Call call) => Saved(call) ?? WithKey(call, call.Input);

    /// <summary>The record of format 1, or of a framework, with the place of the call.</summary>
    public Recorded? AtPlace(Call call) => _equal.First(KeyOf(By.Place, call, call.Place));

    public Recorded? Identical(Call call) =>
        _equal.First(KeyOf(By.Identity, call, (call.Identity, CauseOf(call))));

    public Recorded? IdenticalInSequence(Call call) =>
        _equal.First(KeyOf(By.Sequence, call, call.Identity));

    public bool HasInput(Call call) => _equal.First(KeyOf(By.Input, call, call.Input)) is not null;

    // Candidates.

    public bool HasName(Call call) => _similar.First(KeyOf(By.Name, call)) is not null;

    public bool HasFunction(Call call) =>
        _similar.First(new(By.Function, call.Kind, call.Work)) is not null;

    public IEnumerable<Recorded> WithInputAndCause(Call call) =>
        _similar.All(KeyOf(By.Input, call, (call.Input, CauseOf(call))));

    /// <summary>
    /// Returns the records with equal arguments and function, whatever their cause, scope or key.
    /// </summary>
    public IEnumerable<Recorded> WithArguments(Call call)
    {
        string?[] works = [call.Work, null];
        var plain = call.Plain is "" ? call.Input : call.Plain;
        string[] contents = [Call.ContentOf(call.Args), OldContent(plain, call.Captured)];
        var matches =
            from form in RivalForms(call)
            from content in contents
            from work in works
            select _similar.All(KeyOf(By.Arguments, call, (form, content, work)));
        var found = matches.Where(all => all.Take(1).Any(first => HasFunctionOf(call, first)));
        return found.MinBy(records => records.First().Id) ?? [];
    }

    /// <summary>Whether an earlier release may have recorded the call before this record.</summary>
    /// <remarks>
    /// That release had another function, key or scope for it. The given record would then belong
    /// to a later call, which only the new release has made.
    /// </remarks>
    public bool HasOlderForm(Call call, Recorded record)
    {
        if (call.OuterScopes.Length > 0 && HasOlderInOuterScope(call))
        {
            return true;
        }
        if (!_mixedNames.Contains((call.Kind, call.Name)))
        {
            return false;
        }
        var older = WithArguments(call).FirstOrDefault() ?? OldestBeforeScopes(call);
        if (older is null || older.Id >= record.Id)
        {
            return false;
        }
        var style = new Style(call.Scope != 0, call.Keyed, call.Work);
        return _members.First(KeyOf(By.Style, call, (older.Attempt, style))) is null;
    }

    /// <summary>
    /// Whether an outer scope has an unclaimed record with this name from an earlier attempt.
    /// </summary>
    /// <remarks>
    /// If the scope of the call has got the name only later, a release may have added that scope.
    /// </remarks>
    private bool HasOlderInOuterScope(Call call)
    {
        if (_members.First(InScope(call.Scope)) is not { } first)
        {
            return false;
        }
        return call.OuterScopes.Any(scope =>
            PeersWith(InScope(scope)).Unclaimed.Min is { } older
            && older.Id < first.Id
            && older.Attempt != first.Attempt
        );

        Key InScope(long scope) => KeyOf(By.Name, call, new Form(scope, IsKeyed: false));
    }

    /// <summary>
    /// If a release has added scopes and the arguments vary, this record can be the call's.
    /// </summary>
    private Recorded? OldestBeforeScopes(Call call) =>
        call.Scope != 0 && _similar.First(KeyOf(By.Name, call)) is { Scope: 0 } oldest
            ? oldest
            : null;

    /// <summary>
    /// Returns the records with the name of the call in its sequence, or else with its cause.
    /// </summary>
    public IEnumerable<Recorded> NextInOrder(Call call) => _similar.All((Key)OrderKey(call));

    /// <summary>Calls with an equal key take the same records in order.</summary>
    public object OrderKey(Call call) =>
        KeyOf(By.Order, call, (call.Scope, call.InSequence ? (long?)null : CauseOf(call)));

    // Peers, which include claimed records.

    /// <summary>
    /// Whether the call may be the recorded step under a new name. If the attempt of a record has
    /// used both names, they are two steps.
    /// </summary>
    public bool MayBeRenamed(Call call, Recorded record) =>
        record.Name != call.Name && _members.First(KeyOf(By.Named, call, record.Attempt)) is null;

    /// <summary>Whether the function is the recorded one, or that one under a new name.</summary>
    /// <remarks>If the record's attempt has used both names, they are two functions.</remarks>
    public bool HasFunctionOf(Call call, Recorded record) =>
        record.Work is ""
        || record.Work == call.Work
        || _members.First(KeyOf(By.Used, call, (record.Attempt, call.Work))) is null;

    /// <summary>
    /// Whether the outcome that has caused this record has caused another one too.
    /// </summary>
    public bool HasSiblings(Recorded record) =>
        _members.All(CauseKey(record)).Any(each => each != record);

    /// <summary>The records that have the name and the scope of the call, and no key.</summary>
    public Peers PeersOf(Call call) =>
        PeersWith(KeyOf(By.Name, call, new Form(call.Scope, IsKeyed: false)));

    public IEnumerable<Peers> RivalsByName(Call call) =>
        RivalForms(call).Select(form => PeersWith(KeyOf(By.Name, call, form)));

    /// <summary>The records with the name of the call that have a scope or a key.</summary>
    public IEnumerable<Peers> RivalsInAnyScope(Call call)
    {
        Form[] forms = [new(AnyScope, false), new(AnyScope, true), new(0, true)];
        return forms.Select(form => PeersWith(KeyOf(By.Name, call, form)));
    }

    public IEnumerable<Peers> RivalsByFunction(Call call)
    {
        foreach (var form in RivalForms(call))
        {
            yield return PeersWith(new(By.Function, call.Kind, call.Work, form));
        }
        if (call.Keyed)
        {
            yield return PeersWith(new(By.FunctionAndKey, call.Kind, call.Work, call.Input));
        }
    }

    private static Key KeyOf(By table, Call call, object? value = null) =>
        new(table, call.Kind, call.Name, value);

    private static Key KeyOf(By table, Recorded record, object? value = null) =>
        new(table, record.Kind, record.Name, value);

    private static Key CauseKey(Recorded record) =>
        new(By.Cause, "", "", (record.Scope, record.Cause));

    private static Style StyleOf(Recorded record) =>
        new(record.Scope != 0, record.IsKeyed, record.Work);

    private static string OldContent(string input, string captured) => $"{input}/{captured}";

    /// <summary>The forms of the records that could belong to a call.</summary>
    /// <remarks>
    /// Two keys or scopes tell calls apart. But a release can add or remove one, and add a scope
    /// inside another one.
    /// </remarks>
    private static IEnumerable<Form> RivalForms(Call call)
    {
        long[] scopes = call.Scope == 0 ? [0, AnyScope] : [call.Scope, .. call.OuterScopes, 0];
        bool[] keyed = call.Keyed ? [false] : [false, true];
        return scopes.SelectMany(_ => keyed, (scope, isKeyed) => new Form(scope, isKeyed));
    }

    private static Form[] FormsOf(Recorded record) =>
        record.Scope == 0
            ? [new(0, record.IsKeyed)]
            : [new(record.Scope, record.IsKeyed), new(AnyScope, record.IsKeyed)];

    /// <summary>Whether a call that is not equal to this record could still be its call.</summary>
    private static bool CanDiffer(Recorded record)
    {
        if (record.IsKeyed)
        {
            return !record.Began.Optional && record.Kind != Kind.Result;
        }

        // Format 1 has rows for failed tries too, and its replay never needs them.
        return !record.IsByName || record.Ended is not null;
    }

    private static IEnumerable<Key> EqualKeys(Recorded record)
    {
        if (record.IsSuperseded)
        {
            yield break;
        }
        yield return KeyOf(By.Input, record, record.Input);
        if (record.IsSaved)
        {
            yield return KeyOf(By.Saved, record, record.Input);
            yield return KeyOf(By.Saved, record, (record.Input, record.Began.Cause));
        }
        else if (record.IsByName || record.IsKeyed)
        {
            yield return KeyOf(By.Key, record, record.Label.Key);
            if (record.Began.Place != 0)
            {
                yield return KeyOf(By.Place, record, record.Began.Place);
            }
        }
        else
        {
            yield return KeyOf(By.Identity, record, (record.Identity, record.Cause));
            if (record.InSequence)
            {
                yield return KeyOf(By.Sequence, record, record.Identity);
            }
        }
    }

    private static IEnumerable<Key> SimilarKeys(Recorded record)
    {
        if (!CanDiffer(record))
        {
            yield break;
        }
        yield return KeyOf(By.Name, record);
        if (record.Work is not "")
        {
            yield return new(By.Function, record.Kind, record.Work);
        }
        var content = record.Began.Args is { } args
            ? Call.ContentOf(args)
            : OldContent(record.Input, record.Captured);
        foreach (var form in FormsOf(record))
        {
            yield return KeyOf(By.Arguments, record, (form, content, record.Work));
            yield return KeyOf(By.Arguments, record, (form, content, (string?)null));
        }
        if (!record.IsKeyed && !record.IsByName)
        {
            long? cause = record.InSequence ? null : record.Cause;
            yield return KeyOf(By.Input, record, (record.Input, record.Cause));
            yield return KeyOf(By.Order, record, (record.Scope, cause));
        }
    }

    private static IEnumerable<Key> PeerKeys(Recorded record)
    {
        if (!CanDiffer(record))
        {
            yield break;
        }
        yield return KeyOf(By.Named, record, record.Attempt);
        yield return KeyOf(By.Used, record, (record.Attempt, record.Work));
        yield return KeyOf(By.Style, record, (record.Attempt, StyleOf(record)));
        if (!record.InSequence)
        {
            yield return CauseKey(record);
        }
        foreach (var form in FormsOf(record))
        {
            yield return KeyOf(By.Name, record, form);
            yield return new(By.Function, record.Kind, record.Work, form);
        }
        if (record.IsKeyed)
        {
            yield return new(By.FunctionAndKey, record.Kind, record.Work, record.Input);
        }
    }

    private bool IsPeer(Recorded record) =>
        !record.IsRetired && !(record.IsSaved && HasReadSnapshot);

    private Peers PeersWith(Key key)
    {
        if (!_peers.TryGetValue((key, HasReadSnapshot), out var peers))
        {
            List<Recorded> records = [.. _members.All(key)];
            _peers[(key, HasReadSnapshot)] = peers = new(records);
            foreach (var record in records)
            {
                _peersOf.TryAdd(record, []);
                _peersOf[record].Add(peers);
            }
        }
        return peers;
    }

    /// <summary>The name is that of the call, or of its function.</summary>
    private sealed record Key(By Table, string Kind, string Name, object? Value = null);

    /// <summary>What a release can change in a call that keeps its name and arguments.</summary>
    private readonly record struct Style(bool HasScope, bool IsKeyed, string Work);

    /// <summary>What a release can add to a call, or remove from it.</summary>
    private readonly record struct Form(long Scope, bool IsKeyed);

    /// <summary>Records by key, in journal order. A record never becomes available again.</summary>
    private sealed class Table(
        List<Recorded> records,
        Func<Recorded, IEnumerable<Key>> keysOf,
        Func<Recorded, bool> isAvailable
    )
    {
        private Dictionary<Key, LinkedList<Recorded>>? _lists;

        public void Clear() => _lists = null;

        public Recorded? First(Key key) => Head(key)?.Value;

        public IEnumerable<Recorded> All(Key key)
        {
            for (var node = Head(key); node is not null; node = node.Next)
            {
                if (isAvailable(node.Value))
                {
                    yield return node.Value;
                }
            }
        }

        private LinkedListNode<Recorded>? Head(Key key)
        {
            _lists ??= records
                .SelectMany(keysOf, (record, each) => (Key: each, Record: record))
                .GroupBy(pair => pair.Key, pair => pair.Record)
                .ToDictionary(group => group.Key, group => new LinkedList<Recorded>(group));
            var list = _lists.GetValueOrDefault(key);
            while (list?.First is { } first && !isAvailable(first.Value))
            {
                list.RemoveFirst();
            }
            return list?.First;
        }
    }
}
