package mq9;

import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.HashSet;
import java.util.IdentityHashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.Predicate;
import java.util.stream.IntStream;

/**
 * The four rules that decide which record belongs to a call. No IO. A method returns null if it
 * finds no record, and only those that begin with {@code on} change the state.
 *
 * <ol>
 *   <li>{@link #equal}: a call takes the record with its key, or its name, arguments and cause.
 *   <li>{@link #byPosition}: one with other arguments takes the record at its position, if that is
 *       certain.
 *   <li>{@link #blocker}: no call runs as a new one while an unclaimed record could be its own.
 *   <li>{@link #mismatch}: otherwise the task pauses.
 * </ol>
 *
 * <p>Together they keep one invariant: a record goes only to the call that has made it, and that
 * call never runs again. docs/design/replay.md#matching has the reasons and the limits.
 */
final class CallMatcher {
    record Pair(Call call, Recorded record) {}

    /** Whether the function has made all calls that it can make without a further outcome. */
    enum Stall {
        NONE,
        FREE,
        /** A branch waits for a semaphore, a lock or a thread. */
        QUEUED
    }

    private static final Set<String> WAITS = Set.of(Row.SLEEP, Row.SIGNAL, Row.ANSWER, Row.RESULT);

    final RecordIndex index;
    final Lockstep lockstep;
    final CallKeys keys = new CallKeys();

    /** The replay has skipped records although no branch was queued, so the code has changed. */
    boolean hasAbandonedRecords;

    private final Journal journal;
    private final Map<List<Object>, Long> highestClaimed = new HashMap<>(); // by name and scope
    private final Set<List<String>> stableNames = new HashSet<>(); // a call has had equal arguments
    private final Map<List<Object>, Call> firstEqual = new HashMap<>(); // by identity and cause
    private final Set<List<Object>> twins = new HashSet<>(); // by identity and cause

    /** The identities and causes for which a call or a record was made out of lockstep. */
    private final Set<List<Object>> timed = new HashSet<>();

    /**
     * The calls that have taken another call's record, by the identity of the record that each has
     * taken, and by its cause if only that differs.
     */
    private final Map<List<Object>, Call> borrowers = new HashMap<>();

    private final DisplacedRecords displaced = new DisplacedRecords();

    /** How many results each kind, name and scope has from before a corrected input. */
    private final Map<List<Object>, Integer> oldInputCounts = new HashMap<>();

    /** The arguments in which a call has differed from its record, with its kind and name. */
    private final Set<List<String>> varyingArguments = new HashSet<>();

    /** By scope: its latest twin. */
    private final Map<Long, Call> scopeTwins = new HashMap<>();

    /** By scope: the highest position that its calls have received. */
    private final Map<Long, Long> scopePositions = new HashMap<>();

    private final SuccessfulRetries retries;

    /** The causes whose branches have matched by position. */
    private final Set<Long> settledForks = new HashSet<>();

    private long lastPhase;

    CallMatcher(Journal journal) {
        this.journal = journal;
        this.index = new RecordIndex(journal);
        this.lockstep = new Lockstep(journal);
        this.retries = new SuccessfulRetries(journal);
        for (Recorded record : journal.records) {
            lastPhase = record.phase;
            if (!record.isSaved) {
                keys.reserve(record.began);
            }
            if (record.began.isTimed) {
                timed.add(twinKey(record));
            }
            if (record.began.isTwin) {
                twins.add(twinKey(record));
            }
            if (record.hasSucceeded()) {
                onSucceeded(record);
            }
            if (journal.hasResultForOldInput(record)) {
                List<Object> topic = List.of(record.began.kind, record.began.name, record.scope());
                oldInputCounts.merge(topic, 1, Integer::sum);
            }
        }
    }

    private static Recorded either(Recorded preferred, Recorded other) {
        return preferred != null ? preferred : other;
    }

    // --- Rule 1: equal

    Recorded equal(Call call) {
        if (index.unclaimedCount == 0) {
            return null;
        }
        Recorded questionOfFormat1 = index.withKey(call, call.input + ".0");
        Recorded byKey =
                either(index.saved(call), either(index.withKey(call, call.key), questionOfFormat1));
        if (byKey != null) {
            return byKey;
        }
        Recorded record = index.identical(call);
        if (record == null && call.isInSequence()) {
            record = index.identicalInSequence(call);
        }
        if (record == null || index.hasOlderForm(call, record) || mayBeOfBranch(call)) {
            return null;
        }
        boolean mustWait =
                !call.isInSequence() && (isAmbiguous(call, record) || mayGetTwin(call, record));
        return mustWait ? null : record;
    }

    /**
     * Whether a call of the function, without arguments, also fits an older record of a branch. In
     * some clients, a branch that is alone counts as the function itself. So if a release has
     * changed the cause of the call, the record of the branch and a later one fit equally well.
     */
    private boolean mayBeOfBranch(Call call) {
        if (!call.args.isEmpty() || !call.isMain || index.identical(call) != null) {
            return false;
        }
        Recorded own = index.identicalInSequence(call);
        if (own == null) {
            return false;
        }
        Recorded oldest = index.withArguments(call, 1).stream().findFirst().orElse(own);
        return oldest.began.id < own.began.id && !oldest.isInSequence() && oldest.scope() == 0;
    }

    /**
     * <i>Twins</i> are equal calls that do different work. Only lockstep tells them apart. It is
     * enough that both runs have made all of them before lockstep ended, because later I/O cannot
     * change their order. If a further twin comes, {@link #usurper} finds it.
     */
    private boolean isAmbiguous(Call call, Recorded record) {
        if (!twins.contains(twinKey(call)) || lockstep.holdsFor(call, record)) {
            return false;
        }
        boolean hasTimedTwin = timed.contains(twinKey(call)) || timed.contains(twinKey(record));
        return hasTimedTwin || record.cause != index.causeOf(call);
    }

    /**
     * Whether a twin in a scope comes behind a call that a release has added to that scope. All
     * calls in a scope have the scope as their cause, so its twins have only their order. If each
     * of them waits for its own added call, the ends of those calls decide that order.
     */
    private boolean isDelayedTwin(Call call) {
        Long position = scopePositions.get(call.scope);
        if (position == null || twins.isEmpty() || !twins.contains(twinKey(call))) {
            return false;
        }
        Recorded record = index.identical(call);
        return record != null && record.isSkipped && record.began.after < position;
    }

    /**
     * Whether the first run can have ended before a twin of this record was stored. The call then
     * waits for the stall. By that time, each branch has made its call.
     */
    private boolean mayGetTwin(Call call, Recorded record) {
        boolean isBare = call.unseen != null && call.args.isEmpty();
        boolean isAtEnd = record.ended != null && record.phase == lastPhase;
        return isBare && call.isForked && isAtEnd && !lockstep.holdsFor(call, record);
    }

    /**
     * At a stall: the equal record that a call has not taken at once. It has waited for a twin, a
     * release has renamed its function, or release 0.7 has recorded other captured arguments. A
     * sleep is also equal with another duration.
     */
    Recorded equalWithCause(Call call) {
        List<Recorded> records = index.withInputAndCause(call);
        Recorded record = records.isEmpty() ? null : records.get(0);
        if (record == null
                || isAmbiguous(call, record)
                || !index.hasFunctionOf(call, record)
                || index.hasOlderForm(call, record)) {
            return null;
        }
        if (record.began.captured.equals(call.captured)) {
            return record;
        }
        boolean isCertain = records.size() == 1 || lockstep.holdsFor(call, record);
        boolean canBeEqual =
                call.kind.equals(Row.SLEEP)
                        || (record.began.args == null && mayIgnoreCaptured(call, record));
        return canBeEqual && isCertain && !call.isShuffled ? record : null;
    }

    private static boolean mayIgnoreCaptured(Call call, Recorded record) {
        return call.kind.equals(Row.SLEEP)
                || call.captured.isEmpty()
                || record.began.captured.isEmpty();
    }

    /**
     * The records that the order of the held calls can assign, whatever their cause. Equal calls
     * start in their recorded order only if one outcome has caused all of them, and none is
     * missing. If each branch waits for its own added step, those steps decide the order.
     */
    Set<Recorded> claimedInOrder(Collection<Call> held) {
        Set<Recorded> inOrder = new HashSet<>();
        for (List<Call> calls : claimants(held)) {
            Set<Long> causes = new HashSet<>();
            calls.stream().filter(call -> call.scope == 0).forEach(call -> causes.add(call.cause));
            int count = calls.size();
            List<Recorded> records = index.withArguments(calls.get(0), count + 1);
            long after = records.get(0).began.after;
            boolean lacksCall = records.size() > count && records.get(count).began.after == after;
            if (causes.size() <= 1 && !lacksCall) {
                inOrder.addAll(records.subList(0, Math.min(count, records.size())));
            }
        }
        return inOrder;
    }

    /** The held calls that compete with another one for a record, in any scope. */
    Set<Call> contested(Collection<Call> held) {
        Set<Call> contested = new HashSet<>();
        claimants(held).stream().filter(calls -> calls.size() > 1).forEach(contested::addAll);
        return contested;
    }

    /** Groups the held calls by the first record that has their name and arguments. */
    private Collection<List<Call>> claimants(Collection<Call> held) {
        Map<Recorded, List<Call>> claimants = new HashMap<>();
        for (Call call : held) {
            for (Recorded first : index.withArguments(call, 1)) {
                claimants.computeIfAbsent(first, key -> new ArrayList<>()).add(call);
            }
        }
        return claimants.values();
    }

    /** For each scope, the latest attempt that has begun a wait which is still open. */
    Map<Long, Long> newestWaits(Collection<Call> open) {
        Map<Long, Long> attempts = new HashMap<>();
        for (Call call : open) {
            if (!WAITS.contains(call.kind) || (call.record == null && !isNew(call))) {
                continue;
            }
            boolean isRecorded = call.record != null && call.record.began.id <= journal.last;
            long attempt = isRecorded ? call.record.attempt : Long.MAX_VALUE;
            attempts.merge(call.scope, attempt, Math::max);
        }
        return attempts;
    }

    /**
     * At a stall: the record that differs only in its cause, its scope or its key. A release has
     * changed the code around the call, or a pool has given its item to another thread.
     *
     * @param inOrder the result of {@link #claimedInOrder}
     * @param waits the result of {@link #newestWaits}
     * @param isContested whether another waiting call competes for the same record
     */
    Recorded equalElsewhere(
            Call call,
            Set<Recorded> inOrder,
            Map<Long, Long> waits,
            boolean isQueued,
            boolean isContested) {
        List<Recorded> records = index.withArguments(call, 2);
        if (records.isEmpty() || isAmbiguous(call, records.get(0))) {
            return null;
        }
        Recorded record = records.get(0);
        if (hasEqualTwin(record) || mayBeOfBranch(call)) {
            return null;
        }
        Recorded second = records.size() > 1 ? records.get(1) : null;
        boolean isDescribed = !call.args.isEmpty() && !call.kind.equals(Row.SLEEP);
        if (isDescribed && (call.unseen == null || second == null)) {
            return record;
        }
        if (ownerMayBeWaiting(call, record, waits)) {
            return null;
        }
        // Without arguments, only the order can say that the record is not that of another branch.
        boolean startsInOrder = call.isForked && !call.isShuffled && !record.isAfterVoid;
        boolean isInLockstep = lockstep.holdsFor(call, record);
        if (startsInOrder && isInLockstep && inOrder.contains(record)) {
            return second == null || second.cause == record.cause ? record : null;
        }
        boolean overlaps =
                second != null && (record.ended == null || second.began.after < record.ended.at);
        boolean ownerMayBeLate = call.isMain && !record.isInSequence() && !isInLockstep;
        return isQueued || ownerMayBeLate || isContested || overlaps ? null : record;
    }

    /**
     * Whether a release may have put an open wait before the call that has made this record. A
     * stall comes after the running steps, but not after waits, which can take days. Only a skip in
     * lockstep shows a release: out of lockstep, unchanged code skips records too.
     */
    private boolean ownerMayBeWaiting(Call call, Recorded record, Map<Long, Long> waits) {
        boolean hasNewerWait = waits.getOrDefault(record.scope(), 0L) > record.attempt;
        return hasNewerWait && hasAbandonedRecords && lockstep.holdsFor(call, record);
    }

    /** Whether one of these twins has come unchanged. The others have then lost their order. */
    private boolean hasEqualTwin(Recorded record) {
        return twins.contains(twinKey(record)) && firstEqual.containsKey(twinKey(record));
    }

    // --- Rule 2: position

    /**
     * Pairs calls that have no equal record with the records at their positions. The calls of a
     * sequence take its records with their name in order. So do the calls that one outcome has
     * caused in branches, but only if all of them fit.
     *
     * @param position the highest one that the function has received
     */
    List<Pair> byPosition(Collection<Call> calls, long position, Stall stall) {
        Map<List<Object>, List<Call>> groups = new LinkedHashMap<>();
        for (Call call : calls) {
            if (!call.isExact) {
                groups.computeIfAbsent(index.orderKey(call), missing -> new ArrayList<>())
                        .add(call);
            }
        }
        Map<List<Call>, List<Recorded>> recordsOfGroup = new IdentityHashMap<>();
        // In lockstep, the calls that one outcome causes are recorded together, or not at all.
        Set<Long> crowded = new HashSet<>();
        for (List<Call> group : groups.values()) {
            recordsOfGroup.put(group, index.nextInOrder(group.get(0)).limit(group.size()).toList());
            if (recordsOfGroup.get(group).size() < group.size()) {
                crowded.add(group.get(0).cause);
            }
        }
        List<Pair> pairs = new ArrayList<>();
        for (List<Call> group : groups.values()) {
            List<Recorded> records = recordsOfGroup.get(group);
            boolean isCrowded = crowded.contains(group.get(0).cause);
            List<Pair> inOrder =
                    IntStream.range(0, records.size())
                            .mapToObj(at -> new Pair(group.get(at), records.get(at)))
                            .toList();
            Predicate<Pair> isFit = pair -> fits(pair.call, pair.record, stall, isCrowded);
            boolean allFit = !inOrder.isEmpty() && inOrder.stream().allMatch(isFit);
            if (allFit && !restsOnVarying(inOrder) && !mayHaveShifted(group, inOrder, position)) {
                pairs.addAll(inOrder);
            } else {
                group.stream()
                        .map(call -> new Pair(call, moved(call)))
                        .filter(pair -> pair.record != null)
                        .forEach(pairs::add);
            }
        }
        return pairs;
    }

    /**
     * Whether only arguments that differ in other pairs single out the record of a branch. They
     * vary, so they can agree with a foreign record by chance.
     */
    private boolean restsOnVarying(List<Pair> pairs) {
        Call first = pairs.get(0).call;
        if (first.isInSequence()) {
            return false;
        }
        Set<String> varying = new HashSet<>();
        pairs.forEach(pair -> varying.addAll(pair.call.differingArguments(pair.record)));
        Peers peers = index.peers(first);
        return pairs.stream()
                .anyMatch(pair -> peers.isSingledOutOnlyBy(varying, pair.call, pair.record));
    }

    /**
     * Whether these calls can stand at the positions of others, which a release has removed. An
     * argument that varies can single out a foreign record by chance. If the arguments of a call
     * single out two records, its position chooses between them only if no call is missing.
     */
    private boolean mayHaveShifted(List<Call> group, List<Pair> pairs, long position) {
        Call first = group.get(0);
        Recorded leftOver = index.nextInOrder(first).skip(group.size()).findFirst().orElse(null);
        if (leftOver == null || leftOver.began.after > position || leftOver.isAfterVoid) {
            return false;
        }
        Peers peers = index.peers(first);
        for (Pair pair : pairs) {
            for (Recorded other : peers.singledOut(pair.call)) {
                if (other != pair.record && peers.isUnclaimed(other)) {
                    return true;
                }
            }
        }
        return false;
    }

    private boolean fits(Call call, Recorded record, Stall stall, boolean isCrowded) {
        if (call.isOptional) { // an adapter gives each call its own name
            return true;
        }
        Peers peers = index.peers(call);
        boolean isConfirmed = peers.singledOut(call).contains(record);
        boolean isRefuted = !isConfirmed && peers.unclaimedSingledOut(call) != null;
        if (isRefuted || index.hasOlderForm(call, record) || !hasCertainOrder(call, record)) {
            return false;
        }
        if (mayBeCorrectedItem(call, record, peers)) {
            return false;
        }
        if (call.isInSequence()) {
            if (mayBeOfBranch(call)) {
                return false;
            }
            boolean isPassed = record.began.id < call.passed;
            return !isPassed && (isConfirmed || !mayFollowOldError(record));
        }
        if (isConfirmed) {
            return !mayShareByChance(call, record);
        }
        if (mayBeOvertaken(call, record) && mayBeNewItem(call, record)) {
            return false;
        }
        boolean hasRival = isCrowded && call.isForked && peers.isAlone(record);
        return !hasRival && fitsInBranch(call, record, peers, stall);
    }

    /** Whether a new item can have come before the owner, and share a value with its record. */
    private boolean mayShareByChance(Call call, Recorded record) {
        boolean isOwnerLate = (call.isForked && record.isSkipped) || mayBeOvertaken(call, record);
        return isOwnerLate && isStable(call) && mayBeNewItem(call, record);
    }

    private boolean hasCertainOrder(Call call, Recorded record) {
        if (call.isShuffled) {
            return false;
        }
        if (call.kind.equals(Row.ANSWER) && !lockstep.hasKeptOrder(record)) {
            return false; // once the order is lost, an answer belongs only to the same question
        }
        if (call.isInSequence()) {
            return call.differingArguments(record).isEmpty()
                    || !lockstep.mayHaveOtherWinner(call, record);
        }
        return lockstep.holdsFor(call, record);
    }

    /** Whether a corrected input can have put another item at the position of this record. */
    private boolean mayBeCorrectedItem(Call call, Recorded record, Peers peers) {
        if (!journal.hasResultForOldInput(record)) {
            return false;
        }
        boolean hasSeveralItems = oldInputCounts.getOrDefault(call.topic(), 0) > 1;
        return hasSeveralItems && peers.differsInItem(call, record);
    }

    /** Whether a finished call may belong to the path that an error has taken before a retry. */
    private boolean mayFollowOldError(Recorded record) {
        return record.isAfterVoid
                && !journal.isCleanupOfRetry(record)
                && retries.hasEndedBeforeRetry(record);
    }

    /**
     * Whether a retry can have let this branch start before the owner of the record. The void error
     * may have started that owner, as a fallback or by freeing a semaphore.
     */
    private boolean mayBeOvertaken(Call call, Recorded record) {
        return call.isForked && record.isAfterVoid && !journal.directlyFollowsCause(record);
    }

    /**
     * Whether the call differs in an argument that nothing shows to be a token. A token has
     * differed in an earlier call with this name. Or several records have its value, and no such
     * call was equal.
     */
    private boolean mayBeNewItem(Call call, Recorded record) {
        Peers peers = index.peers(call);
        return call.differingArguments(record).stream()
                .filter(name -> !varyingArguments.contains(List.of(call.kind, call.name, name)))
                .anyMatch(name -> isStable(call) || !peers.isShared(record, name));
    }

    /**
     * Whether the position counts although no single argument confirms it. Branches can start in
     * the order of a set, and a semaphore then admits other items than in the first run. Nothing
     * but the arguments shows this.
     */
    private boolean fitsInBranch(Call call, Recorded record, Peers peers, Stall stall) {
        if (!index.hasFunctionOf(call, record)) {
            return false;
        }
        if (record.input().equals(call.input) && mayIgnoreCaptured(call, record)) {
            return true; // no argument contradicts the position
        }
        if (peers.size() > 1 && !peers.hasParametersOf(call, record)) {
            return false;
        }
        if (!peers.isAlone(record)) {
            boolean isNamedSubtask =
                    call.kind.equals(Row.SUBTASK) && stall == Stall.FREE && !isStable(call);
            return isNamedSubtask || peers.agreesInItem(call, record);
        }
        if (isStable(call) && peers.differsInItem(call, record)) {
            return false;
        }
        if (!call.isForked || settledForks.contains(record.cause)) {
            return true;
        }
        // The owner of the record can still be on its way, or wait for a lock that has admitted
        // only one branch. A stall excludes the first, and records of other branches the second.
        return stall == Stall.FREE || (stall == Stall.QUEUED && index.hasSiblings(record));
    }

    /** Whether an earlier call with this name has had its recorded arguments. */
    private boolean isStable(Call call) {
        return stableNames.contains(List.of(call.kind, call.name));
    }

    /** The record of a call in a branch that a retry has moved to another position. */
    private Recorded moved(Call call) {
        if (call.isInSequence() || call.isKeyed) {
            return null;
        }
        Recorded record = index.peers(call).unclaimedSingledOut(call);
        boolean hasMoved = record != null && record.isAfterVoid && !mayBeNewItem(call, record);
        return hasMoved && hasCertainOrder(call, record) ? record : null;
    }

    // --- Rule 3: the gate

    /** An unclaimed record that could belong to the call. Null: the call is new. */
    Recorded blocker(Call call) {
        if (call.isOptional || index.unclaimedCount == 0) {
            return null;
        }
        if (index.hasName(call)) {
            for (Peers peers : index.rivalsByName(call)) {
                if (!peers.unclaimed.isEmpty() && !isOtherCall(call, peers)) {
                    return nearest(call, peers);
                }
            }
        }
        if (index.hasFunction(call)) {
            for (Peers peers : index.rivalsByFunction(call)) {
                if (peers.unclaimed.isEmpty() || peers.differsFromUnclaimed(call)) {
                    continue;
                }
                Recorded record = nearest(call, peers);
                if (record.began.name.equals(call.name) || isOtherPath(call, peers)) {
                    continue;
                }
                if (index.mayBeRenamed(call, record)) {
                    return record;
                }
            }
        }
        return abandonedInOtherScope(call);
    }

    /**
     * A skipped record whose call a release may have moved to another scope or key. Two scopes or
     * keys normally tell calls apart. But renaming a fan-out changes the scope of each item, and
     * all of them would run again.
     */
    private Recorded abandonedInOtherScope(Call call) {
        if (!hasAbandonedRecords || !List.of(Row.STEP, Row.SUBTASK).contains(call.kind)) {
            return null;
        }
        for (Peers peers : index.rivalsInAnyScope(call)) {
            if (peers.firmCount > 0 && !peers.differsFromUnclaimed(call)) {
                return nearest(call, peers);
            }
        }
        return null;
    }

    /** The exceptions of the gate. Each needs a reason why these records are still unclaimed. */
    private boolean isOtherCall(Call call, Peers peers) {
        if (call.kind.equals(Row.ANSWER) && call.isExact) {
            // A release can reword a question. If that happens again, its text varies in each run.
            // A named approval that the task may have acted on needs a decision instead.
            boolean isUsedApproval =
                    call.isPlaced && peers.unclaimed.firstEntry().getValue().ended != null;
            return peers.unclaimed.size() == 1 && !isUsedApproval;
        }
        if (isOtherPath(call, peers)) {
            return true;
        }
        // Another item. Its arguments prove this only if they are known to be the same in each run.
        boolean hasRecordedCause = peers.hasUnclaimedCause(index.causeOf(call));
        boolean repeatsBranch = hasRecordedCause && !call.isForked; // it has made another call here
        boolean isBehindLimiter = lockstep.hasLimiter && !call.isInSequence() && !repeatsBranch;
        boolean isAfterAll = peers.unclaimed.lastKey() < call.passed;
        boolean hasPassedAll = isAfterAll && (call.isInSequence() || !repeatsBranch);
        boolean isReordered = call.isShuffled && !mayCorrectUnclaimed(call, peers);
        boolean hasOtherOrder = isBehindLimiter || hasPassedAll || isReordered;
        boolean isStable = isStable(call) || (call.namesItem && !lockstep.mayNameWinner(call));
        boolean isOtherItem = hasOtherOrder && isStable && peers.differsFromUnclaimed(call);
        if (isOtherItem && !mayOwnOvertaken(call, peers)) {
            return true;
        }
        // Another branch, which continues after its retry, or sleeps while it holds the semaphore.
        boolean isOtherBranch =
                isBehindLimiter && !hasRecordedCause && peers.unclaimedSingledOut(call) == null;
        return isOtherBranch && (peers.firmCount == 0 || call.kind.equals(Row.SLEEP));
    }

    /**
     * Whether these records are fallbacks that a retry can omit, and the call is another one. They
     * have no outcomes, but a call that can be their owner must keep its idempotency key. They are
     * in sequences, so their owners have a position, whatever their causes are.
     */
    private boolean isOtherPath(Call call, Peers peers) {
        if (peers.fallbackCount < peers.unclaimed.size()) {
            return false;
        }
        boolean hasPosition = index.nextInOrder(call).findFirst().isPresent();
        if (hasPosition || peers.unclaimedSingledOut(call) != null) {
            return false;
        }
        Recorded first = peers.unclaimed.firstEntry().getValue();
        return !first.began.work.equals(call.work) || !call.differingArguments(first).isEmpty();
    }

    /** Whether only a retry, and no other item, keeps the call from the record at its position. */
    private boolean mayOwnOvertaken(Call call, Peers peers) {
        Recorded record = index.nextInOrder(call).findFirst().orElse(null);
        if (record == null || !peers.isUnclaimed(record)) {
            return false;
        }
        return mayBeOvertaken(call, record) && !peers.differsInItem(call, record);
    }

    /**
     * Whether the call can be one of these finished steps with a corrected value. The client sees
     * no loop over a set, so it cannot tell that from another order of the items.
     */
    private boolean mayCorrectUnclaimed(Call call, Peers peers) {
        return oldInputCounts.containsKey(call.topic())
                && peers.unclaimed.values().stream().anyMatch(journal::hasResultForOldInput);
    }

    /** The record that a pause shows, and that the decision of an operator concerns. */
    private Recorded nearest(Call call, Peers peers) {
        Recorded inOrder =
                index.nextInOrder(call).findFirst().filter(peers::isUnclaimed).orElse(null);
        return either(
                peers.unclaimedSingledOut(call),
                either(inOrder, peers.unclaimed.firstEntry().getValue()));
    }

    /** Whether a call can begin without a stall, because no rule can give it a record. */
    boolean isNew(Call call) {
        if (index.unclaimedCount == 0) {
            return true;
        }
        boolean mayBeEqual =
                index.hasName(call)
                        && !(index.withInputAndCause(call).isEmpty()
                                && index.withArguments(call, 1).isEmpty());
        return index.atPlace(call) == null && !mayBeEqual && blocker(call) == null;
    }

    // --- Rule 4: otherwise pause

    /** Why a call can neither take this record nor run. */
    Mismatch mismatch(Call call, Recorded record) {
        Mismatch.Code code;
        if (!record.began.name.equals(call.name)) {
            code = Mismatch.Code.RENAMED;
        } else if (call.isShuffled) {
            code = Mismatch.Code.SHUFFLED;
        } else {
            code =
                    call.differingArguments(record).isEmpty()
                            ? Mismatch.Code.AMBIGUOUS
                            : Mismatch.Code.CHANGED;
        }
        return Mismatch.decidable(code, record, call);
    }

    /** For a call without an equal record: an earlier call that has taken its record, or null. */
    Call usurper(Call call) {
        if (call.kind.equals(Row.SLEEP)) {
            return null;
        }
        Call borrower = borrowers.getOrDefault(call.identity(), borrowers.get(twinKey(call)));
        if (borrower != null) {
            return borrower;
        }
        Call first = firstEqual.get(twinKey(call));
        if (first == null || first.record == null || !call.isTwin) {
            return null;
        }
        boolean isReplayed = first.record.began.id <= journal.last && !first.record.isByName;
        return isReplayed && !lockstep.holdsFor(call, first.record) ? first : null;
    }

    /** A call whose record fits this one better, and better than its own next record. Or null. */
    Call worseBorrower(Call call) {
        DisplacedRecords.Displacement found = displaced.closerTo(call);
        if (found == null || !found.record().isClaimed) {
            return null;
        }
        Recorded own = index.nextInOrder(call).findFirst().orElse(null);
        int distance = call.differingArguments(found.record()).size();
        boolean hasOwnRecord = own != null && call.differingArguments(own).size() <= distance;
        return hasOwnRecord ? null : found.call();
    }

    /** A record that fits this call better than the one that has run in its place, or null. */
    Recorded retiredForAnother(Call call) {
        DisplacedRecords.Displacement found = displaced.closerTo(call);
        return found == null || found.record().isClaimed ? null : found.record();
    }

    /**
     * A twin that may have the wrong record, because this call does not come, or null. The missing
     * call is another twin, or has preceded the twins of its scope, and so may have decided their
     * order.
     */
    Call misplacedTwin(Recorded skipped) {
        Call first = firstEqual.get(twinKey(skipped));
        if (twins.contains(twinKey(skipped)) && first != null && first.record != null) {
            return first;
        }
        Call twin = scopeTwins.get(skipped.scope());
        if (twin == null || twin.record == null || skipped.ended == null) {
            return null;
        }
        return skipped.ended.at <= twin.record.began.after ? twin : null;
    }

    // --- Events

    void onCall(Call call) {
        keys.assign(call);
        if (isDelayedTwin(call)) {
            lockstep.leave();
        }
        lockstep.onCall(call);
        call.passed = highestClaimed.getOrDefault(call.topic(), 0L);
        if (call.isTimed) {
            timed.add(twinKey(call));
        }
        if (call.unseen != null && !(call.isInSequence() || call.isKeyed || call.isOptional)) {
            Call first = firstEqual.putIfAbsent(twinKey(call), call);
            call.isTwin = first != null && first.unseen != call.unseen;
            if (call.isTwin) {
                twins.add(twinKey(call));
            }
            if (call.isTwin && call.scope != 0) {
                scopeTwins.put(call.scope, call);
            }
        }
    }

    /** Notes that a call has received the outcome at this position. */
    void onDelivered(Call call, long position) {
        if (call.scope != 0) {
            scopePositions.merge(call.scope, position, Math::max);
        }
    }

    List<Object> twinKey(Call call) {
        return List.of(call.identity(), index.causeOf(call));
    }

    private static List<Object> twinKey(Recorded record) {
        return List.of(record.identity(), record.cause);
    }

    void onClaimed(Call call, Recorded record) {
        index.claim(record);
        if (!record.isRetired) {
            highestClaimed.merge(call.topic(), record.began.id, Math::max);
        }
        boolean isEqual = record.identity().equals(call.identity());
        List<String> differing = isEqual ? List.of() : call.differingArguments(record);
        differing.forEach(name -> varyingArguments.add(List.of(call.kind, call.name, name)));
        if (!call.args.isEmpty() && differing.isEmpty()) {
            stableNames.add(List.of(call.kind, call.name));
        }
        if (call.isForked && !isEqual) {
            settledForks.add(record.cause);
        }
        // If the call that fits this record better comes later, the task must pause.
        Recorded replaced = journal.replacedBy(record);
        if (replaced != null) {
            displaced.add(call, replaced);
        }
        if (record.isByName || record.isKeyed() || record.isSaved) {
            return;
        }
        boolean lacksCaptured =
                record.input().equals(call.input) && record.began.captured.isEmpty();
        boolean hasOtherWork = !record.began.work.equals(call.work);
        if (!isEqual && (hasOtherWork || !lacksCaptured)) {
            borrowers.put(record.identity(), call);
            displaced.add(call, record);
        } else if (call.args.isEmpty()
                && !call.isInSequence()
                && record.cause != index.causeOf(call)) {
            borrowers.put(twinKey(record), call);
        }
    }

    /** Notes that an operator has let a call run in place of a record. */
    void onReplaced(Call call, Recorded record) {
        index.retire(record);
        lockstep.onDiverged();
        displaced.add(call, record);
    }

    /** A call has succeeded. If it had failed before, no run enters its handler again. */
    void onSucceeded(Recorded record) {
        record.handlers.stream().filter(handler -> !handler.isClaimed).forEach(index::retire);
        retries.onSucceeded(record);
    }
}
