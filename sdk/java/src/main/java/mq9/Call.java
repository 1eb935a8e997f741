package mq9;

/** A call of this run, as the client describes it to the {@link Replay}. */
final class Call {
    final String kind;
    final String name;
    final String input; // a digest, which includes the branch scope
    long cause; // names the last outcome that its branch has received
    String shape = ""; // a digest of the field names in the input
    String hint =
            ""; // a digest of what else tells it from equal calls, such as the duration of a sleep
    long lateMs; // not 0: something other than an outcome has woken its branch, after this time
    boolean isMain; // the function itself makes it, and no branch
    boolean isBlind; // nothing but its name describes it
    boolean isExact; // with another input, it is another call
    boolean isKeyed; // the input is an explicit key, and the cause does not count
    boolean isOptional; // a replay may skip it
    boolean isPlaced; // it gets a place: its number among the calls with this name
    boolean joins; // its branch has waited for other branches, and may have seen their errors
    Call follows; // whose outcome its branch has received last, or null
    long place;
    String key = "";
    Recorded record; // null until the replay has released the call

    Call(String kind, String name, String input) {
        this.kind = kind;
        this.name = name;
        this.input = input;
    }

    /** Whether it can take a record with another input. */
    boolean mayChange() {
        return !isExact && !isKeyed;
    }

    boolean hasError() {
        return record != null
                && record.dropped == null
                && record.ended != null
                && record.ended.isError;
    }

    JournalEvent began(long id, long after) {
        JournalEvent event = JournalEvent.began(id, kind, new Row.Label(name, key, place), after);
        event.cause = cause;
        event.shape = shape;
        event.hint = hint;
        event.lateMs = lateMs;
        event.isMain = isMain;
        event.isOptional = isOptional;
        return event;
    }
}
