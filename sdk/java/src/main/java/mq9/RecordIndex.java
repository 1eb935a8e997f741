package mq9;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.Function;
import java.util.function.Predicate;
import java.util.stream.Stream;

/**
 * Finds the records that no call of this run has claimed, each in constant time. No IO. A method
 * returns null if it finds no record.
 *
 * <p>This class decides nothing: {@link CallMatcher} says which lookup counts when. A
 * <i>candidate</i> is an unclaimed record that can also belong to a call that is not equal. Each
 * table is built at its first use, so a replay without differences builds only one.
 */
final class RecordIndex {
    private static final long ANY_SCOPE = -1;
    private static final Object ANY = new Object(); // function or cause

    /** A scope, and whether the records in it have an explicit key. */
    private record Form(long scope, boolean isKeyed) {}

    /** What a release can change in a call that keeps its name and its arguments. */
    private record Style(boolean hasScope, boolean isKeyed, String work) {
        static Style of(Recorded record) {
            return new Style(record.scope() != 0, record.isKeyed(), record.began.work);
        }
    }

    /** Records by key, in the order of the journal. A record never becomes available again. */
    private final class Table {
        private final Function<Recorded, List<List<Object>>> keysOf;
        private final Predicate<Recorded> isAvailable;
        private Map<List<Object>, Deque<Recorded>> queues;

        Table(Function<Recorded, List<List<Object>>> keysOf, Predicate<Recorded> isAvailable) {
            this.keysOf = keysOf;
            this.isAvailable = isAvailable;
        }

        Stream<Recorded> all(List<Object> key) {
            if (queues == null) {
                build();
            }
            Deque<Recorded> queue = queues.get(key);
            while (queue != null && !queue.isEmpty() && !isAvailable.test(queue.peek())) {
                queue.remove();
            }
            return queue == null ? Stream.empty() : queue.stream().filter(isAvailable);
        }

        Recorded first(Object... key) {
            return all(key(key)).findFirst().orElse(null);
        }

        private void build() {
            queues = new HashMap<>();
            for (Recorded record : journal.records) {
                for (List<Object> key : keysOf.apply(record)) {
                    queues.computeIfAbsent(key, missing -> new ArrayDeque<>(1)).add(record);
                }
            }
        }
    }

    boolean hasReadSnapshot;
    int unclaimedCount;
    private final Journal journal;
    private final Map<List<Object>, Peers> peers = new HashMap<>();
    private final Map<Recorded, List<Peers>> peersOfRecord = new HashMap<>();
    private boolean startsFromTop;

    /** The kinds and names whose records do not all have the same {@link Style}. */
    private final Set<List<String>> mixedNames = new HashSet<>();

    private Table equal;
    private Table candidates;
    private Table members; // the peers, which include claimed records

    RecordIndex(Journal journal) {
        this.journal = journal;
        this.unclaimedCount = journal.records.size();
        this.startsFromTop = mayStartFromTop(journal.records);
        Map<List<String>, Style> styles = new HashMap<>();
        for (Recorded record : journal.records) {
            List<String> name = List.of(record.began.kind, record.began.name);
            Style style = Style.of(record);
            if (!styles.computeIfAbsent(name, missing -> style).equals(style)) {
                mixedNames.add(name);
            }
        }
        makeTables();
    }

    private void makeTables() {
        equal = new Table(RecordIndex::equalKeys, each -> !each.isClaimed);
        candidates = new Table(RecordIndex::candidateKeys, each -> !each.isClaimed && isPeer(each));
        members = new Table(RecordIndex::peerKeys, this::isPeer);
        peers.clear();
        peersOfRecord.clear();
    }

    /**
     * Whether a call can belong to a saved record after the function has read its snapshot. If a
     * newer record has the name of a saved one, the function is a loop, and skips the saved ones.
     * Only a call after the save can show that it is no loop, so a carried record is not enough.
     */
    private static boolean mayStartFromTop(List<Recorded> records) {
        if (records.stream().allMatch(record -> record.isSaved || record.isCarried)) {
            return false;
        }
        Set<List<String>> saved = new HashSet<>();
        Set<List<String>> newer = new HashSet<>();
        records.forEach(record -> (record.isSaved ? saved : newer).add(record.topic()));
        return Collections.disjoint(saved, newer);
    }

    /** Whether the function may still pass the calls before its snapshot. */
    boolean usesSaved() {
        return startsFromTop || !hasReadSnapshot;
    }

    private boolean isPeer(Recorded record) {
        return !record.isRetired && !(record.isSaved && hasReadSnapshot);
    }

    /** A run that starts from the snapshot has not received the outcomes before it. */
    long causeOf(Call call) {
        return call.cause > journal.lastSaved ? call.cause : 0;
    }

    // --- Changes

    void claim(Recorded record) {
        record.isClaimed = true;
        unclaimedCount--;
        startsFromTop &= record.isSaved;
        peersOfRecord.getOrDefault(record, List.of()).forEach(each -> each.remove(record));
    }

    /** Retires a record: from now on, only an equal call can claim it, and it holds up no call. */
    void retire(Recorded record) {
        record.isRetired = true;
        record.isRequired = false;
        peersOfRecord.getOrDefault(record, List.of()).forEach(each -> each.remove(record));
    }

    /** Finds all unclaimed records by key and place alone, like those of format 1. */
    void ignoreOrder() {
        for (Recorded record : journal.records) {
            record.isRequired = false;
            if (!record.isClaimed && !record.isSaved) {
                record.isByName = true;
                record.isRetired = true;
            }
        }
        makeTables();
    }

    // --- Equal records

    Recorded saved(Call call) {
        if (!usesSaved()) {
            return null;
        }
        Recorded withCause = equal.first("saved", call.kind, call.name, call.input, call.cause);
        return withCause != null
                ? withCause
                : equal.first("saved", call.kind, call.name, call.input);
    }

    /** The record with this explicit key, or with this key of format 1. */
    Recorded withKey(Call call, String key) {
        return equal.first("key", call.kind, call.name, key);
    }

    /** The record that a call with an explicit key would get. */
    Recorded keyed(Call call) {
        Recorded saved = saved(call);
        return saved != null ? saved : withKey(call, call.input);
    }

    /** The record of format 1 that has the place of the call. */
    Recorded atPlace(Call call) {
        return equal.first("place", call.kind, call.name, call.place);
    }

    Recorded identical(Call call) {
        return equal.first("identical", call.identity(), causeOf(call));
    }

    Recorded identicalInSequence(Call call) {
        return equal.first("sequence", call.identity());
    }

    // --- Candidates

    boolean hasName(Call call) {
        return candidates.first("name", call.kind, call.name) != null;
    }

    boolean hasFunction(Call call) {
        return candidates.first("function", call.kind, call.work) != null;
    }

    /** The first two, which show whether there is a rival. */
    List<Recorded> withInputAndCause(Call call) {
        return candidates
                .all(key("input", call.kind, call.name, call.input, causeOf(call)))
                .limit(2)
                .toList();
    }

    /** Up to {@code limit} with equal arguments and function, and any cause, scope or key. */
    List<Recorded> withArguments(Call call, int limit) {
        List<Recorded> oldest = List.of();
        List<List<String>> contents =
                List.of(
                        Call.contentOf(call.args),
                        List.of(call.plain.isEmpty() ? call.input : call.plain, call.captured));
        for (Form form : rivalForms(call)) {
            for (List<String> content : contents) {
                for (Object work : List.of(call.work, ANY)) {
                    List<Recorded> found =
                            candidates
                                    .all(
                                            key(
                                                    "arguments",
                                                    call.kind,
                                                    call.name,
                                                    form,
                                                    content,
                                                    work))
                                    .limit(limit)
                                    .toList();
                    boolean isOlder =
                            !found.isEmpty()
                                    && (oldest.isEmpty()
                                            || found.get(0).began.id < oldest.get(0).began.id);
                    if (isOlder && hasFunctionOf(call, found.get(0))) {
                        oldest = found;
                    }
                }
            }
        }
        return oldest;
    }

    /**
     * Whether an earlier release may have recorded the call before this record, with another
     * function, key or scope. The given record would then belong to a later call, which only the
     * new release has made.
     */
    boolean hasOlderForm(Call call, Recorded record) {
        if (!call.outerScopes.isEmpty() && hasOlderInOuterScope(call)) {
            return true;
        }
        if (!mixedNames.contains(List.of(call.kind, call.name))) {
            return false;
        }
        List<Recorded> equal = withArguments(call, 1);
        Recorded older = equal.isEmpty() ? oldestBeforeScopes(call) : equal.get(0);
        if (older == null || older.began.id >= record.began.id) {
            return false;
        }
        Style style = new Style(call.scope != 0, call.isKeyed, call.work);
        return members.first("style", call.kind, call.name, older.attempt, style) == null;
    }

    /**
     * Whether an outer scope has an unclaimed record with this name from an earlier attempt. If the
     * scope of the call has got the name only later, a release may have added that scope.
     */
    private boolean hasOlderInOuterScope(Call call) {
        Recorded first = members.first("name", call.kind, call.name, new Form(call.scope, false));
        if (first == null) {
            return false;
        }
        return call.outerScopes.stream()
                .map(scope -> peersWith("name", call.kind, call.name, new Form(scope, false)))
                .flatMap(peers -> peers.unclaimed.values().stream().limit(1))
                .anyMatch(each -> each.began.id < first.began.id && each.attempt != first.attempt);
    }

    /** If a release has added scopes and the arguments vary, this record can be the call's. */
    private Recorded oldestBeforeScopes(Call call) {
        Recorded oldest = candidates.first("name", call.kind, call.name);
        return call.scope != 0 && oldest != null && oldest.scope() == 0 ? oldest : null;
    }

    /** Returns the records with the name of the call in its sequence, or else with its cause. */
    Stream<Recorded> nextInOrder(Call call) {
        return candidates.all(orderKey(call));
    }

    List<Object> orderKey(Call call) {
        return key(
                "order",
                call.kind,
                call.name,
                call.scope,
                call.isInSequence() ? ANY : causeOf(call));
    }

    // --- Peers

    /**
     * Whether the call may be the recorded step under a new name. If the attempt that has stored a
     * record has used both names, they are two steps.
     */
    boolean mayBeRenamed(Call call, Recorded record) {
        return members.first("named", call.kind, call.name, record.attempt) == null;
    }

    /**
     * Whether the function of a call is the recorded one, or that one under a new name. If the
     * attempt that has stored the record has used both names, they are two functions.
     */
    boolean hasFunctionOf(Call call, Recorded record) {
        String work = record.began.work;
        return work.isEmpty()
                || work.equals(call.work)
                || members.first("used", call.kind, call.name, record.attempt, call.work) == null;
    }

    /** Whether the outcome that has caused this record has caused another one too. */
    boolean hasSiblings(Recorded record) {
        return members.all(key("cause", record.scope(), record.cause))
                .anyMatch(each -> each != record);
    }

    /** The records that have the name and the scope of the call, and no key. */
    Peers peers(Call call) {
        return peersWith("name", call.kind, call.name, new Form(call.scope, false));
    }

    List<Peers> rivalsByName(Call call) {
        return rivalForms(call).stream()
                .map(form -> peersWith("name", call.kind, call.name, form))
                .toList();
    }

    /** The records with the name of the call that have a scope or a key. */
    List<Peers> rivalsInAnyScope(Call call) {
        return Stream.of(new Form(ANY_SCOPE, false), new Form(ANY_SCOPE, true), new Form(0, true))
                .map(form -> peersWith("name", call.kind, call.name, form))
                .toList();
    }

    List<Peers> rivalsByFunction(Call call) {
        List<Peers> rivals = new ArrayList<>();
        rivalForms(call)
                .forEach(form -> rivals.add(peersWith("function", call.kind, call.work, form)));
        if (call.isKeyed) {
            rivals.add(peersWith("function and key", call.kind, call.work, call.input));
        }
        return rivals;
    }

    private Peers peersWith(Object... parts) {
        List<Object> key = key(parts);
        return peers.computeIfAbsent(
                key(key, hasReadSnapshot),
                missing -> {
                    List<Recorded> records = members.all(key).toList();
                    Peers made = new Peers(records);
                    for (Recorded record : records) {
                        peersOfRecord
                                .computeIfAbsent(record, unknown -> new ArrayList<>())
                                .add(made);
                    }
                    return made;
                });
    }

    // --- Keys

    private static List<Object> key(Object... parts) {
        return List.of(parts);
    }

    /**
     * The forms of the records that could belong to a call. Two keys or two scopes tell calls
     * apart, but a release can add or remove a key or a scope. It can also add a scope inside
     * another one, as a timeout in an item does.
     */
    private static List<Form> rivalForms(Call call) {
        List<Form> forms = new ArrayList<>();
        List<Long> scopes = new ArrayList<>(List.of(call.scope));
        scopes.addAll(call.outerScopes);
        scopes.add(call.scope == 0 ? ANY_SCOPE : 0);
        for (long scope : scopes) {
            forms.add(new Form(scope, false));
            if (!call.isKeyed) {
                forms.add(new Form(scope, true));
            }
        }
        return forms;
    }

    private static List<Form> formsOf(Recorded record) {
        Form own = new Form(record.scope(), record.isKeyed());
        return own.scope == 0 ? List.of(own) : List.of(own, new Form(ANY_SCOPE, own.isKeyed));
    }

    private static List<List<Object>> equalKeys(Recorded record) {
        JournalEvent began = record.began;
        if (record.isSuperseded) {
            return List.of();
        }
        if (record.isSaved) {
            return List.of(
                    key("saved", began.kind, began.name, record.input()),
                    key("saved", began.kind, began.name, record.input(), began.cause));
        }
        if (record.isByName || record.isKeyed()) {
            List<Object> byKey = key("key", began.kind, began.name, began.key);
            return began.place == 0
                    ? List.of(byKey)
                    : List.of(byKey, key("place", began.kind, began.name, began.place));
        }
        List<Object> identical = key("identical", record.identity(), record.cause);
        return record.isInSequence()
                ? List.of(identical, key("sequence", record.identity()))
                : List.of(identical);
    }

    /** Whether a call that is not equal to this record could still be its call. */
    private static boolean canDiffer(Recorded record) {
        if (record.isKeyed()) {
            return !record.began.isOptional && !record.began.kind.equals(Row.RESULT);
        }
        // Format 1 has rows for failed tries too, and its replay never needs them.
        return !record.isByName || record.ended != null;
    }

    private static List<List<Object>> candidateKeys(Recorded record) {
        if (!canDiffer(record)) {
            return List.of();
        }
        JournalEvent began = record.began;
        List<List<Object>> keys = new ArrayList<>();
        keys.add(key("name", began.kind, began.name));
        if (!began.work.isEmpty()) {
            keys.add(key("function", began.kind, began.work));
        }
        List<String> content =
                began.args == null
                        ? List.of(record.input(), began.captured)
                        : Call.contentOf(began.args);
        for (Form form : formsOf(record)) {
            keys.add(key("arguments", began.kind, began.name, form, content, began.work));
            keys.add(key("arguments", began.kind, began.name, form, content, ANY));
        }
        if (!record.isKeyed() && !record.isByName) {
            Object cause = record.isInSequence() ? ANY : record.cause;
            keys.add(key("input", began.kind, began.name, record.input(), record.cause));
            keys.add(key("order", began.kind, began.name, record.scope(), cause));
        }
        return keys;
    }

    private static List<List<Object>> peerKeys(Recorded record) {
        if (!canDiffer(record)) {
            return List.of();
        }
        JournalEvent began = record.began;
        List<List<Object>> keys = new ArrayList<>();
        keys.add(key("named", began.kind, began.name, record.attempt));
        keys.add(key("used", began.kind, began.name, record.attempt, began.work));
        keys.add(key("style", began.kind, began.name, record.attempt, Style.of(record)));
        if (!record.isInSequence()) {
            keys.add(key("cause", record.scope(), record.cause));
        }
        for (Form form : formsOf(record)) {
            keys.add(key("name", began.kind, began.name, form));
            keys.add(key("function", began.kind, began.work, form));
        }
        if (record.isKeyed()) {
            keys.add(key("function and key", began.kind, began.work, record.input()));
        }
        return keys;
    }
}
