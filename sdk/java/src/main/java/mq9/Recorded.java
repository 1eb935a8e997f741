package mq9;

import java.util.ArrayList;
import java.util.List;

/** What the journal knows of one call. */
final class Recorded {
    final List<Row> rows = new ArrayList<>();
    JournalEvent began;
    JournalEvent ended; // or null
    JournalEvent dropped; // or null
    boolean isRequired; // later outcomes wait for this call
    boolean isByName; // it is found by key and place alone
    boolean isSaved; // the snapshot replaces it
    boolean isClaimed; // by a call of this run
    boolean isAfterVoid; // it has followed an error whose call runs again

    Recorded(JournalEvent began) {
        this.began = began;
    }

    /** The key without its count. That of a result names its subtask. */
    String input() {
        int end = began.key.indexOf('.');
        return end < 0 || began.kind.equals(Row.RESULT) ? began.key : began.key.substring(0, end);
    }

    /** That of its rows. */
    Row.Label label() {
        return new Row.Label(began.name, began.key, began.place);
    }

    /** Null if it has none. */
    Row lastRow() {
        return rows.isEmpty() ? null : rows.get(rows.size() - 1);
    }

    /** All questions without a name have the same one, so their text counts too. */
    List<String> topic() {
        boolean isUnnamed = began.kind.equals(Row.ANSWER) && began.place == 0;
        return List.of(began.name, isUnnamed ? input() : "");
    }
}
