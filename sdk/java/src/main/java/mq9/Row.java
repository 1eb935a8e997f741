package mq9;

import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** One row of a task. docs/design/replay.md#journal has the kinds. */
final class Row {
    static final String STEP = "step";
    static final String FAILURE = "failure";
    static final String SLEEP = "sleep";
    static final String WAIT = "wait";
    static final String SIGNAL = "signal";
    static final String ANSWER = "answer";
    static final String SUBTASK = "subtask";
    static final String RESULT = "result";
    static final String SEND = "send";
    static final String CLEANUP = "cleanup";
    static final String CALLS = "calls";
    static final String WARNING = "warning";
    static final String REPAIR = "repair"; // the decision of an operator about a pause
    static final long LAST_TRY = 1; // `ref` of a failure

    /**
     * Names one call of a function in all its runs.
     *
     * @param place with 0, only a row with the same key belongs to the call
     */
    record Label(String name, String key, long place) {
        /** A new row for this call. The value can be null. */
        Row row(String kind, Map<String, Object> value) {
            Row row = new Row(kind, this);
            row.value = value;
            row.isOwn = true;
            return row;
        }

        /** A new row that has a number in place of a value. */
        Row referring(String kind, long ref) {
            Row row = row(kind, null);
            row.ref = ref;
            return row;
        }
    }

    final String kind;
    final Label label;
    List<JournalEvent> order = List.of();
    long attempt; // that has stored it
    long ref;
    Long round; // in which a subtask was submitted, or null
    Map<String, Object> value; // or null
    String error = "";
    boolean isObject; // the value is a reference
    boolean isOwn; // this run has made or opened the row, so its value is plain
    volatile long number; // 0 while the broker does not have the row
    volatile long dueMs;
    long loadedTimeMs; // when an earlier run has stored it; 0 for a row of this run

    private Row(String kind, Label label) {
        this.kind = kind;
        this.label = label;
    }

    /** A row that only carries events. */
    static Row calls() {
        return new Label(CALLS, "", 0).row(CALLS, null);
    }

    /** Whether the row serves only the replay, and belongs to no call. */
    boolean isAboutReplay() {
        return kind.equals(CALLS) || kind.equals(WARNING) || kind.equals(REPAIR);
    }

    /** A row in the reply to TASK.STEPS. */
    static Row from(Fields item) {
        Row row =
                new Row(
                        item.text("kind"),
                        new Label(item.text("name"), item.text("key"), item.number("place")));
        row.ref = item.number("ref");
        row.attempt = item.number("attempt");
        row.round = item.has("round") ? item.number("round") : null;
        row.value = item.map().get("value") instanceof Map ? item.object("value").map() : null;
        row.order = item.list("order").stream().map(JournalEvent::from).toList();
        row.error = item.text("error");
        row.isObject = item.flag("object");
        row.number = item.number("number");
        row.dueMs = item.number("due_ms");
        row.loadedTimeMs = item.number("time_ms");
        return row;
    }

    /**
     * The value of a row with this result, as a later run reads it. {@code name} is what an error
     * calls the result.
     */
    static Map<String, Object> valueOf(Object result, String name) {
        Map<String, Object> value = new HashMap<>();
        if (result instanceof byte[] data) {
            value.put("result", Base64.getEncoder().encodeToString(data));
            value.put("bytes", true);
        } else {
            value.put("result", Json.normalized(result, name));
        }
        return value;
    }

    /** The inverse of {@link #valueOf}. */
    static Object resultIn(Fields value) {
        return value.flag("bytes")
                ? Base64.getDecoder().decode(value.text("result"))
                : value.map().get("result");
    }
}
