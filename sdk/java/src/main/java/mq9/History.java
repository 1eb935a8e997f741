package mq9;

import java.util.ArrayList;
import java.util.Base64;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.function.BooleanSupplier;
import mq9.Row.Call;

/**
 * What earlier runs of a task have done, and which of it belongs to a call of this run. No IO; any thread can use it.
 * docs/decisions/0094 has the reasons for these rules.
 */
final class History {
    static final byte[] NO_INPUT = {};
    static final int NAME_BYTES_MAX = 256; // the limit of the broker, also for the key of a subtask

    private static final int DIGEST_BYTES = 8;

    /** The rows of one kind and name that have the same key, or the same place. */
    private record Index(String kind, String name, Object keyOrPlace) {}

    private final String secret;
    private final BooleanSupplier maySkip;
    private final List<Row> rows;
    private final Row last; // of the previous run, or null
    private final Map<Index, Long> counts = new HashMap<>();
    private final Map<Index, List<Row>> indexed = new HashMap<>();
    private boolean usesSaved;
    private volatile long floor;
    private volatile boolean isReplaying;

    /**
     * @param floor the snapshot replaces the rows up to this number
     * @param secret hides the names and inputs of a sealed task
     * @param maySkip whether the function has read the snapshot
     */
    History(List<Row> rows, long floor, String secret, BooleanSupplier maySkip) {
        this.maySkip = maySkip;
        this.rows = new ArrayList<>(rows);
        this.floor = floor;
        this.secret = secret;
        this.isReplaying = !rows.isEmpty();
        this.last = rows.isEmpty() ? null : rows.get(rows.size() - 1);
        for (Row row : rows) {
            row.isSaved = row.isSaved || (0 < row.number && row.number <= floor);
            index(row, row.call.key());
            if (row.call.place() != 0) {
                index(row, row.call.place());
            }
        }
        this.usesSaved = mayStartFromTheTop(rows);
    }

    private void index(Row row, Object keyOrPlace) {
        Index index = new Index(row.kind, row.call.name(), keyOrPlace);
        indexed.computeIfAbsent(index, missing -> new ArrayList<>()).add(row);
    }

    /** Whether a call can belong to a saved row. If a newer row has the same name, the function is a loop, which skips those. */
    private static boolean mayStartFromTheTop(List<Row> rows) {
        Set<List<String>> saved = new HashSet<>();
        Set<List<String>> newer = new HashSet<>();
        for (Row row : rows) {
            // All questions without a name have the same one, so their text counts too.
            boolean isUnnamed = row.kind.equals(Row.ANSWER) && row.call.place() == 0;
            (row.isSaved ? saved : newer).add(List.of(row.call.name(), isUnnamed ? row.call.key() : ""));
        }
        return !newer.isEmpty() && Collections.disjoint(saved, newer);
    }

    long floor() {
        return floor;
    }

    /** Whether the run has not reached the point where the previous one has ended. */
    boolean isReplaying() {
        return isReplaying;
    }

    /** Counts a call with this input. */
    synchronized Call call(String kind, String name, byte[] input) {
        String stored = storedName(secret, name);
        String digest = digest(secret, input);
        return new Call(stored, digest + "." + count(new Index(kind, stored, digest)), 0);
    }

    /** The same for a call whose input can differ between runs. */
    synchronized Call callWithPlace(String kind, String name, byte[] input) {
        Call call = call(kind, name, input);
        return new Call(call.name(), call.key(), count(new Index(kind, call.name(), "")));
    }

    private long count(Index index) {
        return counts.merge(index, 1L, Long::sum);
    }

    /** The next row of this kind for a call, or null. */
    synchronized Row take(String kind, Call call) {
        Row row = takeEqual(kind, call);
        return row == null ? use(atPlace(kind, call)) : row;
    }

    /** The same, but only for an equal input. */
    synchronized Row takeEqual(String kind, Call call) {
        return use(rowsAt(kind, call, call.key()).stream()
                .filter(this::isFree)
                .findFirst()
                .orElse(null));
    }

    /** The rows with which a call has begun, such as failed tries. Those behind its outcome belong to a later call. */
    synchronized List<Row> takeAll(String kind, Call call, Row outcome) {
        List<Row> begun = rowsAt(kind, call, call.key()).stream()
                .filter(row -> isFree(row) && (outcome == null || row.number < outcome.number))
                .toList();
        begun.forEach(this::use);
        return begun;
    }

    /** The row that a call gets if its input has changed, or null. */
    synchronized Row atPlace(String kind, Call call) {
        return rowsAt(kind, call, call.place()).stream()
                .filter(row -> !row.isUsed && !row.isSaved)
                .findFirst()
                .orElse(null);
    }

    private List<Row> rowsAt(String kind, Call call, Object keyOrPlace) {
        return indexed.getOrDefault(new Index(kind, call.name(), keyOrPlace), List.of());
    }

    private boolean isFree(Row row) {
        return !row.isUsed && (!row.isSaved || usesSaved || !maySkip.getAsBoolean());
    }

    private Row use(Row row) {
        if (row != null) {
            row.isUsed = true;
            usesSaved = usesSaved && row.isSaved;
            isReplaying = isReplaying && row != last;
        }
        return row;
    }

    /** Adds a row of this run. */
    synchronized void add(Row row) {
        rows.add(row);
    }

    /** The run does something that no earlier one has done. */
    synchronized void onNewWork() {
        isReplaying = false;
    }

    /** The floor if the function saves now. */
    synchronized long floorForSnapshot() {
        for (int index = rows.size() - 1; index >= 0; index--) {
            Row row = rows.get(index);
            if (row.isUsed && row.number != 0) {
                return Math.max(floor, row.number);
            }
        }
        return floor;
    }

    /** A run that starts with the new snapshot counts its calls from 1, so this run does too. */
    synchronized void onSaved(long newFloor) {
        floor = newFloor;
        counts.clear();
    }

    synchronized List<Row> all(String kind) {
        return rows.stream().filter(row -> row.kind.equals(kind)).toList();
    }

    /** The rows of this kind that no call of this run has taken, and that no snapshot has replaced. */
    List<Row> unused(String kind) {
        return all(kind).stream().filter(row -> !row.isUsed && !row.isSaved).toList();
    }

    /** The call for a question without a name. Equal questions get their answers in order, so it has no count. */
    static Call unnamedQuestion(String secret, Object question) {
        return new Call(storedName(secret, "question"), digest(secret, input(question)) + ".0", 0);
    }

    /** The name of a step or a signal as the broker gets it. {@code sealedId} is that of the first message, or empty. */
    static String storedName(String sealedId, String name) {
        return sealedId.isEmpty() ? name : Head.idFrom(sealedId + "\n" + name);
    }

    private static String digest(String secret, byte[] input) {
        return HexFormat.of().formatHex(Bytes.sha256(Bytes.join(Bytes.utf8(secret), input)), 0, DIGEST_BYTES);
    }

    /** Throws INVALID_REQUEST unless the program has passed a name. */
    static void checkName(String name, String call) {
        if (name == null || name.isEmpty() || Bytes.utf8(name).length > NAME_BYTES_MAX) {
            throw Mq9Exception.invalidRequest("`" + call + "` needs a name of 1 to " + NAME_BYTES_MAX + " bytes");
        }
    }

    /** Bytes that are equal for equal values, also in another process. */
    static byte[] input(Object value) {
        Object plain = value instanceof byte[] data ? Base64.getEncoder().encodeToString(data) : value;
        return Bytes.utf8(Json.write(stable(Json.normalized(plain, "input"))));
    }

    /** A decoded value without what differs between processes: the order of the keys in a map, and the ids of files. */
    static Object stable(Object value) {
        if (ObjectReference.isReference(value)) {
            ObjectReference file = ObjectReference.from(value);
            return List.of(file.sha256(), file.name());
        }
        if (value instanceof Map<?, ?> fields) {
            Map<Object, Object> sorted = new TreeMap<>(fields);
            sorted.replaceAll((name, item) -> stable(item));
            return sorted;
        }
        return value instanceof List<?> items
                ? items.stream().map(History::stable).toList()
                : value;
    }
}
