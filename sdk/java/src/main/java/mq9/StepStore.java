package mq9;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.concurrent.ConcurrentSkipListMap;
import java.util.concurrent.TimeUnit;

/**
 * Reads and encodes the rows of a task: large values are objects, and those of a sealed task are
 * sealed for this agent.
 */
final class StepStore {
    /** Each later run loads all rows, and a larger value only if it needs it. */
    static final int INLINE_BYTES_MAX = 128 * 1024;

    /** A task in the mailbox of the link. */
    final String name;

    /** The rows that the broker has, by number. */
    final NavigableMap<Long, Row> rows = new ConcurrentSkipListMap<>();

    volatile boolean hasClock; // a reply has told the time of the broker
    long round; // how often a retry has dropped rows
    long retriedAt; // the number of the last row before the latest retry
    boolean hasCorrectedInput; // the rows can have an answer for another input
    long correctedAt; // the number of the last row before the latest corrected input
    private final TaskLink link;
    private volatile long offsetMs = System.currentTimeMillis() - monotonicMs();

    StepStore(TaskLink link, String name) {
        this.link = link;
        this.name = name;
    }

    /** Whether a corrected input has kept rows. Older journals record only kept answers. */
    boolean mayHaveRowsOfOldInput() {
        return correctedAt > 0 || hasCorrectedInput;
    }

    private static long monotonicMs() {
        return TimeUnit.NANOSECONDS.toMillis(System.nanoTime());
    }

    /** The time of the broker. */
    long nowMs() {
        return monotonicMs() + offsetMs;
    }

    /** A reply contains the time of the broker. */
    void onReply(Fields reply) {
        offsetMs = reply.number("now_ms") - monotonicMs();
        hasClock = true;
    }

    long lastNumber() {
        return rows.isEmpty() ? 0 : rows.lastKey();
    }

    List<Row> all(String kind) {
        return rows.values().stream().filter(row -> row.kind.equals(kind)).toList();
    }

    StepStore load() {
        long after = 0;
        do {
            Map<String, Object> request = new HashMap<>(Map.of("after", after, "values", true));
            if (link.isSealed()) {
                request.put("repairs", true);
            }
            Fields reply = link.read("TASK.STEPS", name, request);
            onReply(reply);
            reply.list("steps").forEach(item -> rows.put(item.number("number"), Row.from(item)));
            round = reply.number("round");
            hasCorrectedInput = reply.flag("corrected");
            correctedAt = reply.number("corrected_at");
            retriedAt = reply.number("retried_at");
            after = reply.number("next");
        } while (after != 0);
        if (link.isSealed()) { // the replay relies on their order
            rows.values().removeIf(StepStore::isAcceptance);
            rows.replaceAll((number, row) -> opened(row));
        }
        UnorderedJournal.discardIncompleteOrder(rows);
        rows.replaceAll((number, row) -> UnorderedJournal.withMarkerAsEvent(row));
        return this;
    }

    /** Nobody seals a repair, and a broker must not give a call the outcome of another one. */
    private static boolean isAcceptance(Row row) {
        return row.kind.equals(Row.REPAIR) && !row.label.name().equals("run");
    }

    private Row opened(Row row) {
        if (row.kind.equals(Row.REPAIR)) {
            Row decision =
                    new Row.Label(row.label.name(), row.label.key(), 0).row(Row.REPAIR, null);
            decision.number = row.number;
            return decision;
        }
        row.value = value(row).map();
        row.isObject = false;
        row.isOwn = true;
        return row;
    }

    /** The value of a row. Throws NOT_SEALED if this agent has not sealed it for this row. */
    Fields value(Row row) {
        Object value = row.isObject ? link.downloadJson(row.value) : row.value;
        if (!link.isSealed() || row.isOwn) {
            return Fields.of(value == null ? Map.of() : value);
        }
        Sealer sealer = link.client.sealer;
        Sealer.TaskSeal seal =
                new Sealer.TaskSeal(
                        link.current.head.to(), link.first.sealedId, sealer.ownKey().name);
        Sealer.Opened opened = sealer.openValue(value, "step", seal);
        Fields content = Fields.of(opened.value());
        boolean isOfRow = signedFields(row).equals(content.map().get("row"));
        List<JournalEvent> signed = content.list("order").stream().map(JournalEvent::from).toList();
        boolean hasItsOrder = row.order.isEmpty() || encoded(row.order).equals(encoded(signed));
        if (!isOfRow || !hasItsOrder || !opened.head().caller().equals(link.first.sender)) {
            throw new Mq9Exception.NotSealed("the value belongs to another step");
        }
        return content;
    }

    /** A row as an element of {@code steps}. */
    Map<String, Object> item(Row row) {
        Map<String, Object> item =
                new HashMap<>(Map.of("kind", row.kind, "name", row.label.name()));
        item.putAll(
                Map.of(
                        "key",
                        row.label.key(),
                        "place",
                        row.label.place(),
                        "ref",
                        row.ref,
                        "error",
                        row.error));
        item.put("order", encoded(row.order));
        Fields.removeEmpty(item);
        if (link.isSealed()) {
            Map<String, Object> content = new HashMap<>(row.value == null ? Map.of() : row.value);
            content.put("order", encoded(row.order));
            content.put("row", signedFields(row));
            item.put("value", link.sealForSelf(link.head("step", Head.newId()), content));
        } else if (row.value != null) {
            item.put("value", row.value);
        }
        return item;
    }

    private static List<Map<String, Object>> encoded(List<JournalEvent> events) {
        return events.stream().map(JournalEvent::fields).toList();
    }

    private static List<Object> signedFields(Row row) {
        return List.of(row.kind, row.label.name(), row.label.key(), row.label.place(), row.ref);
    }
}
