package mq9;

import java.util.ArrayDeque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.TreeSet;

/**
 * Finds the record that a call fits better than an earlier call has. No IO.
 *
 * <p>A call with other arguments <i>displaces</i> a record if it takes it, or runs in its place.
 * The owner of the record can still come, for example after a release has inserted a call before
 * it. If one of its arguments is a token, it is not equal to its record either, and would run
 * again.
 */
final class DisplacedRecords {
    /** A call, and the record that it has displaced. */
    record Displacement(Call call, Recorded record) {
        /** Whether another call has claimed the record since. */
        boolean hasFoundOwner() {
            return record.isClaimed && call.record != record;
        }
    }

    /**
     * By each recorded value that the call lacks. A lookup tries only the oldest one for a value,
     * so it takes constant time.
     */
    private final Map<List<Object>, Queue<Displacement>> byValue = new HashMap<>();

    void add(Call call, Recorded record) {
        Map<String, String> recorded = record.began.args;
        if (recorded == null) {
            return;
        }
        for (String name : call.differingArguments(record)) {
            if (recorded.containsKey(name)) {
                byValue.computeIfAbsent(
                                key(call, name, recorded.get(name)), any -> new ArrayDeque<>())
                        .add(new Displacement(call, record));
            }
        }
    }

    /** A displacement whose call differs in the same arguments as this one, and more. Or null. */
    Displacement closerTo(Call call) {
        if (byValue.isEmpty() || call.kind.equals(Row.SLEEP)) {
            return null;
        }
        for (String name : new TreeSet<>(call.args.keySet())) {
            Displacement found = oldestOpen(key(call, name, call.args.get(name)));
            if (found != null && fitsBetter(call, found)) {
                return found;
            }
        }
        return null;
    }

    private Displacement oldestOpen(List<Object> key) {
        Queue<Displacement> queue = byValue.get(key);
        if (queue == null) {
            return null;
        }
        while (!queue.isEmpty() && queue.peek().hasFoundOwner()) {
            queue.remove();
        }
        return queue.peek();
    }

    private static boolean fitsBetter(Call call, Displacement displacement) {
        List<String> own = call.differingArguments(displacement.record);
        List<String> other = displacement.call.differingArguments(displacement.record);
        return own.size() < other.size() && other.containsAll(own);
    }

    private static List<Object> key(Call call, String name, String digest) {
        return List.of(call.topic(), name, digest);
    }
}
