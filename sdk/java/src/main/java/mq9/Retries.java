package mq9;

import java.util.ArrayList;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.Collectors;

/**
 * Decides which errors and cancellations run again after an attempt has failed. No IO.
 *
 * <p>A recorded error normally replays, so that {@code catch} takes the same path in each run. An
 * error that has ended the attempt must not, or each retry would fail in the same way. So an error
 * is <i>final</i> only if a later call has succeeded: the function may have refunded the order. All
 * others are <i>void</i>.
 */
final class Retries {
    private final List<Call> calls = new ArrayList<>(); // all, in their order
    private final Set<Call> delivered = new HashSet<>();

    /** Errors and cancellations, each with the number of calls before it. */
    private final Map<Call, Integer> failures = new LinkedHashMap<>();

    List<Call> calls() {
        return calls;
    }

    void onCall(Call call) {
        calls.add(call);
    }

    void onDelivered(Call call) {
        delivered.add(call);
        if (call.hasError()) {
            failures.put(call, calls.size());
        }
    }

    void onDropped(Call call) {
        failures.put(call, calls.size());
    }

    /** Returns the calls whose errors become void. For the parameters, see {@link Replay#fail}. */
    Set<Call> voided(Set<Call> causes, boolean defers) {
        Set<Call> voided = unhandled(causes, defers);
        if (defers) {
            // Repeating an error that the exception does not name could pay by card after a
            // fallback has paid by wallet.
            failures.keySet().stream().filter(causes::contains).forEach(voided::add);
        }
        // An error cancels the other branches of its group. If it runs again, so must they.
        long first =
                voided.stream()
                        .filter(Call::hasError)
                        .mapToLong(call -> call.record.ended.at)
                        .min()
                        .orElse(Long.MAX_VALUE);
        failures.keySet().stream()
                .filter(call -> call.record.dropped != null && call.record.dropped.after >= first)
                .forEach(voided::add);
        return voided;
    }

    /** The failed and canceled calls after which nothing has succeeded. */
    private Set<Call> unhandled(Set<Call> causes, boolean defers) {
        // A fallback that submits a subtask has failed if the subtask has.
        Set<String> failedSubtasks =
                failures.keySet().stream()
                        .filter(call -> call.kind.equals(Row.RESULT) && call.hasError())
                        .map(call -> call.name)
                        .collect(Collectors.toSet());
        int lastSuccess = -1;
        int lastJoin = -1;
        int lastOrphan = -1; // the last success of a branch that is not known to follow any call
        Set<Call> handled = new HashSet<>();
        for (int number = calls.size() - 1; number >= 0; number--) {
            Call call = calls.get(number);
            boolean isInVain = call.kind.equals(Row.SUBTASK) && failedSubtasks.contains(call.name);
            // Before RetryLater, a sleep, a recorded value or a clean-up is no fallback.
            boolean isIdle = call.kind.equals(Row.SLEEP) || call.kind.equals(Row.CLEANUP);
            boolean isBackoff = defers && (isIdle || call.isValue);
            boolean hasSucceeded =
                    delivered.contains(call) && !call.hasError() && !isInVain && !isBackoff;
            if (hasSucceeded) {
                lastSuccess = Math.max(lastSuccess, number);
                if (call.follows == null && !call.isMain && !call.isDecision) {
                    lastOrphan = Math.max(lastOrphan, number);
                }
            }
            if (hasSucceeded || handled.contains(call)) {
                handled.add(call.follows);
                lastJoin = Math.max(lastJoin, call.joins ? number : -1);
            } else if (hasActed(call) && !causes.contains(call.follows)) {
                // Another branch has ended the attempt before this fallback got its outcome.
                handled.add(call.follows);
            }
        }
        Set<Call> unhandled = new LinkedHashSet<>();
        for (Map.Entry<Call, Integer> failure : failures.entrySet()) {
            Call call = failure.getKey();
            int callsBefore = failure.getValue();
            boolean isHandled;
            if (!causes.contains(call) && !call.hasError()) {
                isHandled = callsBefore < calls.size(); // it has continued after a cancellation
            } else if (!causes.isEmpty() && !causes.contains(call)) {
                isHandled = handled.contains(call) || callsBefore <= lastSuccess;
            } else {
                isHandled = handled.contains(call) || callsBefore <= lastJoin;
                // A thread can hide which call it follows, and still be a fallback of the function.
                isHandled |= call.isMain && causes.isEmpty() && callsBefore <= lastOrphan;
            }
            if (!isHandled) {
                unhandled.add(call);
            }
        }
        return unhandled;
    }

    /** Whether a step has a result or a subtask runs, even if the function has received nothing. */
    private static boolean hasActed(Call call) {
        if (call.kind.equals(Row.RESULT)) {
            return !call.hasError();
        }
        JournalEvent ended = call.record == null ? null : call.record.ended;
        return call.kind.equals(Row.STEP) && !call.isDecision && ended != null && !ended.isError;
    }
}
