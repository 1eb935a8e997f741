using Mq9.Runs;

namespace Mq9.Replays;

/// <summary>An element of a row's <c>order</c>. Each kind has some of these fields: see docs/design/replay.md#journal.</summary>
/// <remarks>One counter gives calls their ids, and outcomes their positions.</remarks>
internal sealed record JournalEvent(
    string Is,
    long Id = 0,
    string? Kind = null,
    string? Name = null,
    string? Key = null,
    long Place = 0,
    long After = 0,
    long Cause = 0,
    string? Shape = null,
    string? Hint = null,
    long LateMs = 0,
    bool Main = false,
    bool Optional = false,
    long At = 0,
    bool Error = false,
    bool Final = false,
    long? Last = null,
    string? Version = null,
    string? Work = null,
    Dictionary<string, string>? Args = null,
    string? Captured = null,
    long Scope = 0,
    bool Ordered = false,
    bool Timed = false,
    bool Twin = false,
    string? Child = null,
    long Handles = 0,
    long Replaces = 0,
    string? Repair = null
)
{
    public const string Call = "call";
    public const string Row = "row";
    public const string End = "end";
    public const string Drop = "drop";
    public const string Void = "void";
    public const string Patch = "patch";
    public const string Mark = "mark";
}

/// <summary>What the journal knows of one call.</summary>
internal sealed class Recorded(JournalEvent began)
{
    public JournalEvent Began { get; set; } = began;

    public List<Row> Rows { get; } = [];

    public JournalEvent? Ended { get; set; }

    public JournalEvent? Dropped { get; set; }

    /// <summary>Later outcomes wait for this call.</summary>
    public bool IsRequired { get; set; }

    /// <summary>Whether the record is found by key and place alone.</summary>
    public bool IsByName { get; set; }

    /// <summary>The snapshot replaces it.</summary>
    public bool IsSaved { get; set; }

    /// <summary>It has begun before the snapshot, and was open at the save.</summary>
    public bool IsCarried { get; set; }

    /// <summary>A call of this run has it.</summary>
    public bool IsClaimed { get; set; }

    /// <summary>Whether a stall has stopped waiting for the call.</summary>
    public bool IsSkipped { get; set; }

    /// <summary>Whether the record has followed an error whose call runs again.</summary>
    public bool IsAfterVoid { get; set; }

    /// <summary>Whether the call has failed, and has run again or will.</summary>
    public bool WasVoided { get; set; }

    /// <summary>The first position after its latest void.</summary>
    public long VoidedAt { get; set; }

    /// <summary>The cancellation that its latest void has taken back.</summary>
    public JournalEvent? VoidedDrop { get; set; }

    /// <summary>The outcome that it had at its latest void.</summary>
    public JournalEvent? VoidedEnd { get; set; }

    /// <summary>
    /// Whether a cancellation repeats a void one, after which no run has come further.
    /// A retry keeps the expiry of a timeout, which then cancels the same calls again.
    /// </summary>
    public bool RepeatsVoidDrop(long position, long last) =>
        VoidedDrop?.After == position && last < VoidedAt;

    /// <summary>
    /// Whether the record is retired: only an equal call can claim it, and it holds up no other.
    /// </summary>
    public bool IsRetired { get; set; }

    /// <summary>An equal record replaces it, so no call can claim it.</summary>
    public bool IsSuperseded { get; set; }

    /// <summary>The calls that were made in the handler of its error.</summary>
    public List<Recorded> Handlers { get; } = [];

    /// <summary>The recorded cause, or 0 if the snapshot replaces that outcome.</summary>
    public long Cause { get; set; }

    /// <summary>See <see cref="Lockstep"/>.</summary>
    public long Phase { get; set; }

    /// <summary>The attempt that has stored the call.</summary>
    public int Attempt { get; init; }

    public long Id => Began.Id;

    public string Kind => Began.Kind ?? "";

    public string Name => Began.Name ?? "";

    public string Work => Began.Work ?? "";

    public string Captured => Began.Captured ?? Began.Hint ?? "";

    /// <summary>The label of the record's rows.</summary>
    public Label Label => new(Name, Began.Key ?? "", Began.Place);

    /// <summary>The key without its count. That of a result names its subtask.</summary>
    public string Input { get; } =
        began.Kind == Runs.Kind.Result ? began.Key ?? "" : (began.Key ?? "").Split('.')[0];

    public Identity Identity => new(Kind, Name, Input, Captured, Work);

    public bool IsKeyed => Began.Key == Input;

    public long Scope => HasScopeAsCause ? Began.Cause : Began.Scope;

    public bool InSequence => Began.Main || Began.Ordered || HasScopeAsCause;

    public bool HasSucceeded => Dropped is null && Ended is { Error: false };

    /// <summary>
    /// Whether this step of a sequence has followed a void error, and is void itself.
    /// </summary>
    public bool MayBeFailedFallback =>
        Kind == Runs.Kind.Step && InSequence && IsAfterVoid && WasVoided && Ended is null;

    /// <summary>All questions without a name have the same one, so their text counts too.</summary>
    public (string, string) Topic =>
        (Name, Began is { Kind: Runs.Kind.Answer, Place: 0 } ? Input : "");

    /// <summary>
    /// Release 0.7 has stored the scope only there. A real cause precedes its call.
    /// </summary>
    private bool HasScopeAsCause => Began.Args is null && Began.Cause > Began.Id;
}

/// <summary>The calls that the rows of a task describe. No IO.</summary>
internal sealed class Journal
{
    public const int Format = 2;

    private readonly long _retriedAt;
    private readonly long _correctedAt;
    private readonly Dictionary<long, Recorded> _byId = [];
    private readonly Dictionary<
        (string Kind, string Name, string Key, bool IsSaved),
        Recorded
    > _openByKey = [];
    private Recorded? _lastMain;

    // The latest void has covered the records up to this id that follow this position.
    private (long Id, long Position) _voided;

    /// <summary>The snapshot replaces the rows up to the floor.</summary>
    /// <remarks>
    /// <paramref name="retriedAt"/> is the number of the last row before the latest retry, and
    /// <paramref name="correctedAt"/> that before the latest corrected input.
    /// </remarks>
    public Journal(List<Row> rows, long floor = 0, long retriedAt = 0, long correctedAt = 0)
    {
        (_retriedAt, _correctedAt) = (retriedAt, correctedAt);
        Repairs = new(rows.Where(row => row.Kind == Kind.Repair));
        rows = rows.FindAll(row => row.Kind != Kind.Repair);
        foreach (var row in rows)
        {
            var isSaved = row.Number <= floor;
            if (row.Order is [] && KindOfCall(row) is { } kind)
            {
                AddUnordered(kind, row, isSaved);
            }
            Array.ForEach(row.Order, each => Add(each, row, isSaved));
            LastSaved = isSaved ? Last : LastSaved;
        }
        if (rows is [.., var last] && last.Number != retriedAt) // a run after the retry has written them
        {
            Unwritten.Clear();
        }
        Records.ForEach(each => each.Cause = each.Began.Cause > LastSaved ? each.Began.Cause : 0);
    }

    public List<Recorded> Records { get; } = [];

    public Dictionary<string, JournalEvent> Patches { get; } = [];

    /// <summary>Events for the next row.</summary>
    public List<JournalEvent> Unwritten { get; } = [];

    /// <summary>The value of the counter.</summary>
    public long Last { get; private set; }

    /// <summary>The value that the counter had at the snapshot.</summary>
    public long LastSaved { get; init; }

    public string? Version { get; private set; }

    public Repairs Repairs { get; }

    /// <summary>Whether the call has succeeded before its task got a corrected input.</summary>
    public bool HasResultForOldInput(Recorded record) =>
        record is { HasSucceeded: true, Rows: [.., var last] } && last.Number <= _correctedAt;

    /// <summary>The record in whose place an operator has let the call of this one run.</summary>
    public Recorded? ReplacedBy(Recorded record) => _byId.GetValueOrDefault(record.Began.Replaces);

    /// <summary>Whether the outcome of its cause has directly preceded the recorded call.</summary>
    public bool DirectlyFollowsCause(Recorded record) =>
        _byId.GetValueOrDefault(record.Cause)?.Ended?.At == record.Began.After;

    /// <summary>Takes over a record of the journal that a snapshot has closed.</summary>
    public void Keep(Recorded record) => Records.Add(_byId[record.Id] = record);

    /// <summary>
    /// Returns the kind of the call to which a row belongs, or null if it belongs to none.
    /// </summary>
    public static string? KindOfCall(Row row) =>
        row.Kind switch
        {
            Kind.Failure => Kind.Step,
            Kind.Wait => Kind.Signal,
            Kind.Step
            or Kind.Sleep
            or Kind.Signal
            or Kind.Answer
            or Kind.Subtask
            or Kind.Result
            or Kind.Cleanup => row.Kind,
            _ => null,
        };

    /// <summary>
    /// An operator has let a call run in place of a record. No outcome waits for it.
    /// </summary>
    private static void Replace(Recorded old, Recorded record)
    {
        (old.IsRetired, old.IsRequired) = (true, false);
        old.IsSuperseded =
            (old.Name, old.Began.Cause, old.Input, old.Captured)
            == (record.Name, record.Began.Cause, record.Input, record.Captured);
    }

    private Recorded NewRecord(JournalEvent began, int attempt = 0)
    {
        Records.Add(_byId[began.Id] = new(began) { Attempt = attempt });
        return Records[^1];
    }

    /// <summary>A call that stays open across a snapshot has a second event.</summary>
    private void AddCall(JournalEvent began, Row row, bool isSaved)
    {
        if (!_byId.TryGetValue(began.Id, out var record))
        {
            record = NewRecord(began, row.Stored?.Attempt ?? 0);
            AssignPhase(record);
            _byId.GetValueOrDefault(began.Handles)?.Handlers.Add(record);
            if (_byId.TryGetValue(began.Replaces, out var replaced))
            {
                Replace(replaced, record);
            }
        }
        (record.Began, record.IsSaved) = (began, isSaved);
        record.IsCarried = !isSaved && began.Id <= LastSaved;
        record.IsRequired = !began.Optional && !isSaved;
        Last = Math.Max(Last, began.Id);
    }

    /// <summary>
    /// A call of the function itself begins a phase, unless it continues a fan-out.
    /// </summary>
    private void AssignPhase(Recorded record)
    {
        record.Phase = _lastMain?.Phase ?? 0;
        if (!record.Began.Main)
        {
            return;
        }
        var continuesFanOut =
            _lastMain is { } previous
            && (previous.Kind, previous.Name) == (record.Kind, record.Name)
            && (previous.Began.Cause == record.Began.Cause || record.Kind == Kind.Subtask);
        record.Phase = continuesFanOut ? record.Phase : record.Id;
        _lastMain = record;
    }

    private void Add(JournalEvent each, Row row, bool isSaved)
    {
        var record = _byId.GetValueOrDefault(each.Id);
        switch (each.Is)
        {
            case JournalEvent.Call:
                AddCall(each, row, isSaved);
                break;
            case JournalEvent.Patch:
                Patches[each.Name ?? ""] = each;
                break;
            case JournalEvent.Mark:
                (Last, Version) = (Math.Max(Last, each.Last ?? 0), each.Version);
                break;
            case var _ when record is not null: // otherwise a snapshot has freed the call
                AddTo(record, each, row);
                break;
        }
    }

    private void AddTo(Recorded record, JournalEvent each, Row row)
    {
        switch (each.Is)
        {
            case JournalEvent.Row:
                record.Rows.Add(row);
                break;
            case JournalEvent.End:
                (record.Ended, Last) = (each, Math.Max(Last, each.At));
                break;
            case JournalEvent.Drop:
                record.Dropped = each;
                break;
            case JournalEvent.Void when !each.Final:
                MakeVoid(record);
                break;
            case JournalEvent.Void when row.Number == _retriedAt:
                MakeVoid(record);
                Unwritten.Add(each with { Final = false });
                break;
        }
    }

    /// <summary>Later calls may have depended on the error, for example for a semaphore. So no outcome waits for them.</summary>
    private void MakeVoid(Recorded record)
    {
        var position = record.Dropped?.After ?? record.Ended?.At ?? Last + 1;

        // A fan-out can void thousands of errors at once, so no record is visited twice.
        var coveredId = position >= _voided.Position ? _voided.Id : 0;
        for (var index = Records.Count - 1; Records[index] != record; index--)
        {
            var later = Records[index];
            if (later.Id <= coveredId)
            {
                break;
            }
            if (later.Began.After >= position)
            {
                (later.IsRequired, later.IsAfterVoid) = (false, true);
            }
        }
        _voided = (Records[^1].Id, position);
        (record.WasVoided, record.VoidedAt) = (true, Last + 1);
        (record.VoidedDrop, record.VoidedEnd) = (record.Dropped, record.Ended);
        record.Dropped = null;
        record.Ended = record.Ended is { Error: true } ? null : record.Ended;
    }

    /// <summary>
    /// Whether this is a clean-up directly after a retried call, and so on both of its paths.
    /// </summary>
    public bool IsCleanupOfRetry(Recorded record) =>
        record.Kind == Kind.Cleanup && _byId.GetValueOrDefault(record.Cause) is { WasVoided: true };

    /// <summary>Undoes the pending voids before the last OnAbortAsync, for a clean-up.</summary>
    /// <remarks>Its replay would stop at a void step, and miss the compensation.</remarks>
    public void RestoreErrorsBeforeCleanup()
    {
        if (Records.FindLast(each => each.Kind == Kind.Cleanup) is not { IsAfterVoid: true } last)
        {
            return;
        }
        foreach (var record in Records.Where(each => each.Id < last.Id && last.Id < each.VoidedAt))
        {
            if (record is { Kind: Kind.Step, Ended: null, Dropped: null, VoidedEnd.Final: false })
            {
                record.Ended = record.VoidedEnd;
            }
        }
    }

    /// <summary>A row of format 1. Its number serves as id and as position.</summary>
    private void AddUnordered(string kind, Row row, bool isSaved)
    {
        var (name, key, place) = row.Label;
        var identity = (kind, name, key, isSaved);
        if (!_openByKey.TryGetValue(identity, out var record))
        {
            var began = new JournalEvent(
                JournalEvent.Call,
                row.Number,
                kind,
                name,
                key,
                place,
                After: row.Number - 1
            );
            record = _openByKey[identity] = NewRecord(began);
            (record.IsByName, record.IsSaved) = (true, isSaved);
        }
        record.Rows.Add(row);
        Last = Math.Max(Last, row.Number);
        var isError =
            row.Kind == Kind.Failure ? row.Ref == Row.LastTry : !string.IsNullOrEmpty(row.Error);
        if (
            isError
                ? row.Number > _retriedAt
                : row.Kind is not (Kind.Failure or Kind.Wait or Kind.Sleep)
        )
        {
            record.Ended = new(
                JournalEvent.End,
                record.Began.Id,
                At: row.Number,
                Error: isError,
                Final: isError
            );
            _openByKey.Remove(identity);
        }
    }
}
