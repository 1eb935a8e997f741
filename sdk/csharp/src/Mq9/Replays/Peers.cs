using Argument = System.Collections.Generic.KeyValuePair<string, string>;

namespace Mq9.Replays;

/// <summary>Compares the arguments of a call with those of the records with one name.</summary>
/// <remarks>
/// An argument can differ for two reasons. It names another item, or it varies between runs, as a
/// token or a timestamp does. One record cannot show which reason applies, but several can: the
/// item is what tells them apart. Each question takes constant time, after one pass over the
/// records.
/// </remarks>
internal sealed class Peers
{
    private static readonly Comparer<Recorded> ById = Comparer<Recorded>.Create(
        (one, other) => one.Id.CompareTo(other.Id)
    );

    private readonly List<Recorded> _records;
    private readonly bool _hasOldRecords;
    private readonly ILookup<(string Name, string Digest), Recorded> _owners;
    private readonly Dictionary<Origin, int> _originSizes;
    private readonly HashSet<string> _telling; // names that tell the records of one run apart
    private readonly Dictionary<(string Name, string Digest), int> _unclaimedValues = [];
    private readonly Dictionary<string, int> _unclaimedNames = [];
    private readonly Dictionary<long, int> _unclaimedCauses = [];

    // By a list of argument names: see CountVariants.
    private readonly Dictionary<string, Dictionary<Group, int>> _variants = [];

    public Peers(List<Recorded> records)
    {
        _records = records;
        _hasOldRecords = records.Exists(each => each.Began.Args is null);
        _originSizes = records.CountBy(OriginOf).ToDictionary();
        var values = records
            .SelectMany(ArgumentsOf, (record, argument) => (Record: record, Argument: argument))
            .ToList();
        _owners = values.ToLookup(each => ValueOf(each.Argument), each => each.Record);
        var telling = values
            .GroupBy(each => (each.Record.Attempt, each.Argument.Key), each => each.Argument.Value)
            .Where(digests => digests.Distinct().Skip(1).Any());
        _telling = [.. telling.Select(digests => digests.Key.Key)];
        foreach (var record in records.Where(each => !each.IsClaimed))
        {
            Unclaimed.Add(record);
            Count(record, 1);
        }
    }

    public int Size => _records.Count;

    public SortedSet<Recorded> Unclaimed { get; } = new(ById);

    /// <summary>The number of unclaimed records that have followed no void error.</summary>
    public int FirmCount { get; private set; }

    /// <summary>The number of unclaimed records that may be failed fallbacks.</summary>
    public int FallbackCount { get; private set; }

    /// <summary>The record is claimed or retired.</summary>
    public void Remove(Recorded record)
    {
        if (Unclaimed.Remove(record))
        {
            Count(record, -1);
        }
    }

    /// <summary>The records that share a value with the call which no other record has.</summary>
    public IEnumerable<Recorded> SingledOut(Call call) =>
        Size < 2
            ? []
            : ArgumentsOf(call)
                .Select(argument => _owners[ValueOf(argument)])
                .Where(owners => owners.Count() == 1)
                .Select(owners => owners.First());

    /// <summary>
    /// Whether some arguments single out this record, and all of them have one of these names.
    /// </summary>
    public bool IsSingledOutOnlyBy(HashSet<string> names, Call call, Recorded record)
    {
        var unique = ArgumentsOf(call)
            .Where(argument => _owners[ValueOf(argument)].SequenceEqual([record]))
            .Select(argument => argument.Key)
            .ToList();
        return Size > 1 && unique.Count > 0 && names.IsSupersetOf(unique);
    }

    public Recorded? UnclaimedSingledOut(Call call) =>
        SingledOut(call).FirstOrDefault(Unclaimed.Contains);

    /// <summary>Whether no other record has the cause and parameters of this one.</summary>
    public bool IsAlone(Recorded record) => _originSizes.GetValueOrDefault(OriginOf(record)) == 1;

    public bool HasParametersOf(Call call, Recorded record) =>
        Parameters(ArgumentsOf(call)) == Parameters(ArgumentsOf(record));

    /// <summary>Whether the agreeing arguments exclude each record for another item.</summary>
    public bool AgreesInItem(Call call, Recorded record)
    {
        var agreeing = ArgumentsOf(call).Where(argument => Has(record, argument));
        string[] names = [.. agreeing.Select(each => each.Key).Order(StringComparer.Ordinal)];
        return CountVariants(record, names) == 1;
    }

    /// <summary>Whether the call differs in an argument that tells the records apart.</summary>
    public bool DiffersInItem(Call call, Recorded record) =>
        ArgumentsOf(call).Any(each => _telling.Contains(each.Key) && !Has(record, each));

    /// <summary>Whether another record has the value that this one has for an argument.</summary>
    public bool IsShared(Recorded record, string name) =>
        _owners[(name, ArgumentsOf(record).GetValueOrDefault(name, ""))].Count() > 1;

    public bool HasUnclaimedCause(long cause) => _unclaimedCauses.GetValueOrDefault(cause) > 0;

    /// <summary>Whether the call shares nothing but constants with any unclaimed record.</summary>
    public bool DiffersFromUnclaimed(Call call)
    {
        var given = ArgumentsOf(call);
        if (given.Any(argument => IsUnclaimed(argument) && !IsConstant(argument)))
        {
            return false;
        }

        // A record that lacks an argument could belong to any item.
        return given.Any(argument =>
            _unclaimedNames.GetValueOrDefault(argument.Key) == Unclaimed.Count
            && !IsUnclaimed(argument)
        );
    }

    private static (string Name, string Digest) ValueOf(Argument argument) =>
        (argument.Key, argument.Value);

    private static Dictionary<string, string> AsOldArguments(string input, string captured) =>
        captured is ""
            ? new() { [Call.WholeInput] = input }
            : new() { [Call.WholeInput] = input, [Call.AllCaptured] = captured };

    private static string Parameters(Dictionary<string, string> arguments) =>
        string.Join('\n', arguments.Keys.Order(StringComparer.Ordinal));

    private static void Add<TKey>(Dictionary<TKey, int> counts, TKey key, int change)
        where TKey : notnull => counts[key] = counts.GetValueOrDefault(key) + change;

    private Dictionary<string, string> ArgumentsOf(Call call) =>
        _hasOldRecords ? AsOldArguments(call.Input, call.Captured) : call.Args;

    private Dictionary<string, string> ArgumentsOf(Recorded record) =>
        _hasOldRecords ? AsOldArguments(record.Input, record.Captured) : record.Began.Args ?? [];

    private Origin OriginOf(Recorded record) =>
        new(record.InSequence, record.Cause, Parameters(ArgumentsOf(record)));

    private bool Has(Recorded record, Argument argument) =>
        ArgumentsOf(record).GetValueOrDefault(argument.Key) == argument.Value;

    private bool IsUnclaimed(Argument argument) =>
        _unclaimedValues.GetValueOrDefault(ValueOf(argument)) > 0;

    private bool IsConstant(Argument argument) =>
        Size > 1 && _owners[ValueOf(argument)].Count() == Size;

    private void Count(Recorded record, int change)
    {
        foreach (var argument in ArgumentsOf(record))
        {
            Add(_unclaimedValues, ValueOf(argument), change);
            Add(_unclaimedNames, argument.Key, change);
        }
        Add(_unclaimedCauses, record.Cause, change);
        FirmCount += record.IsAfterVoid ? 0 : change;
        FallbackCount += record.MayBeFailedFallback ? change : 0;
    }

    /// <summary>
    /// How many items have the origin of a record, and its values for these names.
    /// </summary>
    private int CountVariants(Recorded record, string[] names)
    {
        var key = string.Join('\n', names);
        if (!_variants.TryGetValue(key, out var counts))
        {
            _variants[key] = counts = _records
                .GroupBy(
                    each => new Group(OriginOf(each), Project(each, names), each.Began.Twin),
                    each => Project(each, _telling)
                )
                .ToDictionary(items => items.Key, items => items.Distinct().Count());
        }

        // A twin was equal to an earlier call of its run, so it is no further item.
        var group = new Group(OriginOf(record), Project(record, names), Twin: false);
        var twinCount = counts.GetValueOrDefault(group with { Twin = true });
        return counts.GetValueOrDefault(group, twinCount);
    }

    private string Project(Recorded record, IEnumerable<string> names) =>
        string.Join(',', names.Select(name => ArgumentsOf(record).GetValueOrDefault(name)));

    /// <summary>What the items of one fan-out have in common.</summary>
    private readonly record struct Origin(bool InSequence, long Cause, string Parameters);

    /// <summary>The records with one origin that have these values.</summary>
    private readonly record struct Group(Origin Origin, string Values, bool Twin);
}
