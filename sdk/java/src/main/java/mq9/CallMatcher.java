package mq9;

import java.util.ArrayList;
import java.util.Collection;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.Stream;

/**
 * Decides which recorded call a call of this run is. No IO. A method returns null if it finds no
 * record.
 */
final class CallMatcher {
    final List<Recorded> passedOver =
            new ArrayList<>(); // a call like each of them has run as a new one
    boolean hasReadSnapshot;
    private final Journal journal;
    private final Map<List<Object>, Set<Recorded>> free =
            new HashMap<>(); // that no call has claimed
    private final Map<List<Object>, Long> counts = new HashMap<>();
    private final Set<List<Object>> used = new HashSet<>(); // keys and places
    private final Map<List<Object>, Integer> sizes = new HashMap<>(); // by kind and name
    private final Map<List<Object>, Recorded> guessed =
            new HashMap<>(); // by what their own call would look like
    private boolean startsFromTop;

    CallMatcher(Journal journal) {
        this.journal = journal;
        this.startsFromTop = mayStartFromTop(journal.records);
        for (Recorded record : journal.records) {
            index(record);
            if (!record.isSaved) {
                sizes.merge(key("name", record), 1, Integer::sum);
                reserve(record);
            }
        }
    }

    /**
     * Whether a call can belong to a saved record. If a newer one has the same name, a loop skips
     * the saved one.
     */
    private static boolean mayStartFromTop(List<Recorded> records) {
        Set<List<String>> saved = new HashSet<>();
        Set<List<String>> newer = new HashSet<>();
        records.forEach(record -> (record.isSaved ? saved : newer).add(record.topic()));
        return !newer.isEmpty() && Collections.disjoint(saved, newer);
    }

    // --- Keys
    // -------------------------------------------------------------------------------------------------------

    /** Gives a call its key and its place. */
    void count(Call call) {
        call.key = call.isKeyed ? call.input : nextKey(call);
        call.place = call.isPlaced ? nextPlace(call) : 0;
    }

    /** A new call must not get the idempotency key of a recorded one. */
    void makeUnique(Call call) {
        while (!call.isKeyed && used.contains(key("key", call, call.key))) {
            call.key = nextKey(call);
        }
        while (call.isPlaced && used.contains(key("place", call, call.place))) {
            call.place = nextPlace(call);
        }
    }

    void reserve(Recorded record) {
        used.add(key("key", record, record.began.key));
        used.add(key("place", record, record.began.place));
    }

    void restartCounts() {
        counts.clear();
    }

    private String nextKey(Call call) {
        return call.input + "." + counts.merge(key("input", call, call.input), 1L, Long::sum);
    }

    private long nextPlace(Call call) {
        return counts.merge(key("name", call), 1L, Long::sum);
    }

    // --- The index
    // --------------------------------------------------------------------------------------------------

    private static List<Object> key(String index, Call call, Object... values) {
        return List.of(index, call.kind, call.name, List.of(values));
    }

    private static List<Object> key(String index, Recorded record, Object... values) {
        return List.of(index, record.began.kind, record.began.name, List.of(values));
    }

    List<Object> identity(Call call) {
        return key("cause", call, call.input, cause(call.cause));
    }

    private List<Object> identityWithHint(Call call) {
        return key("cause", call, call.input, cause(call.cause), call.hint);
    }

    private List<Object> identityWithHint(Recorded record) {
        return key("cause", record, record.input(), cause(record.began.cause), record.began.hint);
    }

    /** A run that starts from the snapshot has not received the outcomes before it. */
    private long cause(long cause) {
        return cause > journal.lastSaved ? cause : 0;
    }

    private List<List<Object>> keysOf(Recorded record) {
        JournalEvent began = record.began;
        String input = record.input();
        if (record.isSaved) {
            return List.of(key("saved", record, input), key("saved", record, input, began.cause));
        }
        if (record.isByName || began.key.equals(input)) {
            List<Object> byKey = key("key", record, began.key);
            return began.place == 0
                    ? List.of(byKey)
                    : List.of(byKey, key("place", record, began.place));
        }
        return List.of(
                key("cause", record, input, cause(began.cause)),
                identityWithHint(record),
                key("input", record, input),
                key("name", record));
    }

    private void index(Recorded record) {
        keysOf(record)
                .forEach(
                        key ->
                                free.computeIfAbsent(key, missing -> new LinkedHashSet<>())
                                        .add(record));
    }

    void remove(Recorded record) {
        keysOf(record).forEach(key -> free.get(key).remove(record));
        startsFromTop &= record.isSaved;
    }

    /** Treats a record like one of format 1. */
    void findByName(Recorded record) {
        remove(record);
        record.isByName = true;
        index(record);
    }

    private Stream<Recorded> all(List<?> key) {
        return free.getOrDefault(key, Set.of()).stream();
    }

    /** The first record of the first key that has one. */
    private Recorded first(List<?>... keys) {
        for (List<?> key : keys) {
            Set<Recorded> records = free.getOrDefault(key, Set.of());
            if (!records.isEmpty()) {
                return records.iterator().next();
            }
        }
        return null;
    }

    // --- Matches
    // ----------------------------------------------------------------------------------------------------

    /** Whether the function may still pass the calls before its snapshot. */
    boolean usesSaved() {
        return startsFromTop || !hasReadSnapshot;
    }

    /** The record that a call with an explicit key would get. */
    Recorded keyed(Call call) {
        List<Object> byKey = key("key", call, call.input);
        return usesSaved() ? first(key("saved", call, call.input), byKey) : first(byKey);
    }

    /**
     * The record that belongs to a call without doubt. Throws a Mismatch if another call has taken
     * it.
     */
    Recorded exact(Call call) {
        if (free.isEmpty()) {
            return null;
        }
        Recorded record = null;
        if (usesSaved()) {
            record =
                    first(
                            key("saved", call, call.input, call.cause),
                            key("saved", call, call.input));
        }
        if (record == null) {
            record =
                    first(
                            key("key", call, call.key),
                            key("key", call, call.input + ".0"),
                            identityWithHint(call));
        }
        if (record == null && (call.isMain || !journal.isTimed)) {
            record = first(identity(call));
        }
        Recorded taken =
                guessed.getOrDefault(
                        identityWithHint(call), guessed.get(key("input", call, call.input)));
        if (record == null && taken != null) {
            throw new Mismatch(Mismatch.Code.TAKEN, taken, call);
        }
        return record;
    }

    /** Whether {@link #similar} could find a record. */
    boolean hasRivals(Call call) {
        if (first(key("place", call, call.place), key("input", call, call.input)) != null) {
            return true;
        }
        return call.mayChange() && first(key("name", call)) != null;
    }

    /**
     * A record that differs only in its cause or its hint. For {@code hidden}, see {@link
     * Replay#stall}.
     */
    Recorded sameInput(Call call, Boolean hidden) {
        List<Object> equal = key("input", call, call.input);
        List<Recorded> records =
                all(equal).filter(each -> each.began.hint.equals(call.hint)).limit(2).toList();
        if (Boolean.TRUE.equals(hidden) && journal.isTimed && (call.isBlind || records.isEmpty())) {
            return null;
        }
        if (!records.isEmpty() && !call.isBlind) {
            return records.get(0);
        }
        Recorded withCause = first(identity(call));
        if (withCause != null) {
            return guess(withCause);
        }
        records = records.isEmpty() ? all(equal).limit(2).toList() : records;
        if (records.size() > 1
                && !call.kind.equals(Row.SLEEP)
                && areConcurrent(records.get(0), records.get(1))) {
            throw new Mismatch(Mismatch.Code.AMBIGUOUS, records.get(0), call);
        }
        return records.isEmpty() ? null : guess(records.get(0));
    }

    /** Calls that one outcome has caused keep their order. */
    private static boolean areConcurrent(Recorded first, Recorded second) {
        boolean overlap = first.ended == null || second.began.after < first.ended.at;
        return overlap && first.began.cause != second.began.cause;
    }

    private Recorded guess(Recorded record) {
        if (!record.began.kind.equals(Row.SLEEP)) {
            guessed.put(identityWithHint(record), record);
        }
        return record;
    }

    /** For a call of the function itself, whose calls have one order. */
    Recorded inSequence(Call call) {
        Recorded record = first(key("input", call, call.input));
        if (record == null && call.mayChange()) {
            record = first(key("name", call));
        }
        return record != null && record.began.isMain
                ? record
                : first(key("place", call, call.place));
    }

    /**
     * The only record that a call with a changed input can be. Throws a Mismatch if there are
     * several.
     */
    Recorded similar(Call call, Collection<Call> held, long position, Boolean hidden) {
        Recorded atPlace = first(key("place", call, call.place));
        if (atPlace != null || !call.mayChange()) {
            return atPlace;
        }
        long cause = cause(call.cause);
        List<Object> topic = key("name", call);
        List<Recorded> due =
                all(topic)
                        .filter(
                                each ->
                                        each.began.after <= position
                                                && !each.input().equals(call.input))
                        .toList();
        List<Recorded> withCause =
                due.stream().filter(each -> cause(each.began.cause) == cause).toList();
        List<Recorded> records = withCause.isEmpty() ? due : withCause;
        if (records.isEmpty() || isOtherItem(call, records, hidden)) {
            return null;
        }
        long peers =
                held.stream()
                        .filter(each -> key("name", each).equals(topic))
                        .filter(each -> withCause.isEmpty() || cause(each.cause) == cause)
                        .count();
        boolean keepsOrder =
                !call.kind.equals(Row.STEP) && !journal.isTimed && peers == records.size();
        if (records.size() + peers > 2 && !keepsOrder) {
            throw new Mismatch(Mismatch.Code.AMBIGUOUS, records.get(0), call);
        }
        return records.get(0);
    }

    /** Whether a semaphore may have admitted another branch than in the first run. */
    private boolean isOtherItem(Call call, List<Recorded> records, Boolean hidden) {
        if (!journal.isTimed
                || records.stream().noneMatch(each -> each.began.shape.equals(call.shape))) {
            return false;
        }
        boolean hasStableInputs = free.get(key("name", call)).size() < sizes.get(key("name", call));
        return Boolean.TRUE.equals(hidden)
                || (call.kind.equals(Row.STEP) && (hidden == null || hasStableInputs));
    }

    /** A call with another input has taken it. */
    void onChanged(Recorded record) {
        if (!record.isByName) {
            guessed.put(key("input", record, record.input()), record);
        }
    }

    /** The call runs, although it may have rivals. */
    void onNew(Call call) {
        Recorded rival = first(key("name", call));
        if (call.mayChange() && rival != null) {
            passedOver.add(rival);
        }
    }
}
