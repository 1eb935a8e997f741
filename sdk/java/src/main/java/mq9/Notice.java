package mq9;

import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.stream.Collectors;

/**
 * A place where a function has left the contract of replay, with its safe form. It becomes a {@code
 * warning} row. Unlike a mismatch, it changes no outcome and pauses no worker.
 */
record Notice(String name, String code, String text) {
    private static final String REACTION =
            "%s \"%s\" has followed an error or a cancellation of \"%s\", which a retry takes back:"
                    + " give the failing step `attempts`, or clean up with `onAbort`";
    private static final String KEPT_ERROR =
            "RetryLater does not repeat %s \"%s\", because a later call has succeeded: to repeat"
                    + " it, throw `new RetryLater(pause, reason, error)`";
    private static final String FINAL_ERROR =
            "RetryLater does not repeat step \"%s\", because its TaskFailed is final: to repeat it,"
                    + " throw RetryLater inside the step, or give it more `attempts`";
    private static final String IDLE =
            "RetryLater does not repeat \"%s\", because its failure is final: to try again, call it"
                    + " in a loop";
    // A function may catch a final error and go on, so only this many idle runs report it.
    private static final int IDLE_RUNS = 5;

    /** Reports the first call that has followed an error or a cancellation which runs again. */
    static Optional<Notice> ofReaction(List<Call> calls, Set<Call> again) {
        // The end of a sleep stays in the journal, so a timeout cancels its block again.
        Set<Long> expiries =
                calls.stream()
                        .filter(call -> call.kind.equals(Row.SLEEP) && position(call) > 0)
                        .map(Notice::position)
                        .collect(Collectors.toSet());
        for (Call call : calls) {
            Call failed = call.follows;
            if (!isOfProgram(call) || !again.contains(failed) || failed.isDecision) {
                continue;
            }
            JournalEvent dropped = failed.record.dropped;
            if (dropped == null ? hasRepeatableError(failed) : !expiries.contains(dropped.after)) {
                String text = REACTION.formatted(call.kind, call.name, failed.name);
                return Optional.of(new Notice(call.name, "reaction", text));
            }
        }
        return Optional.empty();
    }

    /**
     * Reports the last error that {@link RetryLater} does not repeat, if the run has only replayed.
     * If that error is the reason for the delay, each further run ends in the same way.
     */
    static Optional<Notice> ofKeptError(
            List<Call> calls, Set<Call> again, long lastRecorded, int attempt) {
        if (calls.stream().anyMatch(call -> isOfProgram(call) && position(call) > lastRecorded)) {
            return Optional.empty();
        }
        if (again.stream().anyMatch(Notice::hasRepeatableError)) {
            return Optional.empty(); // The next run repeats a call, so it can end in another way.
        }
        for (int number = calls.size() - 1; number >= 0; number--) {
            Call call = calls.get(number);
            if (hasRepeatableError(call)) {
                String text = KEPT_ERROR.formatted(call.kind, call.name);
                return Optional.of(new Notice(call.name, "kept error", text));
            }
        }
        // All errors that remain are final, so RetryLater asks for their steps in vain.
        return again.stream()
                .filter(call -> call.kind.equals(Row.STEP) && !call.isDecision && call.hasError())
                .reduce((earlier, later) -> later)
                .map(call -> new Notice(call.name, "kept error", FINAL_ERROR.formatted(call.name)))
                .or(() -> ofIdleRuns(calls, attempt));
    }

    /** Reports the last final error of a step or a subtask, after several runs without a call. */
    private static Optional<Notice> ofIdleRuns(List<Call> calls, int attempt) {
        List<Call> own = calls.stream().filter(Notice::isOfProgram).toList();
        if (own.stream().anyMatch(call -> attempt - call.record.attempt < IDLE_RUNS)) {
            return Optional.empty();
        }
        return own.stream()
                .filter(call -> call.kind.equals(Row.STEP) || call.kind.equals(Row.RESULT))
                .filter(call -> !call.isDecision && call.hasError())
                .reduce((earlier, later) -> later)
                .map(call -> new Notice(call.name, "kept error", IDLE.formatted(call.name)));
    }

    /** Whether a call has a record, and is none of a fan-out's coordinator. */
    private static boolean isOfProgram(Call call) {
        return call.record != null && !(call.isDecision && call.isKeyed);
    }

    /** Whether a call has an error that a further attempt can take back, without an operator. */
    private static boolean hasRepeatableError(Call call) {
        return call.hasError() && !call.isDecision && !call.record.ended.isFinal;
    }

    /** The position of a call's outcome, or 0. */
    private static long position(Call call) {
        return call.record == null || call.record.ended == null ? 0 : call.record.ended.at;
    }
}
