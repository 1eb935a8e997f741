package mq9;

import java.util.HexFormat;
import java.util.Map;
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
 * @param span the current span for the code
 */
record Scope(RunningTask task, Try step, Span span) {
    private static final ThreadLocal<Scope> CURRENT = new ThreadLocal<>();

    /** A scope that keeps the current span of this thread, also for code in another one. */
    Scope(RunningTask task, Try step) {
        this(task, step, task.spans.current());
    }

    /** One try of a step. */
    static final class Try {
        final String key; // of the outermost step, which has the row
        final String ownKey;
        final RunOutput.Source output;
        final Queue<Send> sends;
        final Set<String> subtasks; // the addresses and keys that it has used
        private final boolean sharesKey;
        private final Map<String, Integer> nestedCalls;
        private final String items; // the items of fan-outs between the step and this code

        /**
         * {@code sharesKey}: an earlier release has begun the step, and has given its key to nested
         * steps.
         */
        Try(String key, boolean sharesKey) {
            this.key = key;
            this.ownKey = key;
            this.output = new RunOutput.Source(null);
            this.sends = new ConcurrentLinkedQueue<>();
            this.subtasks = ConcurrentHashMap.newKeySet();
            this.sharesKey = sharesKey;
            this.nestedCalls = new ConcurrentHashMap<>();
            this.items = "";
        }

        /** The try of a step inside another one. */
        Try(Try outer, String ownKey) {
            this(outer, ownKey, new ConcurrentHashMap<>(), "");
        }

        private Try(Try outer, String ownKey, Map<String, Integer> nestedCalls, String items) {
            this.key = outer.key;
            this.ownKey = ownKey;
            this.output = outer.output;
            this.sends = outer.sends;
            this.subtasks = outer.subtasks;
            this.sharesKey = outer.sharesKey;
            this.nestedCalls = nestedCalls;
            this.items = items;
        }

        /**
         * Returns the same try for an item of a fan-out. The name enters the keys of nested steps,
         * which would otherwise follow the order of the threads.
         */
        Try inItem(String name) {
            return new Try(this, ownKey, nestedCalls, items + name + "\n");
        }

        /** Counts the call of a nested step, and returns its key. */
        String nestedKey(String name, byte[] input) {
            byte[] digest = Bytes.sha256(Bytes.join(Bytes.utf8(items), input));
            String call = String.join("\n", ownKey, name, HexFormat.of().formatHex(digest));
            return sharesKey
                    ? key
                    : Head.idFrom(call + "\n" + nestedCalls.merge(call, 1, Integer::sum));
        }
    }

    /** Returns the scope of this thread, or null if the thread belongs to no function. */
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
            return Spans.inside(span, code);
        } finally {
            CURRENT.set(outer);
        }
    }
}
