package mq9;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/** The calls that the rows of a task describe. No IO. */
final class Journal {
    static final long FORMAT = 2;

    final List<Recorded> records = new ArrayList<>();
    final Map<String, JournalEvent> patches = new LinkedHashMap<>();
    final List<JournalEvent> unwritten = new ArrayList<>(); // for the next row
    long last; // of the counter
    long lastSaved; // the same at the snapshot
    String version = "";
    final List<Row> repairs;
    private final long retriedAt;
    private final long correctedAt;
    private final Map<Long, Recorded> byId = new HashMap<>();
    private final Map<List<Object>, Recorded> openByKey = new HashMap<>();
    private Recorded lastMain; // or null

    // The latest void has covered the records up to this id that follow this position.
    private long voidedId;
    private long voidedPosition;

    /**
     * @param floor the snapshot replaces the rows up to this number
     * @param retriedAt the last row before the latest retry
     * @param correctedAt the last row before the latest corrected input
     */
    Journal(List<Row> rows, long floor, long retriedAt, long correctedAt) {
        this.retriedAt = retriedAt;
        this.correctedAt = correctedAt;
        this.repairs = rows.stream().filter(row -> row.kind.equals(Row.REPAIR)).toList();
        for (Row row : rows) {
            boolean isSaved = row.number <= floor;
            if (row.order.isEmpty() && kindOfCall(row) != null) {
                addUnordered(row, isSaved);
            }
            row.order.forEach(event -> add(event, row, isSaved));
            if (isSaved) {
                lastSaved = last;
            }
        }
        boolean hasRunSinceRetry =
                rows.stream()
                        .anyMatch(row -> row.number > retriedAt && !row.kind.equals(Row.REPAIR));
        if (hasRunSinceRetry) {
            unwritten.clear();
        }
        records.forEach(
                record -> record.cause = record.began.cause > lastSaved ? record.began.cause : 0);
    }

    /**
     * Undoes the pending voids before the last {@code onAbort}, for the replay of a clean-up. That
     * replay executes no step, so it would stop at a void one, and miss the compensation.
     */
    void restoreErrorsBeforeCleanup() {
        Recorded last = null;
        for (Recorded record : records) {
            if (record.began.kind.equals(Row.CLEANUP)) {
                last = record;
            }
        }
        if (last == null || !last.isAfterVoid) {
            return;
        }
        for (Recorded record : records) {
            boolean isStep = record.began.kind.equals(Row.STEP);
            boolean isPending = isStep && record.ended == null && record.dropped == null;
            boolean isInTheWay = record.began.id < last.began.id && last.began.id < record.voidedAt;
            if (isPending && isInTheWay && record.voidedEnd != null && !record.voidedEnd.isFinal) {
                record.ended = record.voidedEnd;
            }
        }
    }

    /** Whether this is a clean-up directly after a retried call, and so on both of its paths. */
    boolean isCleanupOfRetry(Recorded record) {
        Recorded cause = byId.get(record.cause);
        return record.began.kind.equals(Row.CLEANUP) && cause != null && cause.wasVoided;
    }

    /** Whether the call has succeeded before the input of its task was corrected. */
    boolean hasResultForOldInput(Recorded record) {
        Row row = record.lastRow();
        return record.hasSucceeded() && row != null && row.number <= correctedAt;
    }

    /** The record in whose place an operator has let the call of this one run, or null. */
    Recorded replacedBy(Recorded record) {
        return byId.get(record.began.replaces);
    }

    /** Whether the outcome of its cause has directly preceded the call of this record. */
    boolean directlyFollowsCause(Recorded record) {
        Recorded cause = byId.get(record.cause);
        return cause != null && cause.ended != null && cause.ended.at == record.began.after;
    }

    /** Takes over a record of the journal that a snapshot has closed. */
    void keep(Recorded record) {
        records.add(record);
        byId.put(record.began.id, record);
    }

    /** Returns the kind of the call to which a row belongs, or null if it belongs to none. */
    static String kindOfCall(Row row) {
        return switch (row.kind) {
            case Row.FAILURE -> Row.STEP;
            case Row.WAIT -> Row.SIGNAL;
            case Row.STEP,
                    Row.SLEEP,
                    Row.SIGNAL,
                    Row.ANSWER,
                    Row.SUBTASK,
                    Row.RESULT,
                    Row.CLEANUP ->
                    row.kind;
            default -> null;
        };
    }

    private Recorded newRecord(JournalEvent began) {
        Recorded record = new Recorded(began);
        records.add(record);
        byId.put(began.id, record);
        return record;
    }

    private void add(JournalEvent event, Row row, boolean isSaved) {
        Recorded known = byId.get(event.id);
        switch (event.is) {
            case JournalEvent.CALL -> addCall(event, row, isSaved);
            case JournalEvent.PATCH -> patches.put(event.name, event);
            case JournalEvent.MARK -> {
                last = Math.max(last, event.last);
                version = event.version;
            }
            default -> {
                if (known != null) { // otherwise a snapshot has freed the call
                    addTo(known, event, row);
                }
            }
        }
    }

    /** A call that stays open across a snapshot has a second event. */
    private void addCall(JournalEvent began, Row row, boolean isSaved) {
        Recorded record = byId.get(began.id);
        if (record == null) {
            record = newRecord(began);
            record.attempt = row.attempt;
            assignPhase(record);
            if (byId.containsKey(began.handles)) {
                byId.get(began.handles).handlers.add(record);
            }
            if (byId.containsKey(began.replaces)) {
                retireReplaced(byId.get(began.replaces), record);
            }
        }
        record.began = began;
        record.isSaved = isSaved;
        record.isCarried = !isSaved && began.id <= lastSaved;
        record.isRequired = !(began.isOptional || isSaved);
        last = Math.max(last, began.id);
    }

    /** A call of the function itself begins a phase, unless it continues a fan-out. */
    private void assignPhase(Recorded record) {
        JournalEvent began = record.began;
        record.phase = lastMain == null ? 0 : lastMain.phase;
        if (!began.isMain) {
            return;
        }
        boolean continuesFanOut =
                lastMain != null
                        && lastMain.began.kind.equals(began.kind)
                        && lastMain.began.name.equals(began.name)
                        && (lastMain.began.cause == began.cause || began.kind.equals(Row.SUBTASK));
        if (!continuesFanOut) {
            record.phase = began.id;
        }
        lastMain = record;
    }

    /** An operator has let a call run in place of a record. No outcome waits for that one. */
    private static void retireReplaced(Recorded old, Recorded newer) {
        old.isRetired = true;
        old.isRequired = false;
        old.isSuperseded =
                old.began.name.equals(newer.began.name)
                        && old.began.cause == newer.began.cause
                        && old.input().equals(newer.input())
                        && old.began.captured.equals(newer.began.captured);
    }

    private void addTo(Recorded record, JournalEvent event, Row row) {
        switch (event.is) {
            case JournalEvent.ROW -> record.rows.add(row);
            case JournalEvent.END -> {
                record.ended = event;
                last = Math.max(last, event.at);
            }
            case JournalEvent.DROP -> record.dropped = event;
            case JournalEvent.VOID -> {
                if (!event.isFinal) {
                    makeVoid(record);
                } else if (row.number == retriedAt) {
                    makeVoid(record);
                    unwritten.add(new JournalEvent(JournalEvent.VOID, event.id));
                }
            }
            default ->
                    throw Mq9Exception.invalidRequest(
                            "the journal has an unknown event: " + event.is);
        }
    }

    /**
     * Later calls may have depended on the error, for example for a semaphore. So no outcome waits
     * for them.
     */
    private void makeVoid(Recorded record) {
        long position = record.ended == null ? last + 1 : record.ended.at;
        if (record.dropped != null) {
            position = record.dropped.after;
        }
        // A fan-out can void thousands of errors at once, so no record is visited twice.
        long coveredId = position >= voidedPosition ? voidedId : 0;
        for (int index = records.size() - 1; index >= 0; index--) {
            Recorded later = records.get(index);
            if (later == record || later.began.id <= coveredId) {
                break;
            }
            if (later.began.after >= position) {
                later.isRequired = false;
                later.isAfterVoid = true;
            }
        }
        voidedId = records.getLast().began.id;
        voidedPosition = position;
        record.wasVoided = true;
        record.voidedAt = last + 1;
        record.voidedEnd = record.ended;
        record.voidedDrop = record.dropped;
        record.dropped = null;
        if (record.ended != null && record.ended.isError) {
            record.ended = null;
        }
    }

    /** A row of format 1. Its number serves as id and as position. */
    private void addUnordered(Row row, boolean isSaved) {
        String kind = kindOfCall(row);
        List<Object> identity = List.of(kind, row.label.name(), row.label.key(), isSaved);
        Recorded record =
                openByKey.computeIfAbsent(
                        identity,
                        missing ->
                                newRecord(
                                        JournalEvent.began(
                                                row.number, kind, row.label, row.number - 1)));
        record.isByName = true;
        record.isSaved = isSaved;
        record.rows.add(row);
        last = Math.max(last, row.number);
        boolean isError =
                row.kind.equals(Row.FAILURE) ? row.ref == Row.LAST_TRY : !row.error.isEmpty();
        boolean isBeginning = List.of(Row.FAILURE, Row.WAIT, Row.SLEEP).contains(row.kind);
        if (isError ? row.number > retriedAt : !isBeginning) {
            record.ended = JournalEvent.ended(record.began.id, row.number, isError, isError);
            openByKey.remove(identity);
        }
    }
}
