package mq9;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;

/** Reads and stores the rows of a task: large values are objects, and those of a sealed task are sealed for this agent. */
final class StepStore {
    /** Each later run loads all rows, and a larger value only if it needs it. */
    static final int INLINE_BYTES_MAX = 128 * 1024;

    /** A task in the mailbox of the link. */
    final String name;

    long round; // how often a retry has dropped rows
    long retriedAt; // the number of the last row before the latest retry
    private final TaskLink link;
    private volatile long offsetMs = System.currentTimeMillis() - monotonicMs();

    StepStore(TaskLink link, String name) {
        this.link = link;
        this.name = name;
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
    }

    /** All rows, in their order. */
    List<Row> load() {
        List<Row> rows = new ArrayList<>();
        long after = 0;
        do {
            Fields reply = link.read("TASK.STEPS", name, Map.of("after", after, "values", true));
            onReply(reply);
            reply.list("steps").forEach(item -> rows.add(Row.from(item)));
            round = reply.number("round");
            retriedAt = reply.number("retried_at");
            after = reply.number("next");
        } while (after != 0);
        return rows;
    }

    /** The value of a row. Throws NOT_SEALED if this agent has not sealed it for this row. */
    Fields value(Row row) {
        Object value = row.isObject ? link.downloadJson(row.value) : row.value;
        if (!link.isSealed() || row.isOwn) {
            return Fields.of(value == null ? Map.of() : value);
        }
        Sealer sealer = link.client.sealer;
        Sealer.TaskSeal seal = new Sealer.TaskSeal(link.current.head.to(), link.first.sealedId, sealer.ownKey().name);
        Sealer.Opened opened = sealer.openValue(value, "step", seal);
        Fields content = Fields.of(opened.value());
        boolean isOfRow = signedFields(row).equals(content.map().get("row"));
        if (!isOfRow || !opened.head().caller().equals(link.first.sender)) {
            throw new Mq9Exception.NotSealed("the value belongs to another step");
        }
        return content;
    }

    /** Stores a row with its times, in one commit with the messages. Sets its number and its due time. */
    void add(Row row, Map<String, Long> times, List<Send> sends) {
        Map<String, Object> item = item(row);
        item.putAll(times);
        Map<String, String> headers = Map.of();
        byte[] json = Bytes.utf8(Json.write(item.get("value")));
        if (json.length > Math.min(link.place.inlineBytesMax(), Upload.inlineBytesMax(link.client))) {
            ObjectReference reference = link.uploadJson(json);
            item.put("value", reference.value());
            headers = Map.of(ObjectReference.HEADER, reference.header());
        }
        Map<String, Object> body = Send.request(sends);
        body.put("steps", List.of(item));
        Fields reply = link.sendUpdate(body, headers);
        if (!reply.has("last_step")) {
            throw new Mq9Exception.TaskFailed("the broker cannot store steps: upgrade it, and then retry the task");
        }
        onReply(reply);
        row.number = reply.number("last_step");
        Long delayMs = times.get("delay_ms");
        row.dueMs = delayMs == null ? times.getOrDefault("at_ms", 0L) : reply.number("now_ms") + delayMs;
    }

    /** A row as an element of {@code steps}. */
    Map<String, Object> item(Row row) {
        Map<String, Object> item = new HashMap<>(Map.of("kind", row.kind, "name", row.call.name()));
        item.putAll(Map.of("key", row.call.key(), "place", row.call.place(), "ref", row.ref, "error", row.error));
        Fields.removeEmpty(item);
        if (link.isSealed()) {
            Map<String, Object> content = new HashMap<>(row.value == null ? Map.of() : row.value);
            content.put("row", signedFields(row));
            item.put("value", link.sealForSelf(link.head("step", Head.newId()), content));
        } else if (row.value != null) {
            item.put("value", row.value);
        }
        return item;
    }

    private static List<Object> signedFields(Row row) {
        return List.of(row.kind, row.call.name(), row.call.key(), row.call.place(), row.ref);
    }
}
