package mq9;

import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import mq9.RowWriter.Write;

/**
 * Which rows a snapshot replaces, and which of them the broker may delete.
 * docs/design/replay.md#snapshots has the rules.
 */
final class Trimming {
    private static final int KEPT_ROWS_MAX =
            100; // a longer journal with snapshots belongs to a loop, also if its names differ

    private final Run run;
    private final List<Call> beforeSnapshot =
            new ArrayList<>(); // the monitor of the dispatcher protects it

    Trimming(Run run) {
        this.run = run;
    }

    /** The function makes this call before it reads its snapshot, so each run needs its rows. */
    void onCallBeforeSnapshot(Call call) {
        beforeSnapshot.add(call);
    }

    /**
     * Closes the part of the journal that a snapshot replaces. Idempotency keys contain the floor,
     * so it moves only with rows.
     */
    long newFloor() {
        run.flush();
        if (run.waits.isDurable() && run.store.lastNumber() <= run.floor) {
            return run.floor;
        }
        Write mark = run.dispatcher.with(this::close);
        if (mark == null) {
            return run.floor;
        }
        mark.await();
        return mark.row().number == 0 ? run.store.lastNumber() : mark.row().number;
    }

    /** Returns null unless the run is durable. */
    private Write close(Replay replay) {
        Write mark = null;
        if (run.waits.isDurable()) {
            replay.mark();
            mark = run.dispatcher.write(new Write(Row.calls()));
        } else {
            run.writer.queue.clear();
            replay.takeEvents();
        }
        run.dispatcher.onSaved();
        run.ending.onSaved();
        return mark;
    }

    /**
     * For a replay that passes a save: the floor that the first run had here. A retry can have
     * discarded that snapshot.
     */
    long recordedFloor(Replay replay) {
        if (replay.position <= replay.journal.lastSaved) {
            return run.floor;
        }
        for (Row row : run.store.rows.tailMap(run.floor).values()) {
            if (row.order.isEmpty()
                    && row.number == replay.position
                    && !row.kind.equals(Row.REPAIR)) { // format 1
                return row.number;
            }
            boolean mayBeMark =
                    !row.order.isEmpty()
                            && row.order.stream()
                                    .skip(1)
                                    .allMatch(event -> event.is.equals(JournalEvent.PATCH));
            long last = mayBeMark ? row.order.get(0).last : 0;
            if (last >= replay.position) {
                return replay.missing() == null || replay.missing().began.id > last
                        ? row.number
                        : run.floor;
            }
        }
        return run.floor;
    }

    /** The rows that no run needs after a snapshot with this floor. */
    List<Row> replacedRows(long floor) {
        long kept = run.dispatcher.with(this::lastKept);
        if (kept >= floor || hasCleanupAfter(kept)) {
            return List.of();
        }
        Set<String> older = new HashSet<>();
        List<Row> newer = new ArrayList<>();
        for (Row row : run.store.rows.subMap(kept, false, floor, false).values()) {
            boolean isEarlierMark = row.number == run.floor && row.kind.equals(Row.CALLS);
            if (row.number > run.floor || isEarlierMark) {
                newer.add(row);
            } else if (!row.isAboutReplay()) {
                older.add(row.label.name());
            }
        }
        boolean isLoop =
                floor > KEPT_ROWS_MAX
                        || newer.stream().anyMatch(row -> older.contains(row.label.name()));
        return isLoop ? newer : List.of();
    }

    private boolean hasCleanupAfter(long number) {
        return run.store.rows.tailMap(number, false).values().stream()
                .anyMatch(row -> row.kind.equals(Row.CLEANUP));
    }

    private long lastKept(Replay replay) {
        if (replay.nextOutcome() != 0 || !replay.matcher.index.hasReadSnapshot) {
            return Long.MAX_VALUE;
        }
        return beforeSnapshot.stream()
                .filter(call -> call.record != null)
                .flatMap(call -> call.record.rows.stream())
                .mapToLong(row -> row.number)
                .max()
                .orElse(0);
    }

    /** The field {@code free} of a TASK.UPDATE. */
    Map<String, Object> freeFields(List<Row> rows) {
        List<Long> range = List.of(rows.getFirst().number, rows.getLast().number);
        List<String> children =
                rows.stream()
                        .filter(row -> row.kind.equals(Row.RESULT))
                        .map(row -> run.value(row).text("node"))
                        .filter(node -> !node.isEmpty())
                        .toList();
        return Map.of(
                "steps",
                List.of(range),
                "signals",
                run.signals().takenIn(rows),
                "children",
                children);
    }

    void onFreed(List<Row> rows) {
        run.signals().forget(rows);
        rows.forEach(row -> run.store.rows.remove(row.number));
    }
}
