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
import java.util.Queue;
import java.util.Set;
import java.util.TreeMap;
import java.util.stream.Stream;
import mq9.Mismatch.Code;

/**
 * The state machine of one run: calls and outcomes in, "execute" and "deliver" out. No IO, no clock
 * and no lock.
 *
 * <p>Each method can throw a {@link Mismatch}, which pauses the task.
 * sdk/conformance/vectors/replay.json has the scenarios of all clients.
 */
final class Replay {
    private static final long FIRST_STALL_MS =
            1000; // for code outside steps that was quick in the first run
    private static final long NEXT_STALL_MS = 20; // the order is lost already

    final Queue<Mismatch> warnings = new ArrayDeque<>(); // the client takes them
    final Set<Call> open = new LinkedHashSet<>(); // neither delivered nor dropped
    Journal journal;
    CallMatcher matcher;
    boolean mayHaveRaced; // code outside steps can have given a race another winner; the client
    // sets it
    private final boolean isStrict;
    private final String version;
    private final List<JournalEvent> events;
    private final Set<Call> held = new LinkedHashSet<>(); // without a record
    private final Set<Call> unstarted =
            new LinkedHashSet<>(); // with a record, but without an outcome
    private final NavigableMap<Long, Call> outcomes = new TreeMap<>(); // by position
    private final Set<Call> unstored = new HashSet<>();
    private final Set<Call> undropped = new LinkedHashSet<>(); // the first run has canceled them
    private final Map<List<Object>, Call> blind = new HashMap<>();
    private final Map<String, Boolean> patches = new LinkedHashMap<>();
    private final List<Call> calls = new ArrayList<>();
    private final Set<Call> delivered = new HashSet<>();

    /** Errors and cancellations, each with the number of calls before it. */
    private final Map<Call, Integer> errors = new LinkedHashMap<>();

    private final Queue<Recorded> expected = new ArrayDeque<>();
    private final long lastAfter;
    long position; // the highest one that the function has received
    private long last;
    private boolean hasStalled;

    /** With {@code isStrict}, each warning is thrown. */
    Replay(Journal journal, boolean isStrict, String version) {
        this.journal = journal;
        this.matcher = new CallMatcher(journal);
        this.isStrict = isStrict;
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
        matcher.count(call);
        open.add(call);
        held.add(call);
        calls.add(call);
        claim(call, matcher.exact(call));
        if (call.isBlind && !call.kind.equals(Row.SLEEP)) {
            Call twin = blind.putIfAbsent(matcher.identity(call), call);
            if (twin != null && call.lateMs != 0 && !call.isMain) {
                onTwins(twin.record, call);
            }
        }
    }

    private void onTwins(Recorded first, Call second) {
        if (first != null && first.began.id <= journal.last && !first.isByName) {
            throw new Mismatch(Code.AMBIGUOUS, first, second);
        }
        warn(new Mismatch(Code.AMBIGUOUS, null, second));
    }

    /** The function cancels an open call. {@code lateMs} is not 0 if no outcome has caused this. */
    void drop(Call call, long lateMs) {
        List.of(open, held, unstarted, undropped).forEach(each -> each.remove(call));
        Recorded record = call.record;
        if (record == null) {
            return;
        }
        errors.put(call, calls.size());
        if (record.dropped == null) {
            if (record.isRequired && record.ended != null && record.ended.at <= lastAfter) {
                throw new Mismatch(Code.CANCELED, record, call);
            }
            record.dropped = new JournalEvent(JournalEvent.DROP, record.began.id);
            record.dropped.after = position;
            record.dropped.lateMs = lateMs;
            events.add(record.dropped);
        }
    }

    /** False if the task has passed this point without the marker. */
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
            boolean isSkipped = record.isSaved && matcher.hasReadSnapshot;
            if (!record.isClaimed && !isSkipped && record.began.after >= position) {
                return true;
            }
        }
        return false;
    }

    /** A framework continues from its own checkpoint, and skips calls. */
    void ignoreOrder() {
        for (Recorded record : journal.records) {
            record.isRequired = false;
            if (!record.isClaimed && !record.isSaved) {
                matcher.findByName(record);
            }
        }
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
        held.stream().filter(each -> !matcher.hasRivals(each)).toList().forEach(this::begin);
        List<Call> starting = List.copyOf(unstarted);
        unstarted.clear();
        return starting;
    }

    /**
     * The call that gets its outcome now, or null. The function must have reacted to the previous
     * one.
     */
    Call toDeliver() {
        held.stream()
                .filter(each -> each.isMain)
                .toList()
                .forEach(each -> claim(each, matcher.inSequence(each)));
        long next = nextOutcome();
        if (next == 0 || isBlocked(next) || unstored.contains(outcomes.get(next))) {
            return null;
        }
        Call call = outcomes.remove(next);
        position = Math.max(position, next);
        open.remove(call);
        delivered.add(call);
        if (call.hasError()) {
            errors.put(call, calls.size());
        }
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
     * The expected call does not come. {@code hidden}: whether a branch waits for a lock or a
     * queue; null if that is unknown.
     */
    void stall(Boolean hidden) {
        hasStalled = true;
        for (JournalEvent patch : journal.patches.values()) {
            if (!patches.containsKey(patch.name) && patch.after == position) {
                throw new Mismatch(Code.PATCH, missing(), firstOf(held), patch.name);
            }
        }
        long next = nextOutcome();
        // Where timing counts, the other branches first get their outcomes, and claim their own
        // records.
        boolean isOthersTurn = next != 0 && journal.isTimed && isBlocked(next);
        if (!isOthersTurn && claimSimilar(hidden)) {
            return;
        }
        boolean hasSkipped = skipExpected(next == 0 ? last + 1 : next);
        if (next == 0) {
            for (Call call : List.copyOf(held)) {
                matcher.onNew(call);
                begin(call);
            }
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

    /** Its position, or 0. */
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

    private boolean claimSimilar(Boolean hidden) {
        List<Call> before = List.copyOf(held);
        before.forEach(call -> claim(call, matcher.sameInput(call, hidden)));
        if (held.size() == before.size()) {
            before.forEach(call -> claim(call, matcher.similar(call, held, position, hidden)));
        }
        return held.size() < before.size();
    }

    private boolean skipExpected(long at) {
        if (!lacksCall(at)) {
            return false;
        }
        warn(
                held.isEmpty()
                        ? new Mismatch(Code.MISSING, missing(), firstOf(open))
                        : new Mismatch(Code.ADDED, missing(), firstOf(held)));
        while (lacksCall(at)) {
            missing().isRequired = false;
        }
        return true;
    }

    /** The record can be null. */
    private void claim(Call call, Recorded record) {
        if (record == null) {
            return;
        }
        if (!record.input().equals(call.input) && !call.isKeyed) {
            if (mayHaveRaced && record.began.shape.equals(call.shape) && !record.isByName) {
                throw new Mismatch(Code.CHANGED, record, call);
            }
            warn(new Mismatch(Code.CHANGED, record, call));
            matcher.onChanged(record);
        }
        matcher.remove(record);
        held.remove(call);
        call.record = record;
        record.isClaimed = true;
        if (record.dropped != null && !record.isByName && !record.began.isOptional) {
            undropped.add(call);
        } else if (record.ended != null) {
            outcomes.put(record.ended.at, call);
        } else {
            unstarted.add(call);
        }
    }

    private void begin(Call call) {
        matcher.makeUnique(call);
        call.record = new Recorded(call.began(++last, position));
        call.record.isClaimed = true;
        events.add(call.record.began);
        held.remove(call);
        unstarted.add(call);
    }

    private void warn(Mismatch mismatch) {
        if (isStrict) {
            throw mismatch;
        }
        warnings.add(mismatch);
    }

    // --- Snapshots, and the end of the function
    // ---------------------------------------------------------------------

    /** Before a snapshot: the next row has what must outlast the earlier ones. */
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
                        .filter(each -> !each.isClaimed && !matcher.hasReadSnapshot)
                        .toList();
        journal = new Journal(List.of(), 0, 0);
        for (Recorded record : ahead) {
            record.isSaved = true;
            record.isRequired = false;
            journal.records.add(record);
        }
        journal.lastSaved = last;
        matcher = new CallMatcher(journal);
        patches.values().removeIf(isNew -> !isNew);
        List.of(expected, blind.keySet(), calls, delivered, errors.keySet())
                .forEach(Collection::clear);
        for (Call call : open) {
            calls.add(call);
            if (call.record != null) {
                matcher.reserve(call.record);
                events.add(call.record.began.afterSnapshot());
            }
        }
    }

    /** The function has returned. */
    void complete() {
        for (Recorded record : matcher.passedOver) {
            if (!record.isClaimed && record.ended != null) {
                throw new Mismatch(Code.AMBIGUOUS, record, null);
            }
        }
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
                .filter(
                        each ->
                                each.began.kind.equals(Row.STEP)
                                        && each.ended != null
                                        && !each.began.isOptional)
                .findFirst()
                .orElse(null);
    }

    /**
     * The function has thrown an exception, which comes from the errors of these calls. Returns the
     * calls that run again.
     */
    Set<Call> fail(Collection<Call> causes) {
        Set<Call> again = new LinkedHashSet<>();
        if (missing() != null) {
            return again;
        }
        errors.keySet().stream().filter(call -> !isHandled(call, causes)).forEach(again::add);
        // An error cancels the other branches of its group. If it runs again, so do they.
        long first =
                again.stream()
                        .filter(Call::hasError)
                        .mapToLong(call -> call.record.ended.at)
                        .min()
                        .orElse(last + 1);
        errors.keySet().stream()
                .filter(call -> call.record.dropped != null && call.record.dropped.after >= first)
                .forEach(again::add);
        open.stream().filter(Call::hasError).forEach(again::add);
        for (Call call : again) {
            JournalEvent event = new JournalEvent(JournalEvent.VOID, call.record.began.id);
            event.isFinal = call.hasError() && call.record.ended.isFinal;
            events.add(event);
        }
        return again;
    }

    private boolean isHandled(Call call, Collection<Call> causes) {
        List<Call> later = calls.subList(errors.get(call), calls.size());
        if (!causes.isEmpty() && !causes.contains(call)) {
            return !later.isEmpty();
        }
        return later.stream()
                .filter(each -> each.joins || each.follows == call)
                .anyMatch(each -> delivered.contains(each) || causes.isEmpty());
    }
}
