package mq9;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Set;

/**
 * A fan-out as the program has written it. No IO.
 *
 * @param keys a digest for each item
 */
record FanOutPlan<T>(String name, List<T> items, List<String> keys, int limit) {
    private static final int ITEMS_MAX = 50_000; // the limit of the broker for the rows of a task
    private static final int THREADS_MAX = 1000; // each running item has one
    private static final int KEY_BYTES = 6;

    /** Throws INVALID_REQUEST. */
    static <T> FanOutPlan<T> of(
            String call, String name, Iterable<? extends T> given, MapOptions<? super T> options) {
        Decisions.checkFormName(name, call);
        List<T> items = new ArrayList<>();
        for (T item : given) {
            if (items.size() == ITEMS_MAX) {
                throw Mq9Exception.invalidRequest(
                        "`"
                                + call
                                + "` takes up to "
                                + ITEMS_MAX
                                + " items: split them among subtasks");
            }
            items.add(item);
        }
        if (options.limit != null && options.limit < 1) {
            throw Mq9Exception.invalidRequest("`limit` must be at least 1; it is " + options.limit);
        }
        int limit = options.limit == null ? items.size() : options.limit;
        if (Math.min(limit, items.size()) > THREADS_MAX) {
            throw Mq9Exception.invalidRequest(
                    "each running item needs a thread: pass a `limit` of up to " + THREADS_MAX);
        }
        List<String> keys =
                items.stream()
                        .map(item -> digestOf(options.key == null ? item : options.key.apply(item)))
                        .toList();
        if (options.key != null) {
            checkUnique(name, keys);
        }
        return new FanOutPlan<>(name, items, keys, limit);
    }

    /** Throws INVALID_REQUEST for a set whose order can differ between runs. */
    static void checkOrdered(Iterable<?> items) {
        if (items instanceof Set<?> set
                && !set.spliterator().hasCharacteristics(java.util.Spliterator.ORDERED)) {
            throw Mq9Exception.invalidRequest(
                    "`map` returns results in the order of the items, and this set has none:"
                            + " pass a sorted list, or use `asCompleted`");
        }
    }

    private static String digestOf(Object key) {
        try {
            return HexFormat.of().formatHex(Bytes.sha256(CallNames.input(key)), 0, KEY_BYTES);
        } catch (Mq9Exception withoutJson) {
            throw Mq9Exception.invalidRequest(
                    "a "
                            + key.getClass().getName()
                            + " cannot identify an item, because JSON cannot represent it:"
                            + " pass a `key` such as `Order::id`");
        }
    }

    private static void checkUnique(String name, List<String> keys) {
        Map<String, Integer> indexes = new HashMap<>();
        for (int index = 0; index < keys.size(); index++) {
            Integer first = indexes.putIfAbsent(keys.get(index), index);
            if (first != null) {
                throw Mq9Exception.invalidRequest(
                        "the items "
                                + first
                                + " and "
                                + index
                                + " of \""
                                + name
                                + "\" have the same key");
            }
        }
    }

    /** The index of the item for each recorded key, or null if the items differ. */
    List<Integer> indexesFor(List<String> recordedKeys) {
        // The release that has started the fan-out may have passed no `key`.
        List<String> digests = areSame(keys, recordedKeys) ? keys : digestsWithoutKey();
        if (digests == null || !areSame(digests, recordedKeys)) {
            return null;
        }
        Map<String, Queue<Integer>> indexes = new HashMap<>();
        for (int index = 0; index < digests.size(); index++) {
            indexes.computeIfAbsent(digests.get(index), missing -> new ArrayDeque<>()).add(index);
        }
        return recordedKeys.stream().map(key -> indexes.get(key).remove()).toList();
    }

    /** Null if an item has no JSON: such a fan-out has always had a key. */
    private List<String> digestsWithoutKey() {
        try {
            return items.stream().map(FanOutPlan::digestOf).toList();
        } catch (Mq9Exception withoutJson) {
            return null;
        }
    }

    private static boolean areSame(List<String> keys, List<String> others) {
        return keys.stream().sorted().toList().equals(others.stream().sorted().toList());
    }
}
