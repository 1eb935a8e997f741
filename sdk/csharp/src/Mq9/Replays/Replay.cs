using Mq9.Runs;

namespace Mq9.Replays;

/// <summary>The state machine of one run: calls and outcomes in, "execute" and "deliver" out. No IO, clock or lock.</summary>
/// <remarks>
/// A call is <i>held</i> until it has a record. It takes an equal one at once, one at its position
/// when the function has settled, and any other only at a stall. Or it passes the gate, and gets a
/// new one. It is <i>open</i> until the function has received its outcome, or has canceled it.
/// Each method can throw a <see cref="MismatchException"/>, which pauses the task. In strict mode, each warning is thrown.
/// sdk/conformance/vectors/replay.json has the scenarios of all clients.
/// </remarks>
internal sealed class Replay(Journal journal, bool isStrict, string? version)
{
    private const long FirstStallMs = 1000; // for code outside steps that was quick in the first run
    private const long NextStallMs = 20; // the order is lost already

    private readonly List<JournalEvent> _events =
        version == journal.Version
            ? [.. journal.Unwritten]
            : [.. journal.Unwritten, new(JournalEvent.Mark, Last: journal.Last, Version: version)];

    private readonly HashSet<Call> _open = []; // neither delivered nor dropped
    private readonly List<Call> _held = []; // without a record
    private readonly HashSet<Call> _unplaced = []; // the held calls whose position is not tried yet
    private readonly List<Call> _unstarted = []; // with a record, but without an outcome

    // The finished records whose equal calls were canceled while they were held.
    private readonly List<Recorded> _withheld = [];
    private readonly List<Call> _undropped = []; // the first run has canceled them
    private readonly PriorityQueue<Call, long> _outcomes = new(); // by position
    private readonly HashSet<Call> _unstored = [];

    // The calls that were canceled while they were held: by topic, and then by number.
    private readonly Dictionary<(string, string, long), PriorityQueue<Call, long>> _canceled = [];
    private readonly Dictionary<string, bool> _patches = [];
    private readonly Repairs _repairs = journal.Repairs;
    private Retries _retries = new();
    private readonly Queue<Recorded> _expected = new(
        journal.Records.Where(each => each.IsRequired).OrderBy(each => each.Began.After)
    );

    private readonly long _lastAfter = journal
        .Records.Select(each => each.Began.After)
        .DefaultIfEmpty()
        .Max();
    private long _last = journal.Last;
    private long _position; // the highest one that the function has received
    private long _callCount;
    private bool _hasStalled;

    // The lowest id of a record in whose place an operator has let a call run.
    private long _firstReplacedId =
        journal.Records.Min(each => Wire.Optional(each.Began.Replaces)) ?? journal.Last + 1;

    public Journal Journal { get; private set; } = journal;

    public Matcher Matcher { get; private set; } = new(journal);

    public RecordIndex Index => Matcher.Index;

    /// <summary>The client takes them.</summary>
    public Queue<MismatchException> Warnings { get; } = [];

    public ISet<Call> Open => _open;

    public IEnumerable<Call> Held => _held;

    public long Position => _position;

    public bool HasEvents => _events.Count > 0;

    private IEnumerable<Call> OpenInOrder => _retries.Calls.Where(_open.Contains);

    private IEnumerable<JournalEvent> MissingDrops =>
        _undropped.Select(each => each.Record!.Dropped!);

    /// <summary>The function makes a call.</summary>
    public void Add(Call call)
    {
        call.Number = ++_callCount;
        Matcher.OnCall(call);
        _open.Add(call);
        _held.Add(call);
        _retries.OnCall(call);
        if (Matcher.Equal(call) is { } record)
        {
            TakeEqual(call, record);
            return;
        }
        CheckNotTaken(Matcher.Usurper(call));
        if (TakeDisplaced(call))
        {
            return;
        }
        if (Index.UnclaimedCount > 0)
        {
            _unplaced.Add(call);
        }
        if (call is { Twin: true, Timed: true, Args.Count: 0 } && Journal.Records is [])
        {
            Warn(new(Difference.Ambiguous, null, call)); // a replay of this run would pause
        }
    }

    /// <summary>A thread, I/O or a timer has woken a branch while others exist.</summary>
    public void OnTiming() => Matcher.Lockstep.Leave();

    /// <summary>The function cancels an open call. The time is not 0 if no outcome has caused this.</summary>
    public void Drop(Call call, long lateMs)
    {
        _open.Remove(call);
        _unplaced.Remove(call);
        Array.ForEach([_held, _unstarted, _undropped], calls => calls.Remove(call));
        if (call.Record is not { } record)
        {
            if (Index.Identical(call) is { Ended: not null, Dropped: null } equal)
            {
                _withheld.Add(equal);
            }
            if (!call.Keyed)
            {
                _canceled.TryAdd(call.Topic, new());
                _canceled[call.Topic].Enqueue(call, call.Number);
            }
            return;
        }
        _retries.OnDropped(call);
        if (record.Dropped is null)
        {
            var recurs = record.RepeatsVoidDrop(_position, Journal.Last);
            if (record.IsRequired && record.Ended?.At <= _lastAfter && !recurs)
            {
                throw new MismatchException(Difference.Canceled, record, call);
            }
            _events.Add(
                record.Dropped = new(JournalEvent.Drop, call.Id, After: _position, LateMs: lateMs)
            );
        }
    }

    /// <summary>
    /// Pauses if the function goes on without an outcome that this replay has withheld.
    /// </summary>
    /// <remarks>
    /// The wait for a twin has let a timeout win, whose fallback would follow a finished step.
    /// The cancellation alone is no reason to pause: an error of a sibling causes one too.
    /// </remarks>
    private void CheckWithheld()
    {
        if (_withheld.Find(each => each is { IsRequired: true, IsClaimed: false }) is { } record)
        {
            throw new MismatchException(Difference.Canceled, record);
        }
    }

    /// <summary>
    /// Whether the task takes the patched code. It does not if it has passed this point without the
    /// marker.
    /// </summary>
    public bool Patched(string name)
    {
        if (!_patches.TryGetValue(name, out var isNew))
        {
            var isRecorded = Journal.Patches.ContainsKey(name);
            _patches[name] = isNew = isRecorded || !IsBehind();
            if (isNew && !isRecorded)
            {
                _events.Add(new(JournalEvent.Patch, Name: name, After: _position));
            }
        }
        return isNew;
    }

    /// <summary>Whether an earlier run has come further.</summary>
    public bool IsBehind() =>
        _position <= Journal.Last
        && Journal.Records.FindLast(each =>
            !each.IsClaimed
            && !(each.IsSaved && Index.HasReadSnapshot)
            && each.Began.After >= _position
        )
            is not null;

    /// <summary>A framework continues from its own checkpoint, and skips calls.</summary>
    public void IgnoreOrder() => Index.IgnoreOrder();

    /// <summary>The next row belongs to this call.</summary>
    public void Wrote(Call call) => _events.Add(new(JournalEvent.Row, call.Id));

    /// <summary>A call has its outcome. This one and all later ones wait for <see cref="Stored"/>.</summary>
    public void End(Call call, bool isError, bool isFinal)
    {
        _events.Add(
            call.Record!.Ended = new(
                JournalEvent.End,
                call.Id,
                At: ++_last,
                Error: isError,
                Final: isFinal
            )
        );
        _unstored.Add(call);
        _outcomes.Enqueue(call, _last);
        if (!isError)
        {
            Matcher.OnSucceeded(call.Record);
        }
    }

    public void Stored(Call call) => _unstored.Remove(call);

    /// <summary>The field <c>order</c> of the next row. The client stores rows in the order of these calls.</summary>
    public JournalEvent[] TakeEvents() => Take(_events);

    /// <summary>The calls whose work begins now. Nothing begins before the journal is used up.</summary>
    public Call[] ToExecute()
    {
        if (NextOutcome() <= Journal.Last || Missing() is not null || _undropped.Count > 0)
        {
            return [];
        }
        foreach (var call in _held.ToArray())
        {
            var awaitsPosition = _unplaced.Contains(call) && Index.HasName(call);
            if (!awaitsPosition && Matcher.IsNew(call))
            {
                Begin(call);
            }
        }
        return Take(_unstarted);
    }

    /// <summary>The call that gets its outcome now. The function must have reacted to the previous one.</summary>
    public Call? ToDeliver()
    {
        if (_unplaced.Count > 0)
        {
            TakePositions();
        }
        if (
            NextOutcome() is not { } next
            || IsBlocked(next)
            || _unstored.Contains(_outcomes.Peek())
        )
        {
            return null;
        }
        var call = _outcomes.Dequeue();
        _position = Math.Max(_position, next);
        _open.Remove(call);
        _retries.OnDelivered(call);
        Matcher.OnDelivered(call, next);
        return call;
    }

    /// <summary>If there is nothing to execute or deliver: the silence before <see cref="Stall"/>. Null: never.</summary>
    public long? PatienceMs()
    {
        var holdsCalls = _held.Count + _unstarted.Count + _undropped.Count > 0;
        var holdsOutcome = NextOutcome() is not null && Missing() is not null;
        return holdsCalls || holdsOutcome
            ? (_hasStalled ? NextStallMs : FirstStallMs) + (2 * LateMs())
            : null;
    }

    /// <summary>How long the first run has needed for the calls and cancellations that are due.</summary>
    public long LateMs()
    {
        var calls = _expected
            .TakeWhile(each => each.Began.After <= _position)
            .Where(each => each.IsRequired && !each.IsClaimed);
        var due = calls
            .Select(each => each.Began)
            .Concat(MissingDrops.Where(each => each.After <= _position));
        return due.Select(each => each.LateMs).DefaultIfEmpty().Max();
    }

    /// <summary>The expected call does not come. Takes the least doubtful way, or pauses.</summary>
    /// <param name="isQueued">A branch may wait for a semaphore, a lock or a thread.</param>
    public void Stall(bool isQueued)
    {
        _hasStalled = true;
        Matcher.Lockstep.HasLimiter |= isQueued;
        _unplaced.Clear();
        var lost = Journal.Patches.Values.FirstOrDefault(each =>
            !_patches.ContainsKey(each.Name!) && each.After == _position
        );
        if (lost is not null)
        {
            throw new MismatchException(
                Difference.Patch,
                Missing(),
                _held.FirstOrDefault(),
                lost.Name
            );
        }
        var next = NextOutcome();
        if (TakeAtStall(next, isQueued))
        {
            return;
        }
        var hasSkipped = SkipExpected(next ?? _last + 1, isQueued);

        // The skip can have made a record a blocker, about which an operator has decided.
        if (next is null && !ObeyRepairs(isQueued))
        {
            PassGate(isQueued);
        }
        if (_undropped is [var kept, ..] && !hasSkipped)
        {
            throw new MismatchException(Difference.Canceled, kept.Record);
        }
    }

    /// <summary>The first call that the function must still make.</summary>
    public Recorded? Missing()
    {
        Recorded? first;
        while (_expected.TryPeek(out first) && (first.IsClaimed || !first.IsRequired))
        {
            _expected.Dequeue();
        }
        return first;
    }

    /// <summary>The position of the next outcome.</summary>
    public long? NextOutcome()
    {
        for (; _outcomes.TryPeek(out var call, out var position); _outcomes.Dequeue())
        {
            if (_open.Contains(call))
            {
                return position;
            }
        }
        return null;
    }

    /// <summary>
    /// Adds the events that must outlast the earlier rows to the next row, before a snapshot.
    /// </summary>
    public void Mark()
    {
        _events.Add(new(JournalEvent.Mark, Last: _last, Version: version));
        _events.AddRange(
            _patches
                .Where(each => each.Value)
                .Select(each => new JournalEvent(JournalEvent.Patch, Name: each.Key))
        );
    }

    /// <summary>Directly after that row is made: continues like a run that starts from the snapshot.</summary>
    public void Saved()
    {
        // After an added step, a function that ignores its snapshot has not passed all recorded calls yet.
        var ahead = Journal.Records.FindAll(each => !each.IsClaimed && !Index.HasReadSnapshot);
        ahead.ForEach(each => (each.IsSaved, each.IsRequired, each.Cause) = (true, false, 0));
        Journal = new([]) { LastSaved = _last };
        ahead.ForEach(Journal.Keep);
        Matcher = new(Journal);
        _patches.Where(each => !each.Value).ToList().ForEach(each => _patches.Remove(each.Key));
        _expected.Clear();
        _canceled.Clear();
        var open = OpenInOrder.ToList();
        _retries = new();
        open.ForEach(_retries.OnCall);
        foreach (var record in open.Select(each => each.Record).OfType<Recorded>())
        {
            Matcher.Keys.Reserve(record);
            _events.Add(record.Began with { After = 0, Cause = 0, Optional = true });
        }
    }

    /// <summary>The function has returned.</summary>
    public void Complete()
    {
        CheckWithheld();
        if ((Missing() ?? Journal.Records.Find(IsLostReaction)) is { } missing)
        {
            Warn(new(Difference.Missing, missing));
        }
    }

    /// <summary>A step that only an error has caused, such as a refund, although the failed call has run again.</summary>
    private static bool IsLostReaction(Recorded record) =>
        record is { IsAfterVoid: true, IsClaimed: false, IsSaved: false, Ended: not null }
        && record.Began is { Kind: Kind.Step, Optional: false };

    /// <summary>Voids the errors that have ended the attempt, and returns their calls.</summary>
    /// <inheritdoc cref="Retries.VoidCalls" path="/param"/>
    public List<Call> Fail(List<Call> causes, bool defers)
    {
        if (Missing() is not null)
        {
            return []; // The function has failed before it had replayed the whole journal.
        }
        var unreceived = OpenInOrder.Where(each => each.HasError);
        var again = _retries.VoidCalls([.. causes], defers).Union(unreceived).ToList();
        again.ForEach(each =>
            _events.Add(
                new(JournalEvent.Void, each.Id, Final: each.HasError && each.Record!.Ended!.Final)
            )
        );
        return again;
    }

    /// <summary>The notice about the result of <see cref="Fail"/>.</summary>
    /// <remarks>
    /// There is at most one, because its row carries the voids, and an operator's retry finds the
    /// final ones only in the last row.
    /// </remarks>
    public Notice? RetryNotice(List<Call> again, bool defers, int attempt)
    {
        List<Call> calls = [.. _retries.Calls];
        var mayKeepError = defers && Missing() is null;
        return Notice.OfReaction(calls, again)
            ?? (mayKeepError ? Notice.OfKeptError(calls, again, Journal.Last, attempt) : null);
    }

    private static T[] Take<T>(List<T> items)
    {
        T[] taken = [.. items];
        items.Clear();
        return taken;
    }

    private static bool IsRunningStep(Call call) =>
        call is { Kind: Kind.Step, IsDecision: false, Record: { Ended: null, Dropped: null } };

    /// <summary>Whether a call or a cancellation that has preceded this outcome is missing.</summary>
    private bool IsBlocked(long at) =>
        at > Journal.LastSaved && (LacksCall(at) || MissingDrops.Any(each => each.After < at));

    private bool LacksCall(long at) => Missing()?.Began.After < at;

    private void TakePositions()
    {
        var calls = _held.FindAll(_unplaced.Contains);
        _unplaced.Clear();
        TakeEach(calls.FindAll(call => call.Main), Index.AtPlace);
        var held = calls.Where(call => call.Record is null);
        TakePairs(Matcher.ByPosition(held, _position, StallKind.None));
    }

    /// <summary>Gives records to held calls, by the first rule that finds any.</summary>
    private bool TakeAtStall(long? next, bool isQueued)
    {
        var stall = isQueued ? StallKind.Queued : StallKind.Free;
        var hasTaken =
            TakeEach(_held, Matcher.EqualWithCause)
            || TakeEach(_held, Index.AtPlace)
            || TakePairs(Matcher.ByPosition(_held, _position, stall))
            || ObeyRepairs(isQueued);
        if (hasTaken)
        {
            return true;
        }

        // Out of lockstep, the other branches first get their outcomes, and claim their records.
        if (next is { } position && IsBlocked(position) && Matcher.Lockstep.IsTimed)
        {
            return false;
        }
        var contested = Matcher.Contested(_held);
        var inOrder = Matcher.ClaimedInOrder(_held);
        var waits = Matcher.NewestWaits(_open);
        return TakeEach(
            _held,
            call => Matcher.EqualElsewhere(call, inOrder, waits, isQueued, contested.Contains(call))
        );
    }

    private bool TakeEach(List<Call> calls, Func<Call, Recorded?> find) =>
        TakePairs(Paired([.. calls], find));

    private static IEnumerable<Pair> Paired(Call[] calls, Func<Call, Recorded?> find) =>
        from call in calls
        let record = find(call)
        where record is not null
        select new Pair(call, record);

    private bool TakePairs(IEnumerable<Pair> pairs)
    {
        var count = _held.Count;
        foreach (var (call, record) in pairs.Where(pair => !pair.Record.IsClaimed))
        {
            TakeUnequal(call, record);
        }
        return _held.Count < count;
    }

    /// <summary>Pauses for a call that can own a displaced record.</summary>
    /// <remarks>
    /// <c>run</c> has said that another call does not own the record, and not that nobody does. A
    /// call is checked again before it begins, because a sibling can displace its record meanwhile.
    /// </remarks>
    /// <returns>Whether <c>accept</c> has given the record to the call.</returns>
    private bool TakeDisplaced(Call call)
    {
        CheckNotTaken(Matcher.WorseBorrower(call));
        if (Matcher.RetiredForAnother(call) is not { } record)
        {
            return false;
        }
        var repair = _repairs.Find(call, record);
        if (repair == Repair.None)
        {
            throw Matcher.Mismatch(new(call, record));
        }
        if (repair == Repair.Accept)
        {
            Claim(call, record);
        }
        return repair == Repair.Accept;
    }

    /// <summary>Pauses for a call with a foreign record, unless an operator accepts it.</summary>
    private void CheckNotTaken(Call? usurper)
    {
        if (usurper is { Record: { } taken } && _repairs.Find(usurper, taken) != Repair.Accept)
        {
            throw MismatchException.Decidable(Difference.Taken, taken, usurper);
        }
    }

    private void TakeEqual(Call call, Recorded record)
    {
        var canBeTwin = call is { Unseen: not null, Keyed: false };
        if (canBeTwin && _repairs.Find(call, record) == Repair.Run)
        {
            RunInstead(call, record);
        }
        else
        {
            Claim(call, record);
        }
    }

    /// <summary>A rule has paired a call with a record that is not equal in everything.</summary>
    private void TakeUnequal(Call call, Recorded record)
    {
        var repair = _repairs.Find(call, record);
        if (repair == Repair.Run)
        {
            RunInstead(call, record);
            return;
        }
        var hasOtherInput = record.Input != call.Input && !(call.Keyed && record.IsKeyed);
        if (hasOtherInput && repair != Repair.Accept && call.DifferingArguments(record) is not [])
        {
            Warn(MismatchException.Decidable(Difference.Changed, record, call));
        }
        Claim(call, record);
    }

    /// <summary>Applies what an operator has decided about calls that would pause.</summary>
    private bool ObeyRepairs(bool isQueued)
    {
        var count = _held.Count;
        foreach (var (call, record) in Paired(_repairs.IsEmpty ? [] : [.. _held], Matcher.Blocker))
        {
            switch (_repairs.Find(call, record, IsOnlyClaimant(call, record, isQueued)))
            {
                case Repair.Accept:
                    Claim(call, record);
                    break;
                case Repair.Run:
                    RunInstead(call, record);
                    break;
            }
        }
        return _held.Count < count;
    }

    /// <summary>
    /// Whether nothing suggests that the blocker of a call belongs to a queued branch.
    /// </summary>
    private bool IsOnlyClaimant(Call call, Recorded record, bool isQueued)
    {
        var isSingledOut = Index.PeersOf(call).SingledOut(call).Contains(record);
        return call.InSequence || isSingledOut || !isQueued;
    }

    /// <summary>
    /// Whether a skip would pass over the outcome of this call, which a release has changed.
    /// </summary>
    /// <remarks>
    /// Later outcomes would then win the races that this call has won in the first run. The record
    /// of a renamed step could also go to a later call that still has the old name.
    /// </remarks>
    private bool WouldOvertake(Pair blocked, long at, bool isQueued)
    {
        var (call, record) = blocked;
        if (record.Ended is null || record.IsAfterVoid || record.Began.After >= at)
        {
            return false;
        }
        var isOnlyClaimant = IsOnlyClaimant(call, record, isQueued);
        if (record.Name != call.Name)
        {
            // Out of lockstep, a semaphore can have admitted another item with a name of its own.
            return isOnlyClaimant || Matcher.Lockstep.HoldsFor(call, record);
        }
        return isOnlyClaimant && call.DifferingArguments(record) is not [];
    }

    /// <summary>Stops waiting for the calls before a position. Their records stay.</summary>
    private bool SkipExpected(long at, bool isQueued)
    {
        if (!LacksCall(at))
        {
            return false;
        }
        CheckWithheld();
        var blocked = Blocked();
        var overtakes = blocked.Exists(each => WouldOvertake(each, at, isQueued));
        if (blocked is not [] && (isStrict || overtakes))
        {
            throw Matcher.Mismatch(blocked[0]); // an operator can decide this one
        }

        // A call that has run in place of a record cannot give its outcome in the recorded order.
        var first = Missing()!;
        if (first.Began.After < _firstReplacedId)
        {
            var code = _held is [] ? Difference.Missing : Difference.Added;
            Warn(new(code, first, _held.Concat(OpenInOrder).FirstOrDefault()));
        }
        Matcher.Lockstep.OnDiverged();
        Matcher.HasAbandonedRecords |= !isQueued;
        if (isQueued && !first.Began.Main)
        {
            Matcher.Lockstep.Leave();
        }
        while (LacksCall(at))
        {
            CheckNotTaken(Matcher.MisplacedTwin(Missing()!));
            Missing()!.IsSkipped = true;
            Missing()!.IsRequired = false;
        }
        return true;
    }

    /// <summary>The held calls that an unclaimed record blocks, each with that record.</summary>
    private List<Pair> Blocked() => [.. Paired([.. _held], Matcher.Blocker)];

    /// <summary>No outcome is left to deliver. Begins the new calls, or pauses.</summary>
    /// <remarks>
    /// The owner of a blocking record may wait for a step that holds a semaphore, or runs again.
    /// Then the other calls go first, and the task pauses only if that does not help.
    /// </remarks>
    private void PassGate(bool isQueued)
    {
        var blocked = Blocked();
        if (blocked is [] || isQueued || blocked[0].Record.IsAfterVoid)
        {
            _held.FindAll(call => Matcher.Blocker(call) is null).ForEach(call => Begin(call));
            if (blocked is [] || _unstarted.Count > 0 || _open.Any(IsRunningStep))
            {
                return;
            }
        }
        throw Matcher.Mismatch(blocked[0]);
    }

    private void Claim(Call call, Recorded record)
    {
        Matcher.OnClaimed(call, record);
        Release(call, record);
        if (record is { Dropped: not null, IsByName: false, Began.Optional: false })
        {
            _undropped.Add(call);
        }
        else if (record.Ended is { } ended)
        {
            _outcomes.Enqueue(call, ended.At);
        }
        else
        {
            _unstarted.Add(call);
        }
    }

    private void RunInstead(Call call, Recorded record)
    {
        if (TakeDisplaced(call))
        {
            return;
        }
        Matcher.OnReplaced(call, record);
        _firstReplacedId = Math.Min(_firstReplacedId, record.Id);
        Begin(call, replaced: record);
    }

    /// <summary>The call is new, and gets a record.</summary>
    private void Begin(Call call, Recorded? replaced = null)
    {
        if (replaced is null && TakeDisplaced(call))
        {
            return;
        }
        RecordCanceledBefore(call);
        var began = NewRecord(call) with
        {
            Replaces = replaced?.Id ?? 0,
            Repair = replaced is null ? null : Repairs.TokenFor(call, replaced),
        };
        _events.Add(began);
        Release(call, new(began) { IsClaimed = true });
        _unstarted.Add(call);
    }

    /// <summary>
    /// Gives records to the earlier calls with this name that were canceled without one.
    /// </summary>
    /// <remarks>
    /// A replay makes them again, and they would take the record of this call. Their own records
    /// are optional, because no stored outcome has depended on them.
    /// </remarks>
    private void RecordCanceledBefore(Call call)
    {
        var canceled = _canceled.GetValueOrDefault(call.Topic);
        while (canceled is { Count: > 0 } && canceled.Peek().Number < call.Number)
        {
            var earlier = canceled.Dequeue();
            if (Matcher.IsNew(earlier))
            {
                _events.Add(NewRecord(earlier) with { Optional = true });
            }
        }
    }

    /// <summary>The event that records a new call, with the next id.</summary>
    private JournalEvent NewRecord(Call call)
    {
        Matcher.Keys.MakeUnique(call);
        return new(JournalEvent.Call, ++_last, call.Kind, call.Name, call.Key)
        {
            Place = call.Place,
            After = _position,
            Cause = call.Cause,
            Shape = call.Shape,
            Hint = call.Scope == 0 ? Wire.Optional(call.Captured) : null,
            LateMs = call.LateMs,
            Main = call.Main,
            Optional = call.Optional,
            Work = Wire.Optional(call.Work),
            Args = call.Args,
            Captured = call.Scope == 0 ? null : Wire.Optional(call.Captured),
            Scope = call.Scope,
            Ordered = call.Ordered,
            Timed = call.Timed || (Matcher.Lockstep.IsTimed && !call.Main),
            Twin = call.Twin,
            Child = call.Child,
            Handles = call.Handles ? call.Follows?.Record?.Id ?? 0 : 0,
        };
    }

    private void Release(Call call, Recorded record)
    {
        call.Record = record;
        _held.Remove(call);
        _unplaced.Remove(call);
    }

    private void Warn(MismatchException mismatch) =>
        Warnings.Enqueue(isStrict ? throw mismatch : mismatch);
}
