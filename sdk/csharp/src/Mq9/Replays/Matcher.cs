using Mq9.Runs;

namespace Mq9.Replays;

/// <summary>A call, and a record that can be its own.</summary>
internal readonly record struct Pair(Call Call, Recorded Record);

/// <summary>
/// Whether the function has made all calls that it can without a further outcome.
/// </summary>
internal enum StallKind
{
    None,
    Free,

    /// <summary>A branch may wait for a semaphore, a lock or a thread.</summary>
    Queued,
}

/// <summary>The four rules that decide which record belongs to a call.</summary>
/// <remarks>
/// <code>
/// 1. Equal        a call takes the record with its key, or with its name, arguments and cause
/// 2. ByPosition   a call with other arguments takes the record at its position, if that is certain
/// 3. Blocker      no call runs as a new one while an unclaimed record could be its own
/// 4. Mismatch     otherwise the task pauses
/// </code>
/// Together they keep one invariant: a record goes only to the call that has made it, and that call
/// never runs again. docs/design/replay.md#matching has the reasons, and the limits.
/// </remarks>
internal sealed class Matcher
{
    private readonly Journal _journal;
    private readonly long _lastPhase;
    private readonly Dictionary<(string Kind, string Name, long Scope), long> _highestClaimed = [];

    // A call with each of these names has had the recorded arguments.
    private readonly HashSet<(string Kind, string Name)> _stableNames = [];
    private readonly Dictionary<(Identity, long Cause), Call> _firstEqual = [];
    private readonly HashSet<(Identity, long Cause)> _twins = [];

    // One such call or record was made out of lockstep.
    private readonly HashSet<(Identity, long Cause)> _timed = [];

    // By scope: its latest twin, and the highest position that its calls have received.
    private readonly Dictionary<long, Call> _scopeTwins = [];
    private readonly Dictionary<long, long> _scopePositions = [];

    // The calls that have taken a record that is not equal, by the record's identity.
    private readonly Dictionary<(Identity, long? Cause), Call> _borrowers = [];
    private readonly DisplacedRecords _displaced = new();
    private readonly SuccessfulRetries _retries;

    // How many results each kind, name and scope has from before a corrected input.
    private readonly Dictionary<(string Kind, string Name, long Scope), int> _oldInputCounts = [];

    // The causes whose branches have matched by position.
    private readonly HashSet<long> _settledForks = [];

    // The arguments in which a call has differed from its record, with its kind and name.
    private readonly HashSet<(string Kind, string Name, string Argument)> _varyingArguments = [];

    public Matcher(Journal journal)
    {
        (_journal, Index, Lockstep) = (journal, new(journal), new(journal));
        _retries = new(journal);
        foreach (var record in journal.Records)
        {
            _lastPhase = record.Phase;
            if (!record.IsSaved)
            {
                Keys.Reserve(record);
            }
            if (record.Began.Timed)
            {
                _timed.Add((record.Identity, record.Cause));
            }
            if (record.Began.Twin)
            {
                _twins.Add((record.Identity, record.Cause));
            }
            if (record.HasSucceeded)
            {
                OnSucceeded(record);
            }
            if (journal.HasResultForOldInput(record))
            {
                var topic = (record.Kind, record.Name, record.Scope);
                _oldInputCounts[topic] = _oldInputCounts.GetValueOrDefault(topic) + 1;
            }
        }
    }

    public RecordIndex Index { get; }

    public Lockstep Lockstep { get; }

    public CallKeys Keys { get; } = new();

    /// <summary>The replay has skipped records with no branch queued: the code differs.</summary>
    public bool HasAbandonedRecords { get; set; }

    // Rule 1: equal.

    /// <summary>The record with the key of a call, or with its name, arguments and cause.</summary>
    public Recorded? Equal(Call call)
    {
        if (Index.UnclaimedCount == 0)
        {
            return null;
        }
        var byKey =
            Index.Saved(call)
            ?? Index.WithKey(call, call.Key)
            ?? Index.WithKey(call, $"{call.Input}.0"); // a question of release 0.6
        if (byKey is not null)
        {
            return byKey;
        }
        var record =
            Index.Identical(call) ?? (call.InSequence ? Index.IdenticalInSequence(call) : null);
        if (record is null || Index.HasOlderForm(call, record) || MayBeOfBranch(call))
        {
            return null;
        }
        var mustWait = !call.InSequence && (IsAmbiguous(call, record) || MayGetTwin(call, record));
        return mustWait ? null : record;
    }

    /// <summary>At a stall: the equal record that a call has not taken at once.</summary>
    /// <remarks>
    /// It has waited for a twin, a release has renamed its function, or release 0.7 has recorded
    /// another hint. A sleep is also equal with another duration.
    /// </remarks>
    public Recorded? EqualWithCause(Call call)
    {
        Recorded[] records = [.. Index.WithInputAndCause(call).Take(2)];
        if (records is not [var record, ..] || IsAmbiguous(call, record))
        {
            return null;
        }
        if (!Index.HasFunctionOf(call, record) || Index.HasOlderForm(call, record))
        {
            return null;
        }
        if (record.Captured == call.Captured)
        {
            return record;
        }
        var isCertain = records.Length == 1 || Lockstep.HoldsFor(call, record);

        // A function that is slow to await its call looks like a branch in that run.
        var isUnsure =
            record.Began.Args is null || Call.InBranch == call.Captured + record.Captured;
        var canBeEqual = call.Kind == Kind.Sleep || (isUnsure && CapturedCanAgree(call, record));
        return canBeEqual && isCertain && !call.Shuffled ? record : null;
    }

    /// <summary>
    /// The records that the order of the held calls can assign, whatever their cause.
    /// </summary>
    /// <remarks>
    /// Equal calls start in their recorded order only if one outcome has caused all of them, and
    /// none is missing. If each branch waits for its own added step, those steps decide the order.
    /// </remarks>
    public HashSet<Recorded> ClaimedInOrder(IEnumerable<Call> held)
    {
        HashSet<Recorded> inOrder = [];
        foreach (var calls in Claimants(held))
        {
            var first = calls.Key;
            var count = calls.Count();
            var records = Index.WithArguments(calls.First()).Take(count + 1).ToList();
            var causes = calls.Where(call => call.Scope == 0).Select(call => call.Cause);
            var lacksCall = records.ElementAtOrDefault(count)?.Began.After == first.Began.After;
            if (causes.Distinct().Count() <= 1 && !lacksCall)
            {
                inOrder.UnionWith(records.Take(count));
            }
        }
        return inOrder;
    }

    /// <summary>The held calls that compete with another one for a record, in any scope.</summary>
    public HashSet<Call> Contested(IEnumerable<Call> held) =>
        [.. Claimants(held).Where(calls => calls.Count() > 1).SelectMany(calls => calls)];

    /// <summary>
    /// Groups the held calls by the first record that has their name and arguments.
    /// </summary>
    private IEnumerable<IGrouping<Recorded, Call>> Claimants(IEnumerable<Call> held) =>
        from call in held
        from first in Index.WithArguments(call).Take(1)
        group call by first;

    /// <summary>
    /// For each scope, the latest attempt that has begun a wait which is still open.
    /// </summary>
    public Dictionary<long, int> NewestWaits(IEnumerable<Call> open)
    {
        Dictionary<long, int> attempts = [];
        foreach (var call in open)
        {
            var isWait = call.Kind is Kind.Sleep or Kind.Signal or Kind.Answer or Kind.Result;
            if (!isWait || (call.Record is null && !IsNew(call)))
            {
                continue;
            }
            var attempt =
                call.Record is { } own && own.Id <= _journal.Last ? own.Attempt : int.MaxValue;
            attempts[call.Scope] = Math.Max(attempts.GetValueOrDefault(call.Scope), attempt);
        }
        return attempts;
    }

    /// <summary>
    /// At a stall: the record that differs only in its cause, its scope or its key.
    /// </summary>
    /// <param name="call">A release has changed the code around it, or a pool has moved it.</param>
    /// <param name="inOrder">See <see cref="ClaimedInOrder"/>.</param>
    /// <param name="waits">See <see cref="NewestWaits"/>.</param>
    /// <param name="isQueued">See <see cref="Replay.Stall"/>.</param>
    /// <param name="isContested">Another waiting call competes for the same record.</param>
    public Recorded? EqualElsewhere(
        Call call,
        HashSet<Recorded> inOrder,
        Dictionary<long, int> waits,
        bool isQueued,
        bool isContested
    )
    {
        Recorded[] records = [.. Index.WithArguments(call).Take(2)];
        if (records is not [var record, ..] || IsAmbiguous(call, record) || HasEqualTwin(record))
        {
            return null;
        }
        if (MayBeOfBranch(call))
        {
            return null;
        }
        var second = records.ElementAtOrDefault(1);
        var isDescribed = call.Args.Count > 0 && call.Kind != Kind.Sleep;
        if (isDescribed && (call.Unseen is null || second is null))
        {
            return record;
        }
        if (OwnerMayBeWaiting(call, record, waits))
        {
            return null;
        }

        // Without arguments, only the order can say that the record is not that of another branch.
        var isInLockstep = Lockstep.HoldsFor(call, record);
        var startsInOrder = call.Forked && !call.Shuffled && !record.IsAfterVoid;
        if (startsInOrder && isInLockstep && inOrder.Contains(record))
        {
            return second is null || second.Cause == record.Cause ? record : null;
        }
        var hasRival = isContested || (second is not null && Overlap(record, second));
        var ownerMayBeLate = call.Main && !record.InSequence && !isInLockstep;
        return isQueued || ownerMayBeLate || hasRival ? null : record;
    }

    /// <summary>
    /// Whether a call of the function, without arguments, also fits an older record of a branch.
    /// </summary>
    /// <remarks>
    /// In some clients, a branch that is alone counts as the function itself. So if a release has
    /// changed the cause of the call, the record of the branch and a later one fit equally well.
    /// </remarks>
    private bool MayBeOfBranch(Call call)
    {
        if (call.Args.Count > 0 || !call.Main || Index.Identical(call) is not null)
        {
            return false;
        }
        return Index.IdenticalInSequence(call) is { } own
            && Index.WithArguments(call).FirstOrDefault() is { InSequence: false, Scope: 0 } oldest
            && oldest.Id < own.Id;
    }

    /// <summary>
    /// Whether a release may have put an open wait before the call that has made this record.
    /// </summary>
    /// <remarks>
    /// A stall comes after the running steps, but not after waits, which can take days. Only a skip
    /// in lockstep shows a release: out of lockstep, unchanged code skips records too.
    /// </remarks>
    private bool OwnerMayBeWaiting(Call call, Recorded record, Dictionary<long, int> waits)
    {
        var hasNewerWait = waits.GetValueOrDefault(record.Scope) > record.Attempt;
        return hasNewerWait && HasAbandonedRecords && Lockstep.HoldsFor(call, record);
    }

    /// <summary>
    /// Whether one of these twins has come unchanged. The others have then lost their order.
    /// </summary>
    private bool HasEqualTwin(Recorded record)
    {
        var key = (record.Identity, record.Cause);
        return _twins.Contains(key) && _firstEqual.ContainsKey(key);
    }

    /// <summary>
    /// Twins are equal calls that do different work. Only lockstep tells them apart.
    /// </summary>
    /// <remarks>
    /// It is enough that both runs have made all of them before lockstep ended, because later I/O
    /// cannot change their order. If a further twin comes, <see cref="Usurper"/> finds it.
    /// </remarks>
    private bool IsAmbiguous(Call call, Recorded record)
    {
        var key = TwinKey(call);
        if (!_twins.Contains(key) || Lockstep.HoldsFor(call, record))
        {
            return false;
        }
        var hasTimedTwin = _timed.Contains(key) || _timed.Contains((record.Identity, record.Cause));
        return hasTimedTwin || record.Cause != Index.CauseOf(call);
    }

    /// <summary>
    /// Whether a twin in a scope comes behind a call that a release has added to that scope.
    /// </summary>
    /// <remarks>
    /// All calls in a scope have the scope as their cause, so its twins have only their order. If
    /// each of them waits for its own added call, the ends of those calls decide that order.
    /// </remarks>
    private bool IsDelayedTwin(Call call) =>
        _scopePositions.TryGetValue(call.Scope, out var position)
        && _twins.Contains(TwinKey(call))
        && Index.Identical(call) is { IsSkipped: true } record
        && record.Began.After < position;

    /// <summary>
    /// Whether the first run can have ended before a twin of this record was stored.
    /// </summary>
    /// <remarks>
    /// The call then waits for the stall, when each branch has made its call. It does not wait in
    /// an earlier phase, where a timer could win a race on whose winner the function has acted.
    /// </remarks>
    private bool MayGetTwin(Call call, Recorded record)
    {
        var isBare = call is { Unseen: not null, Args.Count: 0 };
        var isAtEnd = record.Ended is not null && record.Phase == _lastPhase;
        return isBare && call.Forked && isAtEnd && !Lockstep.HoldsFor(call, record);
    }

    private static bool CapturedCanAgree(Call call, Recorded record) =>
        call.Kind == Kind.Sleep || call.Captured is "" || record.Captured is "";

    /// <summary>Whether the second call began before the first had ended.</summary>
    private static bool Overlap(Recorded first, Recorded second) =>
        first.Ended is null || second.Began.After < first.Ended.At;

    // Rule 2: position.

    /// <summary>
    /// Pairs calls that have no equal record with the records at their positions.
    /// </summary>
    /// <remarks>
    /// The calls of a sequence take its records with their name in order. So do the calls that one
    /// outcome has caused in branches, but only if all of them fit.
    /// <paramref name="position"/> is the highest one that the function has received.
    /// </remarks>
    public List<Pair> ByPosition(IEnumerable<Call> calls, long position, StallKind stall)
    {
        var groups = calls
            .Where(call => !call.Exact)
            .GroupBy(Index.OrderKey, (_, group) => group.ToList())
            .Select(group => (Calls: group, InOrder: PairInOrder(group)))
            .ToList();

        // In lockstep, the calls that one outcome causes are recorded together, or not at all.
        var crowded = groups
            .Where(group => group.InOrder.Count < group.Calls.Count)
            .Select(group => group.Calls[0].Cause)
            .ToHashSet();
        List<Pair> pairs = [];
        foreach (var (group, inOrder) in groups)
        {
            var isCrowded = crowded.Contains(group[0].Cause);
            var isCertain =
                inOrder is not []
                && inOrder.TrueForAll(each => Fits(each.Call, each.Record, stall, isCrowded))
                && !RestsOnVarying(inOrder)
                && !MayHaveShifted(group, inOrder, position);
            pairs.AddRange(isCertain ? inOrder : group.Select(Moved).OfType<Pair>());
        }
        return pairs;
    }

    /// <summary>
    /// Whether only arguments that differ in other pairs single out the record of a branch.
    /// </summary>
    /// <remarks>They vary, so they can agree with a foreign record by chance.</remarks>
    private bool RestsOnVarying(List<Pair> pairs)
    {
        if (pairs[0].Call.InSequence)
        {
            return false;
        }
        var peers = Index.PeersOf(pairs[0].Call);
        var varying = pairs.SelectMany(pair => pair.Call.DifferingArguments(pair.Record));
        var names = varying.ToHashSet();
        return pairs.Exists(pair => peers.IsSingledOutOnlyBy(names, pair.Call, pair.Record));
    }

    /// <summary>
    /// Whether these calls can stand at the positions of others, which a release has removed.
    /// </summary>
    /// <remarks>
    /// An argument that varies can single out a foreign record by chance. If the arguments of a
    /// call single out two records, its position chooses between them only if no call is missing.
    /// </remarks>
    private bool MayHaveShifted(List<Call> group, List<Pair> pairs, long position)
    {
        var leftOver = Index.NextInOrder(group[0]).ElementAtOrDefault(group.Count);
        if (leftOver is null || leftOver.Began.After > position || leftOver.IsAfterVoid)
        {
            return false;
        }
        var peers = Index.PeersOf(group[0]);
        return pairs.Exists(pair =>
            peers.SingledOut(pair.Call).Except([pair.Record]).Any(peers.Unclaimed.Contains)
        );
    }

    private List<Pair> PairInOrder(List<Call> calls) =>
        [.. calls.Zip(Index.NextInOrder(calls[0]), (call, record) => new Pair(call, record))];

    private bool Fits(Call call, Recorded record, StallKind stall, bool isCrowded)
    {
        if (call.Optional) // an adapter gives each call its own name
        {
            return true;
        }
        var peers = Index.PeersOf(call);
        var isConfirmed = peers.SingledOut(call).Contains(record);
        var isRefuted = !isConfirmed && peers.UnclaimedSingledOut(call) is not null;
        if (isRefuted || Index.HasOlderForm(call, record) || !HasCertainOrder(call, record))
        {
            return false;
        }
        if (MayBeCorrectedItem(call, record, peers))
        {
            return false;
        }
        if (call.InSequence)
        {
            if (MayBeOfBranch(call))
            {
                return false;
            }
            var isPassed = record.Id < call.Passed;
            return !isPassed && (isConfirmed || !MayFollowOldError(record));
        }
        if (isConfirmed)
        {
            return !MayShareByChance(call, record);
        }
        if (MayBeOvertaken(call, record) && MayBeNewItem(call, record))
        {
            return false;
        }
        var hasNewSibling = isCrowded && call.Forked && peers.IsAlone(record);
        return !hasNewSibling && FitsInBranch(call, record, peers, stall);
    }

    /// <summary>
    /// Whether a new item can have come before the owner, and share a value with its record.
    /// </summary>
    private bool MayShareByChance(Call call, Recorded record)
    {
        var isOwnerLate = (call.Forked && record.IsSkipped) || MayBeOvertaken(call, record);
        return isOwnerLate && IsStable(call) && MayBeNewItem(call, record);
    }

    private bool HasCertainOrder(Call call, Recorded record)
    {
        // Once the order is lost, an answer belongs only to the identical question.
        if (call.Shuffled || (call.Kind == Kind.Answer && !Lockstep.HasKeptOrder(record)))
        {
            return false;
        }
        if (call.InSequence)
        {
            var isChanged = call.DifferingArguments(record) is not [];
            return !(isChanged && Lockstep.MayHaveOtherWinner(call, record));
        }
        return Lockstep.HoldsFor(call, record);
    }

    /// <summary>
    /// Whether a corrected input can have put another item at the position of this record.
    /// </summary>
    private bool MayBeCorrectedItem(Call call, Recorded record, Peers peers)
    {
        if (!_journal.HasResultForOldInput(record))
        {
            return false;
        }
        var hasSeveralItems = _oldInputCounts.GetValueOrDefault(call.Topic) > 1;
        return hasSeveralItems && peers.DiffersInItem(call, record);
    }

    /// <summary>
    /// Whether a finished call may be on the path that an error took before a retry.
    /// </summary>
    private bool MayFollowOldError(Recorded record) =>
        record.IsAfterVoid
        && !_journal.IsCleanupOfRetry(record)
        && _retries.HasEndedBeforeRetry(record);

    /// <summary>
    /// Whether a retry can have let this branch start before the owner of the record.
    /// </summary>
    /// <remarks>
    /// The void error may have started that owner, as a fallback or by freeing a semaphore.
    /// </remarks>
    private bool MayBeOvertaken(Call call, Recorded record) =>
        call.Forked && record.IsAfterVoid && !_journal.DirectlyFollowsCause(record);

    /// <summary>Whether the call differs in an argument that nothing shows to be a token.</summary>
    /// <remarks>
    /// A token has differed in an earlier call with this name. Or several records have its value,
    /// and no such call was equal.
    /// </remarks>
    private bool MayBeNewItem(Call call, Recorded record)
    {
        var peers = Index.PeersOf(call);
        return call.DifferingArguments(record)
            .Where(name => !_varyingArguments.Contains((call.Kind, call.Name, name)))
            .Any(name => IsStable(call) || !peers.IsShared(record, name));
    }

    /// <summary>Whether the position counts although no single argument confirms it.</summary>
    /// <remarks>
    /// Branches can start in the order of a set, and a semaphore then admits other items than in
    /// the first run. Nothing but the arguments shows this.
    /// </remarks>
    private bool FitsInBranch(Call call, Recorded record, Peers peers, StallKind stall)
    {
        if (!Index.HasFunctionOf(call, record))
        {
            return false;
        }
        if (record.Input == call.Input && CapturedCanAgree(call, record))
        {
            return true; // no argument contradicts the position
        }
        if (peers.Size > 1 && !peers.HasParametersOf(call, record))
        {
            return false;
        }
        if (!peers.IsAlone(record))
        {
            var isNamedSubtask =
                call.Kind == Kind.Subtask && stall == StallKind.Free && !IsStable(call);
            return isNamedSubtask || peers.AgreesInItem(call, record);
        }
        if (IsStable(call) && peers.DiffersInItem(call, record))
        {
            return false;
        }
        if (!call.Forked || _settledForks.Contains(record.Cause))
        {
            return true;
        }

        // The owner of the record can still be on its way, or wait for a lock that has admitted
        // only one branch. A stall excludes the first, and records of other branches the second.
        return stall == StallKind.Free || (stall == StallKind.Queued && Index.HasSiblings(record));
    }

    /// <summary>
    /// The record of a call in a branch that a retry has moved to another position.
    /// </summary>
    private Pair? Moved(Call call)
    {
        if (call.InSequence || call.Keyed)
        {
            return null;
        }
        var record = Index.PeersOf(call).UnclaimedSingledOut(call);
        if (record is not { IsAfterVoid: true } || MayBeNewItem(call, record))
        {
            return null;
        }
        return HasCertainOrder(call, record) ? new(call, record) : null;
    }

    private bool IsStable(Call call) => _stableNames.Contains((call.Kind, call.Name));

    // Rule 3: the gate.

    /// <summary>An unclaimed record that could belong to the call. Null: the call is new.</summary>
    public Recorded? Blocker(Call call)
    {
        if (call.Optional || Index.UnclaimedCount == 0)
        {
            return null;
        }
        var rivals = (Index.HasName(call) ? Index.RivalsByName(call) : []).FirstOrDefault(peers =>
            peers.Unclaimed.Count > 0 && !IsOtherCall(call, peers)
        );
        if (rivals is not null)
        {
            return Nearest(call, rivals);
        }
        var renamed = (Index.HasFunction(call) ? Index.RivalsByFunction(call) : [])
            .Where(peers => peers.Unclaimed.Count > 0 && !peers.DiffersFromUnclaimed(call))
            .Where(peers => !IsOtherPath(call, peers))
            .Select(peers => Nearest(call, peers))
            .FirstOrDefault(record => Index.MayBeRenamed(call, record));
        return renamed ?? AbandonedInOtherScope(call);
    }

    /// <summary>A skipped record whose call a release may have moved to another scope.</summary>
    /// <remarks>
    /// Two scopes or keys normally tell calls apart. But renaming a fan-out changes the scope of
    /// each item, and all of them would run again.
    /// </remarks>
    private Recorded? AbandonedInOtherScope(Call call)
    {
        if (!HasAbandonedRecords || call.Kind is not (Kind.Step or Kind.Subtask))
        {
            return null;
        }
        var rivals = Index
            .RivalsInAnyScope(call)
            .FirstOrDefault(peers => peers.FirmCount > 0 && !peers.DiffersFromUnclaimed(call));
        return rivals is null ? null : Nearest(call, rivals);
    }

    /// <summary>
    /// Whether a call can begin without a stall, as no rule can give it a record.
    /// </summary>
    public bool IsNew(Call call)
    {
        if (Index.UnclaimedCount == 0)
        {
            return true;
        }
        var mayBeEqual =
            Index.HasName(call)
            && (Index.WithInputAndCause(call).Any() || Index.WithArguments(call).Any());
        return Index.AtPlace(call) is null && !mayBeEqual && Blocker(call) is null;
    }

    /// <summary>The exceptions of the gate. Each has a reason why records are unclaimed.</summary>
    private bool IsOtherCall(Call call, Peers peers)
    {
        if (call is { Kind: Kind.Answer, Exact: true })
        {
            // A release can reword a question. If that happens again, its text varies in each run.
            // A named approval that the task may have acted on needs a decision instead.
            var isUsedApproval = call.Placed && peers.Unclaimed.Min!.Ended is not null;
            return peers.Unclaimed.Count == 1 && !isUsedApproval;
        }
        if (IsOtherPath(call, peers))
        {
            return true;
        }

        // Another item. Its arguments prove this only if they are known to be the same in each run.
        var hasRecordedCause = peers.HasUnclaimedCause(Index.CauseOf(call));
        var hasJustStarted = call.Forked && !call.MayFollowChildren;
        var repeatsBranch = hasRecordedCause && !hasJustStarted; // it has made another call here
        var isBehindLimiter = Lockstep.HasLimiter && !call.InSequence && !repeatsBranch;
        var isAfterAll = peers.Unclaimed.Max!.Id < call.Passed;
        var hasPassedAll = isAfterAll && (call.InSequence || !repeatsBranch);
        var isReordered = call.Shuffled && !MayCorrectUnclaimed(call, peers);
        var hasOtherOrder = isBehindLimiter || hasPassedAll || isReordered;
        var isStable = IsStable(call) || (call.NamesItem && !Lockstep.MayNameWinner(call));
        var isOtherItem = hasOtherOrder && isStable && peers.DiffersFromUnclaimed(call);
        if (isOtherItem && !MayOwnOvertaken(call, peers))
        {
            return true;
        }

        // Another branch, which continues after its retry, or sleeps while it holds the semaphore.
        var isOtherBranch =
            isBehindLimiter && !hasRecordedCause && peers.UnclaimedSingledOut(call) is null;
        return isOtherBranch && (peers.FirmCount == 0 || call.Kind == Kind.Sleep);
    }

    /// <summary>
    /// Whether these records are fallbacks that a retry can omit, and the call is another one.
    /// </summary>
    /// <remarks>
    /// They have no outcomes, but a call that can be their owner must keep its idempotency key.
    /// They are in sequences, so their owners have a position, whatever their causes are.
    /// </remarks>
    private bool IsOtherPath(Call call, Peers peers)
    {
        if (peers.FallbackCount < peers.Unclaimed.Count)
        {
            return false;
        }
        if (Index.NextInOrder(call).Any() || peers.UnclaimedSingledOut(call) is not null)
        {
            return false;
        }
        var first = peers.Unclaimed.Min!;
        return first.Work != call.Work || call.DifferingArguments(first) is not [];
    }

    /// <summary>
    /// Whether only a retry, and no other item, keeps the call from the record at its position.
    /// </summary>
    private bool MayOwnOvertaken(Call call, Peers peers) =>
        Index.NextInOrder(call).FirstOrDefault() is { } record
        && peers.Unclaimed.Contains(record)
        && MayBeOvertaken(call, record)
        && !peers.DiffersInItem(call, record);

    /// <summary>
    /// Whether the call can be one of these finished steps with a corrected value.
    /// </summary>
    /// <remarks>
    /// The client sees no loop over a set, so it cannot tell that from another order of the items.
    /// </remarks>
    private bool MayCorrectUnclaimed(Call call, Peers peers) =>
        _oldInputCounts.ContainsKey(call.Topic)
        && peers.Unclaimed.Any(_journal.HasResultForOldInput);

    /// <summary>The record that a pause shows, and that an operator's decision concerns.</summary>
    private Recorded Nearest(Call call, Peers peers)
    {
        var inOrder = Index.NextInOrder(call).Take(1).FirstOrDefault(peers.Unclaimed.Contains);
        return peers.UnclaimedSingledOut(call) ?? inOrder ?? peers.Unclaimed.Min!;
    }

    // Rule 4: otherwise pause.

    /// <summary>Says why a call can neither take this record nor run.</summary>
    public static MismatchException Mismatch(Pair blocked)
    {
        var (call, record) = blocked;
        var code =
            record.Name != call.Name ? Difference.Renamed
            : call.Shuffled ? Difference.Shuffled
            : call.DifferingArguments(record) is [] ? Difference.Ambiguous
            : Difference.Changed;
        return MismatchException.Decidable(code, record, call);
    }

    /// <summary>For a call without an equal record: an earlier call that has taken it.</summary>
    public Call? Usurper(Call call)
    {
        if (call.Kind == Kind.Sleep)
        {
            return null;
        }
        var borrower =
            _borrowers.GetValueOrDefault((call.Identity, null))
            ?? _borrowers.GetValueOrDefault((call.Identity, Index.CauseOf(call)));
        if (borrower is not null || !call.Twin)
        {
            return borrower;
        }
        var first = _firstEqual[TwinKey(call)];
        var isReplayed = first.Record is { IsByName: false } && first.Id <= _journal.Last;
        return isReplayed && !Lockstep.HoldsFor(call, first.Record!) ? first : null;
    }

    /// <summary>
    /// Returns a call whose record fits this one better, and better than its own next record.
    /// </summary>
    public Call? WorseBorrower(Call call)
    {
        if (_displaced.CloserTo(call) is not { Record.IsClaimed: true } found)
        {
            return null;
        }
        var own = Index.NextInOrder(call).FirstOrDefault();
        var distance = call.DifferingArguments(found.Record).Length;
        var hasOwnRecord = own is not null && call.DifferingArguments(own).Length <= distance;
        return hasOwnRecord ? null : found.Call;
    }

    /// <summary>
    /// Returns a record that fits this call better than the one that has run in its place.
    /// </summary>
    public Recorded? RetiredForAnother(Call call) =>
        _displaced.CloserTo(call)?.Record is { IsClaimed: false } record ? record : null;

    /// <summary>
    /// Returns a twin that may have the wrong record, because this call does not come.
    /// </summary>
    /// <remarks>
    /// The missing call is another twin, or has preceded the twins of its scope, and so may have
    /// decided their order. Bare calls in a certain order are not marked as twins, but that order
    /// identifies them only if all of them come.
    /// </remarks>
    public Call? MisplacedTwin(Recorded skipped)
    {
        var key = (skipped.Identity, skipped.Cause);
        var first = _firstEqual.GetValueOrDefault(key);
        if (first?.Record is not null && (first.IsBare || _twins.Contains(key)))
        {
            return first;
        }
        var twin = _scopeTwins.GetValueOrDefault(skipped.Scope);
        if (twin?.Record is not { } taken || skipped.Ended is not { } ended)
        {
            return null;
        }
        return ended.At <= taken.Began.After ? twin : null;
    }

    // Events. Only they change the state.

    public void OnCall(Call call)
    {
        Keys.Assign(call);
        if (IsDelayedTwin(call))
        {
            Lockstep.Leave();
        }
        Lockstep.OnCall(call);
        call.Passed = _highestClaimed.GetValueOrDefault(call.Topic);
        if (call.Timed)
        {
            _timed.Add(TwinKey(call));
        }
        if (call is { Unseen: not null, InSequence: false, Keyed: false, Optional: false })
        {
            var key = TwinKey(call);
            _firstEqual.TryAdd(key, call);
            call.Twin |= !Equals(_firstEqual[key].Unseen, call.Unseen);
            if (call.Twin)
            {
                _twins.Add(key);
            }
            if (call.Twin && call.Scope != 0)
            {
                _scopeTwins[call.Scope] = call;
            }
        }
    }

    /// <summary>Notes that a call has received the outcome at this position.</summary>
    public void OnDelivered(Call call, long position)
    {
        if (call.Scope != 0)
        {
            var highest = _scopePositions.GetValueOrDefault(call.Scope);
            _scopePositions[call.Scope] = Math.Max(highest, position);
        }
    }

    public void OnClaimed(Call call, Recorded record)
    {
        Index.Claim(record);
        if (!record.IsRetired)
        {
            var topic = call.Topic;
            _highestClaimed[topic] = Math.Max(_highestClaimed.GetValueOrDefault(topic), record.Id);
        }
        var isEqual = record.Identity == call.Identity;
        var differing = isEqual ? [] : call.DifferingArguments(record);
        _varyingArguments.UnionWith(differing.Select(name => (call.Kind, call.Name, name)));
        if (call.Args.Count > 0 && differing is [])
        {
            _stableNames.Add((call.Kind, call.Name));
        }
        if (call.Forked && !isEqual)
        {
            _settledForks.Add(record.Cause);
        }

        // If the call that fits this record better comes later, the task must pause.
        if (_journal.ReplacedBy(record) is { } replaced)
        {
            _displaced.Add(call, replaced);
        }
        if (record.IsByName || record.IsKeyed || record.IsSaved)
        {
            return;
        }
        var lacksCaptured = record.Input == call.Input && record.Captured is "";
        if (!isEqual && (record.Work != call.Work || !lacksCaptured))
        {
            _borrowers[(record.Identity, null)] = call;
            _displaced.Add(call, record);
        }
        else if (call.Args.Count == 0 && !call.InSequence && record.Cause != Index.CauseOf(call))
        {
            _borrowers[(record.Identity, record.Cause)] = call;
        }
    }

    /// <summary>Notes that an operator has let a call run in place of a record.</summary>
    public void OnReplaced(Call call, Recorded record)
    {
        Index.Retire(record);
        Lockstep.OnDiverged();
        _displaced.Add(call, record);
    }

    /// <summary>
    /// A call has succeeded. If it had failed before, no run enters its handler again.
    /// </summary>
    public void OnSucceeded(Recorded record)
    {
        record.Handlers.FindAll(handler => !handler.IsClaimed).ForEach(Index.Retire);
        _retries.OnSucceeded(record);
    }

    private (Identity, long Cause) TwinKey(Call call) => (call.Identity, Index.CauseOf(call));
}
