package mq9;

import java.util.HashMap;
import java.util.Map;

/**
 * An element of a row's {@code order}. Each kind has some of these fields;
 * docs/design/replay.md#journal lists them.
 */
final class JournalEvent {
    static final String CALL = "call";
    static final String ROW = "row";
    static final String END = "end";
    static final String DROP = "drop";
    static final String VOID = "void";
    static final String PATCH = "patch";
    static final String MARK = "mark";

    final String is;
    final long id; // of a call. One counter gives calls their ids, and outcomes their positions
    String kind = "";
    String name = "";
    String key = "";
    long place;
    long after; // the highest position that the function had received
    long cause;
    String shape = "";
    String captured = ""; // it is written as `hint`, which release 0.7 reads
    long lateMs;
    boolean isMain;
    boolean isOptional;
    String work = "";
    Map<String, String> args; // null in a record of release 0.7
    long scope;
    boolean isOrdered;
    boolean isTimed;
    boolean isTwin;
    String child = "";
    long handles; // the id of the call in whose exception handler it was made
    long replaces; // the id of the record in whose place an operator has let it run
    String repair = ""; // the token of that decision
    long at; // the position of an outcome
    boolean isError;
    boolean isFinal; // only a retry of the task repeats the call
    long last; // of the counter
    String version = "";

    JournalEvent(String is, long id) {
        this.is = is;
        this.id = id;
    }

    static JournalEvent began(long id, String kind, Row.Label label, long after) {
        JournalEvent event = new JournalEvent(CALL, id);
        event.kind = kind;
        event.name = label.name();
        event.key = label.key();
        event.place = label.place();
        event.after = after;
        return event;
    }

    static JournalEvent ended(long id, long at, boolean isError, boolean isFinal) {
        JournalEvent event = new JournalEvent(END, id);
        event.at = at;
        event.isError = isError;
        event.isFinal = isFinal;
        return event;
    }

    static JournalEvent patched(String name, long after) {
        JournalEvent event = new JournalEvent(PATCH, 0);
        event.name = name;
        event.after = after;
        return event;
    }

    static JournalEvent marked(long last, String version) {
        JournalEvent event = new JournalEvent(MARK, 0);
        event.last = last;
        event.version = version;
        return event;
    }

    static JournalEvent from(Fields item) {
        JournalEvent event = new JournalEvent(item.text("is"), item.number("id"));
        event.kind = item.text("kind");
        event.name = item.text("name");
        event.key = item.text("key");
        event.place = item.number("place");
        event.after = item.number("after");
        event.cause = item.number("cause");
        event.shape = item.text("shape");
        event.captured = item.text(item.has("captured") ? "captured" : "hint");
        event.work = item.text("work");
        event.args = item.has("args") ? item.texts("args") : null;
        event.scope = item.number("scope");
        event.isOrdered = item.flag("ordered");
        event.isTimed = item.flag("timed");
        event.isTwin = item.flag("twin");
        event.child = item.text("child");
        event.handles = item.number("handles");
        event.replaces = item.number("replaces");
        event.repair = item.text("repair");
        event.lateMs = item.number("late_ms");
        event.isMain = item.flag("main");
        event.isOptional = item.flag("optional");
        event.at = item.number("at");
        event.isError = item.flag("error");
        event.isFinal = item.flag("final");
        event.last = item.number("last");
        event.version = item.text("version");
        return event;
    }

    Map<String, Object> fields() {
        Map<String, Object> fields =
                new HashMap<>(Map.of("is", is, "id", id, "kind", kind, "name", name, "key", key));
        fields.putAll(Map.of("place", place, "after", after, "cause", cause, "shape", shape));
        fields.putAll(Map.of("hint", captured, "work", work, "child", child, "scope", scope));
        fields.putAll(Map.of("ordered", isOrdered, "timed", isTimed, "twin", isTwin));
        fields.putAll(Map.of("handles", handles, "replaces", replaces, "repair", repair));
        fields.putAll(Map.of("late_ms", lateMs, "main", isMain, "optional", isOptional));
        fields.putAll(Map.of("at", at, "error", isError, "final", isFinal, "version", version));
        Fields.removeEmpty(fields);
        if (args != null) {
            fields.put("args", args);
        }
        if (is.equals(MARK)) {
            fields.put("last", last);
        }
        return fields;
    }

    /** Returns the same call for the journal behind a snapshot. */
    JournalEvent afterSnapshot() {
        JournalEvent event = from(new Fields(fields()));
        event.after = 0;
        event.cause = 0;
        event.isOptional = true;
        return event;
    }
}
