package mq9;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Comparator;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Optional;
import java.util.Queue;
import java.util.Set;
import java.util.TreeMap;
import java.util.function.Function;
import java.util.stream.Stream;
import mq9.CallMatcher.Pair;
import mq9.CallMatcher.Stall;
import mq9.Mismatch.Code;
import mq9.Repairs.Decision;

/**
 * The state machine of one run: calls and outcomes in, "execute" and "deliver" out. No IO, no clock
 * and no lock.
 *
 * <p>A call is <i>held</i> until it has a record. It takes an equal one at once, one at its
 * position when the function has settled, and any other only at a stall. Or it passes the gate, and
 * gets a new one. It is <i>open</i> until the function has received its outcome, or has canceled
 * it.
 *
 * <p>Each method can throw a {@link Mismatch}, which pauses the task.
 * sdk/conformance/vectors/replay.json has the scenarios of all clients.
 */
final class Replay {
    /** The time until the first stall, for code outside steps that was quick in the first run. */
    private static final long FIRST_STALL_MS = 1000;

    private static final long NEXT_STALL_MS = 20; // the order is lost already

    final Queue<Mismatch> warnings = new ArrayDeque<>(); // the client takes them
    final Set<Call> open = new LinkedHashSet<>(); // neither delivered nor dropped
    Journal journal;
    CallMatcher matcher;

    private final boolean isStrict;
    private final String version;
    private final List<JournalEvent> events;
    private final Set<Call> held = new LinkedHashSet<>(); // without a record
    private final Set<Call> unplaced = new LinkedHashSet<>(); // held; position not tried yet
    private final Set<Call> unstarted =
            new LinkedHashSet<>(); // with a record, but without an outcome
    private final NavigableMap<Long, Call> outcomes = new TreeMap<>(); // by position
    private final Set<Call> unstored = new HashSet<>();
    private final Set<Call> undropped = new LinkedHashSet<>(); // the first run has canceled them

    /** The finished records whose equal calls were canceled while they were held. */
    private final List<Recorded> withheld = new ArrayList<>();

    /** The calls that were canceled while they were held: by topic, and then by number. */
    private final Map<List<Object>, NavigableMap<Long, Call>> canceled = new HashMap<>();

    private final Repairs repairs;
    private final Map<String, Boolean> patches = new LinkedHashMap<>();

    private final Queue<Recorded> expected = new ArrayDeque<>();
    private final long lastAfter;
    long position; // the highest one that the function has received
    private long last;
    private long callCount;
    private boolean hasStalled;
    private Retries retries = new Retries();
    private long firstReplacedId; // of a record in whose place an operator has let a call run

    /** Creates a replay. With {@code isStrict}, each warning is thrown. */
    Replay(Journal journal, boolean isStrict, String version) {
        this.journal = journal;
        this.matcher = new CallMatcher(journal);
        this.isStrict = isStrict;
        this.repairs = new Repairs(journal.repairs);
        this.firstReplacedId =
                journal.records.stream()
                        .mapToLong(each -> each.began.replaces)
                        .filter(id -> id != 0)
                        .min()
                        .orElse(journal.last + 1);
        this.version = version;
        this.events = new ArrayList<>(journal.unwritten);
        this.last = journal.last;
        this.lastAfter =
                journal.records.stream().mapToLong(each -> each.began.after).max().orElse(0);
        if (!version.equals(journal.version)) {
            events.add(JournalEvent.marked(last, version));
        }
        journal.records.stream()
                .filter(each -> each.isRequired)
                .sorted(Comparator.comparingLong(each -> each.began.after))
                .forEach(expected::add);
    }

    // --- From the function
    // ------------------------------------------------------------------------------------------

    void call(Call call) {
        call.number = ++callCount;
        matcher.onCall(call);
        retries.onCall(call);
        open.add(call);
        held.add(call);
        Recorded record = matcher.equal(call);
        if (record != null) {
            takeEqual(call, record);
            return;
        }
        checkNotTaken(matcher.usurper(call));
        if (takeDisplaced(call)) {
            return;
        }
        if (matcher.index.unclaimedCount > 0) {
            unplaced.add(call);
        }
        if (call.isTwin && call.isTimed && call.args.isEmpty() && journal.records.isEmpty()) {
            warn(new Mismatch(Code.AMBIGUOUS, null, call)); // a replay of this run would pause
        }
    }

    /** The function cancels an open call. {@code lateMs} is not 0 if no outcome has caused this. */
    void drop(Call call, long lateMs) {
        List.of(open, held, unplaced, unstarted, undropped).forEach(each -> each.remove(call));
        Recorded record = call.record;
        if (record == null) {
            Recorded equal = matcher.index.identical(call);
            if (equal != null && equal.ended != null && equal.dropped == null) {
                withheld.add(equal);
            }
            if (!call.isKeyed) {
                canceled.putIfAbsent(call.topic(), new TreeMap<>());
                canceled.get(call.topic()).put(call.number, call);
            }
            return;
        }
        retries.onDropped(call);
        if (record.dropped == null) {
            boolean wasReceived = record.ended != null && record.ended.at <= lastAfter;
            boolean recurs = record.repeatsVoidDrop(position, journal.last);
            if (record.isRequired && wasReceived && !recurs) {
                throw new Mismatch(Code.CANCELED, record, call);
            }
            record.dropped = new JournalEvent(JournalEvent.DROP, record.began.id);
            record.dropped.after = position;
            record.dropped.lateMs = lateMs;
            events.add(record.dropped);
        }
    }

    /**
     * Pauses if the function goes on without an outcome that this replay has withheld.
     *
     * <p>The wait for a twin has let a timeout win, whose fallback would follow a finished step.
     * The cancellation alone is no reason to pause: an error of a sibling causes one too.
     */
    private void checkWithheld() {
        for (Recorded record : withheld) {
            if (record.isRequired && !record.isClaimed) {
                throw new Mismatch(Code.CANCELED, record, null);
            }
        }
    }

    /**
     * Whether the task takes the patched code. It does not if it has passed this point without the
     * marker.
     */
    boolean patched(String name) {
        if (!patches.containsKey(name)) {
            boolean isRecorded = journal.patches.containsKey(name);
            patches.put(name, isRecorded || !isBehind());
            if (patches.get(name) && !isRecorded) {
                events.add(JournalEvent.patched(name, position));
            }
        }
        return patches.get(name);
    }

    /** Whether an earlier run has come further. */
    boolean isBehind() {
        for (int index = journal.records.size() - 1;
                index >= 0 && position <= journal.last;
                index--) {
            Recorded record = journal.records.get(index);
            boolean isSkipped = record.isSaved && matcher.index.hasReadSnapshot;
            if (!record.isClaimed && !isSkipped && record.began.after >= position) {
                return true;
            }
        }
        return false;
    }

    // --- From the work of a call
    // ------------------------------------------------------------------------------------

    /** The next row belongs to this call. */
    void wrote(Call call) {
        events.add(new JournalEvent(JournalEvent.ROW, call.record.began.id));
    }

    /** A call has its outcome. This one and all later ones wait for {@link #stored}. */
    void end(Call call, boolean isError, boolean isFinal) {
        call.record.ended = JournalEvent.ended(call.record.began.id, ++last, isError, isFinal);
        events.add(call.record.ended);
        unstored.add(call);
        outcomes.put(last, call);
        if (!isError) {
            matcher.onSucceeded(call.record);
        }
    }

    void stored(Call call) {
        unstored.remove(call);
    }

    boolean hasEvents() {
        return !events.isEmpty();
    }

    /**
     * The field {@code order} of the next row. The client stores rows in the order of these calls.
     */
    List<JournalEvent> takeEvents() {
        List<JournalEvent> taken = List.copyOf(events);
        events.clear();
        return taken;
    }

    // --- Decisions
    // --------------------------------------------------------------------------------------------------

    /** The calls whose work begins now. Nothing begins before the journal is used up. */
    List<Call> toExecute() {
        long next = nextOutcome();
        boolean isReplaying = next != 0 && next <= journal.last;
        if (isReplaying || missing() != null || !undropped.isEmpty()) {
            return List.of();
        }
        for (Call call : List.copyOf(held)) {
            boolean awaitsPosition = unplaced.contains(call) && matcher.index.hasName(call);
            if (!awaitsPosition && matcher.isNew(call)) {
                begin(call);
            }
        }
        List<Call> starting = List.copyOf(unstarted);
        unstarted.clear();
        return starting;
    }

    /**
     * The call that gets its outcome now, or null. The function must have reacted to the previous
     * one.
     */
    Call toDeliver() {
        if (!unplaced.isEmpty()) {
            takePositions();
        }
        long next = nextOutcome();
        if (next == 0 || isBlocked(next) || unstored.contains(outcomes.get(next))) {
            return null;
        }
        Call call = outcomes.remove(next);
        position = Math.max(position, next);
        open.remove(call);
        retries.onDelivered(call);
        matcher.onDelivered(call, next);
        return call;
    }

    /**
     * If there is nothing to execute or deliver: the silence after which the client calls {@link
     * #stall}. 0: never.
     */
    long patienceMs() {
        boolean holdsCalls = !held.isEmpty() || !unstarted.isEmpty() || !undropped.isEmpty();
        boolean holdsOutcome = nextOutcome() != 0 && missing() != null;
        if (!holdsCalls && !holdsOutcome) {
            return 0;
        }
        return (hasStalled ? NEXT_STALL_MS : FIRST_STALL_MS) + 2 * lateMs();
    }

    /** How long the first run has needed for the calls and cancellations that are due. */
    long lateMs() {
        Stream<JournalEvent> drops =
                undropped.stream()
                        .map(each -> each.record.dropped)
                        .filter(each -> each.after <= position);
        Stream<JournalEvent> due =
                expected.stream()
                        .takeWhile(each -> each.began.after <= position)
                        .filter(each -> each.isRequired && !each.isClaimed)
                        .map(each -> each.began);
        return Stream.concat(drops, due).mapToLong(each -> each.lateMs).max().orElse(0);
    }

    /**
     * The expected call does not come. Takes the least doubtful way forward, or pauses.
     *
     * @param isQueued a branch waits for a semaphore, a lock or a thread, or the client cannot tell
     */
    void stall(boolean isQueued) {
        hasStalled = true;
        matcher.lockstep.hasLimiter |= isQueued;
        unplaced.clear();
        for (JournalEvent patch : journal.patches.values()) {
            if (!patches.containsKey(patch.name) && patch.after == position) {
                throw new Mismatch(Code.PATCH, missing(), firstOf(held), patch.name);
            }
        }
        long next = nextOutcome();
        if (takeAtStall(next, isQueued)) {
            return;
        }
        boolean hasSkipped = skipExpected(next == 0 ? last + 1 : next, isQueued);
        // The skip can have made a record a blocker, about which an operator has decided.
        if (next == 0 && !obeyDecisions(isQueued)) {
            passGate(isQueued);
        }
        if (!undropped.isEmpty() && !hasSkipped) {
            throw new Mismatch(Code.CANCELED, firstOf(undropped).record, null);
        }
    }

    /** The first call that the function must still make, or null. */
    Recorded missing() {
        while (!expected.isEmpty() && (expected.peek().isClaimed || !expected.peek().isRequired)) {
            expected.remove();
        }
        return expected.peek();
    }

    private static Call firstOf(Set<Call> some) {
        return some.isEmpty() ? null : some.iterator().next();
    }

    /** Returns the position of the next outcome, or 0. */
    long nextOutcome() {
        while (!outcomes.isEmpty() && !open.contains(outcomes.firstEntry().getValue())) {
            outcomes.pollFirstEntry();
        }
        return outcomes.isEmpty() ? 0 : outcomes.firstKey();
    }

    /** Whether a call or a cancellation that has preceded this outcome is missing. */
    private boolean isBlocked(long at) {
        return at > journal.lastSaved
                && (lacksCall(at)
                        || undropped.stream().anyMatch(each -> each.record.dropped.after < at));
    }

    private boolean lacksCall(long at) {
        return missing() != null && missing().began.after < at;
    }

    // --- Matching

    private void takePositions() {
        List<Call> calls = new ArrayList<>(unplaced);
        unplaced.clear();
        takeEach(calls, call -> call.isMain ? matcher.index.atPlace(call) : null);
        calls.removeIf(call -> !held.contains(call));
        takePairs(matcher.byPosition(calls, position, Stall.NONE));
    }

    /** Gives records to held calls, by the first rule that finds any. Returns whether one has. */
    private boolean takeAtStall(long next, boolean isQueued) {
        Stall stall = isQueued ? Stall.QUEUED : Stall.FREE;
        boolean hasTaken =
                takeEach(held, matcher::equalWithCause)
                        || takeEach(held, matcher.index::atPlace)
                        || takePairs(matcher.byPosition(held, position, stall))
                        || obeyDecisions(isQueued);
        if (hasTaken) {
            return true;
        }
        // Out of lockstep, the other branches first get their outcomes, and claim their records.
        if (next != 0 && isBlocked(next) && matcher.lockstep.isTimed) {
            return false;
        }
        Set<Call> contested = matcher.contested(held);
        Set<Recorded> inOrder = matcher.claimedInOrder(held);
        Map<Long, Long> waits = matcher.newestWaits(open);
        return takeEach(
                held,
                call -> {
                    boolean isContested = contested.contains(call);
                    return matcher.equalElsewhere(call, inOrder, waits, isQueued, isContested);
                });
    }

    private boolean takeEach(Collection<Call> calls, Function<Call, Recorded> find) {
        int count = held.size();
        for (Call call : List.copyOf(calls)) {
            take(call, find.apply(call));
        }
        return held.size() < count;
    }

    private boolean takePairs(List<Pair> pairs) {
        int count = held.size();
        pairs.forEach(pair -> take(pair.call(), pair.record()));
        return held.size() < count;
    }

    /**
     * Pauses for a call that can own a displaced record: {@code run} has said that another call
     * does not own it, and not that nobody does. Returns whether {@code accept} has given it the
     * record. A call is checked again before it begins, because a sibling can displace its record
     * meanwhile.
     */
    private boolean takeDisplaced(Call call) {
        checkNotTaken(matcher.worseBorrower(call));
        Recorded record = matcher.retiredForAnother(call);
        if (record == null) {
            return false;
        }
        Decision decision = repairs.find(call, record);
        if (decision == Decision.NONE) {
            throw matcher.mismatch(call, record);
        }
        if (decision == Decision.ACCEPT) {
            claim(call, record);
        }
        return decision == Decision.ACCEPT;
    }

    /** Pauses for a call that has a foreign record, unless an operator has accepted that. */
    private void checkNotTaken(Call usurper) {
        if (usurper != null && repairs.find(usurper, usurper.record) != Decision.ACCEPT) {
            throw Mismatch.decidable(Code.TAKEN, usurper.record, usurper);
        }
    }

    private void takeEqual(Call call, Recorded record) {
        boolean isTwinToRun =
                call.unseen != null && !call.isKeyed && repairs.find(call, record) == Decision.RUN;
        if (isTwinToRun) {
            runInstead(call, record);
        } else {
            claim(call, record);
        }
    }

    /** A rule has paired a call with a record that is not equal in everything, or with null. */
    private void take(Call call, Recorded record) {
        if (record == null || record.isClaimed) {
            return;
        }
        Decision decision = repairs.find(call, record);
        if (decision == Decision.RUN) {
            runInstead(call, record);
            return;
        }
        boolean hasOtherInput =
                !record.input().equals(call.input) && !(call.isKeyed && record.isKeyed());
        if (hasOtherInput
                && decision != Decision.ACCEPT
                && !call.differingArguments(record).isEmpty()) {
            warn(Mismatch.decidable(Code.CHANGED, record, call));
        }
        claim(call, record);
    }

    /** Applies what an operator has decided about the calls that would pause the task. */
    private boolean obeyDecisions(boolean isQueued) {
        int count = held.size();
        for (Call call : repairs.isEmpty() ? List.<Call>of() : List.copyOf(held)) {
            Recorded record = matcher.blocker(call);
            if (record == null) {
                continue;
            }
            Decision decision = repairs.find(call, record, isOnlyClaimant(call, record, isQueued));
            if (decision == Decision.ACCEPT) {
                claim(call, record);
            } else if (decision == Decision.RUN) {
                runInstead(call, record);
            }
        }
        return held.size() < count;
    }

    /** Whether nothing suggests that the blocker of a call belongs to a queued branch. */
    private boolean isOnlyClaimant(Call call, Recorded record, boolean isQueued) {
        boolean isSingledOut = matcher.index.peers(call).singledOut(call).contains(record);
        return call.isInSequence() || isSingledOut || !isQueued;
    }

    /**
     * Whether a skip would pass over the outcome of this call, which a release has changed. Later
     * outcomes would then win the races that this call has won in the first run. The record of a
     * renamed step could also go to a later call that still has the old name.
     */
    private boolean wouldOvertake(Pair blocked, long at, boolean isQueued) {
        Call call = blocked.call();
        Recorded record = blocked.record();
        if (record.ended == null || record.isAfterVoid || record.began.after >= at) {
            return false;
        }
        boolean isOnlyClaimant = isOnlyClaimant(call, record, isQueued);
        if (!record.began.name.equals(call.name)) {
            // Out of lockstep, a semaphore can have admitted another item with a name of its own.
            return isOnlyClaimant || matcher.lockstep.holdsFor(call, record);
        }
        return isOnlyClaimant && !call.differingArguments(record).isEmpty();
    }

    /** Stops waiting for the calls before this position. Their records stay available. */
    private boolean skipExpected(long at, boolean isQueued) {
        if (!lacksCall(at)) {
            return false;
        }
        checkWithheld();
        Recorded first = missing();
        List<Pair> blocked = blocked();
        boolean overtakes = blocked.stream().anyMatch(each -> wouldOvertake(each, at, isQueued));
        if (!blocked.isEmpty() && (isStrict || overtakes)) { // an operator can decide this one
            throw matcher.mismatch(blocked.get(0).call(), blocked.get(0).record());
        }
        // A call that has run in place of a record cannot give its outcome in the recorded order.
        if (first.began.after < firstReplacedId) {
            warn(
                    held.isEmpty()
                            ? new Mismatch(Code.MISSING, first, firstOf(open))
                            : new Mismatch(Code.ADDED, first, firstOf(held)));
        }
        matcher.lockstep.onDiverged();
        matcher.hasAbandonedRecords |= !isQueued;
        if (isQueued && !first.began.isMain) {
            matcher.lockstep.leave();
        }
        while (lacksCall(at)) {
            checkNotTaken(matcher.misplacedTwin(missing()));
            missing().isSkipped = true;
            missing().isRequired = false;
        }
        return true;
    }

    /** Returns the held calls that an unclaimed record blocks, each with that record. */
    private List<Pair> blocked() {
        return held.stream()
                .map(call -> new Pair(call, matcher.blocker(call)))
                .filter(pair -> pair.record() != null)
                .toList();
    }

    /**
     * No outcome is left to deliver. Begins the new calls, or pauses. The owner of a blocking
     * record may wait for a step that holds a semaphore, or runs again. Then the other calls go
     * first, and the task pauses only if that does not help.
     */
    private void passGate(boolean isQueued) {
        Pair blocked = blocked().stream().findFirst().orElse(null);
        if (blocked == null || isQueued || blocked.record().isAfterVoid) {
            held.stream()
                    .filter(call -> matcher.blocker(call) == null)
                    .toList()
                    .forEach(this::begin);
            if (blocked == null
                    || !unstarted.isEmpty()
                    || open.stream().anyMatch(Replay::isRunningStep)) {
                return;
            }
        }
        throw matcher.mismatch(blocked.call(), blocked.record());
    }

    private static boolean isRunningStep(Call call) {
        return call.kind.equals(Row.STEP)
                && !call.isDecision
                && call.record != null
                && call.record.ended == null
                && call.record.dropped == null;
    }

    private void claim(Call call, Recorded record) {
        matcher.onClaimed(call, record);
        release(call, record);
        if (record.dropped != null && !record.isByName && !record.began.isOptional) {
            undropped.add(call);
        } else if (record.ended != null) {
            outcomes.put(record.ended.at, call);
        } else {
            unstarted.add(call);
        }
    }

    private void runInstead(Call call, Recorded replaced) {
        if (takeDisplaced(call)) {
            return;
        }
        matcher.onReplaced(call, replaced);
        firstReplacedId = Math.min(firstReplacedId, replaced.began.id);
        recordAsNew(call);
        call.record.began.replaces = replaced.began.id;
        call.record.began.repair = Repairs.tokenFor(call, replaced);
    }

    /** Begins a call as a new one, unless it can own a displaced record. */
    private void begin(Call call) {
        if (!takeDisplaced(call)) {
            recordAsNew(call);
        }
    }

    private void recordAsNew(Call call) {
        recordCanceledBefore(call);
        Recorded record = new Recorded(announce(call));
        record.isClaimed = true;
        release(call, record);
        unstarted.add(call);
    }

    /**
     * Gives records to the earlier calls with this name that were canceled without one. A replay
     * makes them again, and they would take the record of this call. Their own records are
     * optional, because no stored outcome has depended on them.
     */
    private void recordCanceledBefore(Call call) {
        NavigableMap<Long, Call> calls = canceled.get(call.topic());
        while (calls != null && calls.lowerKey(call.number) != null) {
            Call earlier = calls.pollFirstEntry().getValue();
            if (matcher.isNew(earlier)) {
                announce(earlier).isOptional = true;
            }
        }
    }

    /** Adds the event of a new call to the next row. */
    private JournalEvent announce(Call call) {
        matcher.keys.makeUnique(call);
        JournalEvent began = call.began(++last, position);
        began.isTimed = call.isTimed || (matcher.lockstep.isTimed && !call.isMain);
        events.add(began);
        return began;
    }

    private void release(Call call, Recorded record) {
        call.record = record;
        held.remove(call);
        unplaced.remove(call);
    }

    private void warn(Mismatch mismatch) {
        if (isStrict) {
            throw mismatch;
        }
        warnings.add(mismatch);
    }

    // --- Snapshots, and the end of the function
    // ---------------------------------------------------------------------

    /** Adds the events that must outlast the earlier rows to the next row, before a snapshot. */
    void mark() {
        events.add(JournalEvent.marked(last, version));
        patches.keySet().stream()
                .filter(patches::get)
                .forEach(name -> events.add(JournalEvent.patched(name, 0)));
    }

    /** Directly after that row is made: continues like a run that starts from the snapshot. */
    void saved() {
        // After an added step, a function that ignores its snapshot has not passed all recorded
        // calls yet.
        List<Recorded> ahead =
                journal.records.stream()
                        .filter(each -> !each.isClaimed && !matcher.index.hasReadSnapshot)
                        .toList();
        journal = new Journal(List.of(), 0, 0, 0);
        for (Recorded record : ahead) {
            record.isSaved = true;
            record.cause = 0;
            record.isRequired = false;
            journal.keep(record);
        }
        journal.lastSaved = last;
        matcher = new CallMatcher(journal);
        patches.values().removeIf(isNew -> !isNew);
        expected.clear();
        canceled.clear();
        retries = new Retries();
        for (Call call : open) {
            retries.onCall(call);
            if (call.record != null) {
                matcher.keys.reserve(call.record.began);
                events.add(call.record.began.afterSnapshot());
            }
        }
    }

    /** The function has returned. */
    void complete() {
        checkWithheld();
        Recorded missing = missing() == null ? lostReaction() : missing();
        if (missing != null) {
            warn(new Mismatch(Code.MISSING, missing, null));
        }
    }

    /**
     * A step that only an error has caused, such as a refund, although the failed call has run
     * again. Or null.
     */
    private Recorded lostReaction() {
        return journal.records.stream()
                .filter(each -> each.isAfterVoid && !each.isClaimed && !each.isSaved)
                .filter(each ->
                        each.began.kind.equals(Row.STEP)
                                && each.ended != null
                                && !each.began.isOptional)
                .findFirst()
                .orElse(null);
    }

    /**
     * Voids the errors that have ended this attempt, and returns the calls that run again.
     *
     * @param causes the calls whose errors are in the chain of the exception
     * @param defers whether the function itself has thrown {@link RetryLater}
     */
    Set<Call> fail(Collection<Call> causes, boolean defers) {
        if (missing() != null) { // the function has failed before it had replayed the journal
            return Set.of();
        }
        Set<Call> again = retries.voided(new HashSet<>(causes), defers);
        open.stream().filter(Call::hasError).forEach(again::add); // it has not received these
        for (Call call : again) {
            JournalEvent event = new JournalEvent(JournalEvent.VOID, call.record.began.id);
            event.isFinal = call.hasError() && call.record.ended.isFinal;
            events.add(event);
        }
        return again;
    }

    /**
     * The notice about the result of {@link #fail}. There is at most one, because its row carries
     * the voids, and an operator's retry finds the final ones only in the last row.
     */
    Optional<Notice> retryNotice(Set<Call> again, boolean defers, int attempt) {
        if (missing() != null) {
            return Optional.empty();
        }
        Optional<Notice> reaction = Notice.ofReaction(retries.calls(), again);
        if (reaction.isPresent() || !defers) {
            return reaction;
        }
        return Notice.ofKeptError(retries.calls(), again, journal.last, attempt);
    }
}
