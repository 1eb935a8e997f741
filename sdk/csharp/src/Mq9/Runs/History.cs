using System.Security.Cryptography;
using System.Text;
using System.Text.Json;
using Mq9.Sealing;

namespace Mq9.Runs;

/// <summary>What earlier runs of a task have done, and which of it belongs to a call of this run. No IO.</summary>
/// <remarks>Any thread can use it. docs/decisions/0094 has the reasons for these rules.</remarks>
internal sealed class History
{
    public const int NameBytesMax = 256; // the limit of the broker, also for the key of a subtask

    private readonly Lock _gate = new();
    private readonly string _secret;
    private readonly Func<bool> _maySkip; // the function has read the snapshot
    private readonly List<Row> _rows;
    private readonly Row? _last; // of the previous run
    private readonly Dictionary<(string Kind, string Name, string Digest), long> _counts = [];
    private readonly ILookup<(string Kind, string Name, string Key), Row> _byKey;
    private readonly ILookup<(string Kind, string Name, long Place), Row> _byPlace;
    private bool _usesSaved;

    /// <summary>The snapshot replaces the rows up to the floor. The secret hides the names and inputs of a sealed task.</summary>
    public History(List<Row> rows, long floor, string secret, Func<bool> maySkip)
    {
        (_rows, Floor, _secret, _maySkip, _last) = (rows, floor, secret, maySkip, rows.LastOrDefault());
        IsReplaying = rows.Count > 0;
        rows.ForEach(row => row.IsSaved |= row.Number > 0 && row.Number <= floor);
        _byKey = rows.ToLookup(row => (row.Kind, row.Call.Name, row.Call.Key));
        _byPlace = rows.Where(row => row.Call.Place != 0).ToLookup(row => (row.Kind, row.Call.Name, row.Call.Place));
        _usesSaved = MayStartFromTheTop(rows);
    }

    public long Floor { get; private set; }

    /// <summary>The run has not reached the point where the previous one has ended.</summary>
    public bool IsReplaying { get; private set; }

    /// <summary>The call for a question without a name. Equal questions get their answers in order: it has no count.</summary>
    public static Call UnnamedQuestion(string secret, JsonElement question) =>
        new(StoredName(secret, "question"), $"{Digest(secret, CallInput.Of(question))}.0");

    /// <summary>The name of a step or a signal as the broker gets it. The id is that of a sealed first message.</summary>
    public static string StoredName(string? sealedId, string name) =>
        string.IsNullOrEmpty(sealedId) ? name : Head.NewId($"{sealedId}\n{name}");

    /// <summary>Throws INVALID_REQUEST unless the program has passed a name.</summary>
    public static void CheckName(string? name, string call)
    {
        if (string.IsNullOrEmpty(name) || Encoding.UTF8.GetByteCount(name) > NameBytesMax)
        {
            throw Errors.InvalidRequest($"{call} needs a name of 1 to {NameBytesMax} bytes");
        }
    }

    /// <summary>Counts a call. It has a place if its input can differ between runs.</summary>
    public Call Count(string kind, string name, byte[]? input = null, bool hasPlace = false)
    {
        var (stored, digest) = (StoredName(_secret, name), Digest(_secret, input ?? []));
        lock (_gate)
        {
            return new(stored, $"{digest}.{Next((kind, stored, digest))}", hasPlace ? Next((kind, stored, "")) : 0);
        }

        long Next((string, string, string) index) => _counts[index] = _counts.GetValueOrDefault(index) + 1;
    }

    /// <summary>The next row of this kind for a call.</summary>
    public Row? Take(string kind, Call call)
    {
        lock (_gate)
        {
            return TakeEqual(kind, call) ?? Use(AtPlace(kind, call));
        }
    }

    /// <summary>The same, but only for an equal input.</summary>
    public Row? TakeEqual(string kind, Call call)
    {
        lock (_gate)
        {
            return Use(_byKey[(kind, call.Name, call.Key)].FirstOrDefault(IsFree));
        }
    }

    /// <summary>The rows with which a call has begun, such as failed tries. Later calls have those behind its outcome.</summary>
    public List<Row> TakeAll(string kind, Call call, Row? outcome)
    {
        var end = outcome?.Number ?? long.MaxValue;
        lock (_gate)
        {
            var begun = _byKey[(kind, call.Name, call.Key)].Where(row => IsFree(row) && row.Number < end).ToList();
            begun.ForEach(row => Use(row));
            return begun;
        }
    }

    /// <summary>The row that a call gets if its input has changed.</summary>
    public Row? AtPlace(string kind, Call call) =>
        _byPlace[(kind, call.Name, call.Place)].FirstOrDefault(row => !row.IsUsed && !row.IsSaved);

    /// <summary>Adds a row of this run.</summary>
    public void Add(Row row)
    {
        lock (_gate)
        {
            _rows.Add(row);
        }
    }

    /// <summary>The run does something that no earlier one has done.</summary>
    public void OnNewWork() => IsReplaying = false;

    /// <summary>The floor if the function saves now.</summary>
    public long FloorForSnapshot()
    {
        lock (_gate)
        {
            return Math.Max(Floor, _rows.FindLast(row => row.IsUsed && row.Number != 0)?.Number ?? 0);
        }
    }

    /// <summary>A run that starts with the new snapshot counts its calls from 1, so this run does too.</summary>
    public void OnSaved(long floor)
    {
        lock (_gate)
        {
            Floor = floor;
            _counts.Clear();
        }
    }

    public List<Row> All(string kind)
    {
        lock (_gate)
        {
            return _rows.FindAll(row => row.Kind == kind);
        }
    }

    /// <summary>The rows of this kind that no call of this run has taken, and that no snapshot has replaced.</summary>
    public List<Row> Unused(string kind) => All(kind).FindAll(row => !row.IsUsed && !row.IsSaved);

    /// <summary>Whether a call can belong to a saved row. If a newer row has the same name, a loop skips the saved one.</summary>
    private static bool MayStartFromTheTop(List<Row> rows)
    {
        var topics = rows.ToLookup(row => row.IsSaved, Topic);
        return topics[false].Any() && !topics[true].Intersect(topics[false]).Any();

        // All questions without a name have the same one, so their text counts too.
        static (string, string) Topic(Row row) =>
            (row.Call.Name, row is { Kind: Kind.Answer, Call.Place: 0 } ? row.Call.Key : "");
    }

    private static string Digest(string secret, byte[] input) =>
        Convert.ToHexStringLower(SHA256.HashData([.. Encoding.UTF8.GetBytes(secret), .. input]))[..16];

    private bool IsFree(Row row) => !row.IsUsed && (!row.IsSaved || _usesSaved || !_maySkip());

    private Row? Use(Row? row)
    {
        if (row is not null)
        {
            row.IsUsed = true;
            _usesSaved &= row.IsSaved;
            if (row == _last)
            {
                IsReplaying = false;
            }
        }
        return row;
    }
}
