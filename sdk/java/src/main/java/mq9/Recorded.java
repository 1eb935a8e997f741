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
    boolean isCarried; // it has begun before the snapshot, and was open at the save
    boolean isClaimed; // by a call of this run
    boolean isSkipped; // a stall has stopped waiting for its call
    boolean isAfterVoid; // it has followed an error whose call runs again
    boolean wasVoided; // it has failed, and has run again or will
    long voidedAt; // the first position after its latest void
    JournalEvent voidedDrop; // the cancellation that its latest void has taken back
    JournalEvent voidedEnd; // the outcome that it had at its latest void
    boolean isRetired; // only an equal call can claim it, and it holds up no other
    boolean isSuperseded; // an equal record replaces it, so no call can claim it
    final List<Recorded> handlers = new ArrayList<>(); // made in the handler of its error
    long cause; // that of `began`, or 0 if the snapshot replaces that outcome
    long phase; // see Lockstep
    long attempt; // that has stored the call

    Recorded(JournalEvent began) {
        this.began = began;
    }

    /** The key without its count. That of a result names its subtask. */
    String input() {
        int end = began.key.indexOf('.');
        return end < 0 || began.kind.equals(Row.RESULT) ? began.key : began.key.substring(0, end);
    }

    boolean isKeyed() {
        return began.key.equals(input());
    }

    long scope() {
        return hasScopeAsCause() ? began.cause : began.scope;
    }

    boolean isInSequence() {
        return began.isMain || began.isOrdered || hasScopeAsCause();
    }

    /** Release 0.7 has stored the scope only there. A real cause precedes its call. */
    private boolean hasScopeAsCause() {
        return began.args == null && began.cause > began.id;
    }

    boolean hasSucceeded() {
        return dropped == null && ended != null && !ended.isError;
    }

    /** Whether this step of a sequence has followed a void error, and is void itself. */
    boolean mayBeFailedFallback() {
        boolean isStepOfSequence = began.kind.equals(Row.STEP) && isInSequence();
        return isStepOfSequence && isAfterVoid && wasVoided && ended == null;
    }

    /** The {@link Call#identity} of the call that has made it. */
    List<Object> identity() {
        return List.of(began.kind, began.name, input(), began.captured, began.work);
    }

    /** The label of the record's rows. */
    Row.Label label() {
        return new Row.Label(began.name, began.key, began.place);
    }

    /** Returns the last row of the record, or null if it has none. */
    Row lastRow() {
        return rows.isEmpty() ? null : rows.getLast();
    }

    /** All questions without a name have the same one, so their text counts too. */
    List<String> topic() {
        boolean isUnnamed = began.kind.equals(Row.ANSWER) && began.place == 0;
        return List.of(began.name, isUnnamed ? input() : "");
    }

    /**
     * Whether a cancellation repeats a void one, after which no run has come further. A retry keeps
     * the expiry of a timeout, which then cancels the same calls again.
     */
    boolean repeatsVoidDrop(long position, long last) {
        return voidedDrop != null && voidedDrop.after == position && last < voidedAt;
    }
}
