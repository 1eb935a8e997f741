package mq9;

import java.util.List;
import java.util.NavigableMap;

/**
 * Reads journals that are stored in format 1, in whole or in part. No IO.
 *
 * <p>The first row of a run can have an {@code order}, although all later rows lack it.
 * docs/design/replay.md#format-1 has the rules.
 */
final class UnorderedJournal {
    /** The key of a step row that stands for a patch marker. The keys of calls are digests. */
    private static final String MARKER_KEY = "patch";

    private UnorderedJournal() {}

    /**
     * Removes {@code order} from the rows whose later events the broker may not have stored. A
     * replay of an incomplete list would repeat a finished step whose end is not in it.
     */
    static void discardIncompleteOrder(NavigableMap<Long, Row> rows) {
        boolean isIncomplete = false;
        for (Row row : rows.descendingMap().values()) {
            isIncomplete |= row.order.isEmpty() && Journal.kindOfCall(row) != null;
            if (isIncomplete) {
                row.order = List.of();
            }
        }
    }

    /** Turns the row of a patch marker into its event. Returns any other row unchanged. */
    static Row withMarkerAsEvent(Row row) {
        if (!row.kind.equals(Row.STEP) || !row.label.key().equals(MARKER_KEY)) {
            return row;
        }
        Row restored = Row.calls();
        restored.number = row.number;
        restored.order = List.of(JournalEvent.patched(row.label.name(), row.number));
        return restored;
    }
}
