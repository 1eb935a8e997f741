package mq9;

import java.util.Queue;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.function.Supplier;

/**
 * Where the code of a thread runs: in which task, and in which try of a step.
 *
 * <p>New threads do not inherit it, because the thread of a pool would keep it for other tasks.
 *
 * @param step null outside a step
 */
record Scope(RunningTask task, Try step) {
    private static final ThreadLocal<Scope> CURRENT = new ThreadLocal<>();

    /** One try of a step. */
    static final class Try {
        final String key;
        final RunOutput.Source output = new RunOutput.Source(null);
        final Queue<Send> sends = new ConcurrentLinkedQueue<>();
        final Set<String> subtasks = ConcurrentHashMap.newKeySet(); // the addresses and keys that it has used

        Try(String key) {
            this.key = key;
        }
    }

    /** Null in a thread that belongs to no function. */
    static Scope current() {
        return CURRENT.get();
    }

    /** The step of this task in which the thread runs, or null. */
    static Try stepOf(RunningTask task) {
        Scope scope = CURRENT.get();
        return scope != null && scope.task == task ? scope.step : null;
    }

    /** Runs code in this scope. */
    <T> T call(Supplier<T> code) {
        Scope outer = CURRENT.get();
        CURRENT.set(this);
        try {
            return code.get();
        } finally {
            CURRENT.set(outer);
        }
    }
}
