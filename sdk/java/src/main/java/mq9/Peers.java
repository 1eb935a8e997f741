package mq9;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Set;
import java.util.TreeMap;
import java.util.stream.Collectors;

/**
 * Compares the arguments of a call with those of its <i>peers</i>: the records with one name or one
 * function. No IO.
 *
 * <p>An argument can differ for two reasons. It names another item, or it varies between runs, as a
 * token or a timestamp does. One record cannot show which reason applies, but several can: the item
 * is what tells them apart. Each question takes constant time, after one pass over the records.
 */
final class Peers {
    private record Value(String name, String digest) {}

    /** What the items of one fan-out have in common: their cause and their parameters. */
    private record Origin(boolean isInSequence, long cause, Set<String> names) {}

    /** The records with one origin that have these values. */
    private record Group(Origin origin, Set<Value> values, boolean isTwin) {}

    final NavigableMap<Long, Recorded> unclaimed = new TreeMap<>(); // by id
    int firmCount; // of the unclaimed records that have followed no void error
    int fallbackCount; // of the unclaimed records that may be failed fallbacks

    private final List<Recorded> records;
    private final boolean hasOldRecords;
    private final Map<Value, List<Recorded>> owners = new HashMap<>();
    private final Map<Origin, Integer> originSizes = new HashMap<>();
    private final Map<Value, Integer> unclaimedValues = new HashMap<>();
    private final Map<String, Integer> unclaimedNames = new HashMap<>();
    private final Map<Long, Integer> unclaimedCauses = new HashMap<>();

    /** The arguments that tell the records of one run apart. A token does not. */
    private final Set<String> telling = new HashSet<>();

    /** By the names of arguments: how the records of each group differ from each other. */
    private final Map<Set<String>, Map<Group, Set<Set<Value>>>> variants = new HashMap<>();

    Peers(List<Recorded> records) {
        this.records = records;
        this.hasOldRecords = records.stream().anyMatch(each -> each.began.args == null);
        Map<List<Object>, String> firstDigests = new HashMap<>(); // by attempt and name
        for (Recorded record : records) {
            originSizes.merge(originOf(record), 1, Integer::sum);
            for (Value value : valuesOf(record)) {
                owners.computeIfAbsent(value, missing -> new ArrayList<>()).add(record);
                String first =
                        firstDigests.putIfAbsent(List.of(record.attempt, value.name), value.digest);
                if (first != null && !first.equals(value.digest)) {
                    telling.add(value.name);
                }
            }
            if (!record.isClaimed) {
                unclaimed.put(record.began.id, record);
                count(record, 1);
            }
        }
    }

    int size() {
        return records.size();
    }

    boolean isUnclaimed(Recorded record) {
        return unclaimed.containsKey(record.began.id);
    }

    /** The record is claimed or retired. */
    void remove(Recorded record) {
        if (unclaimed.remove(record.began.id) != null) {
            count(record, -1);
        }
    }

    private void count(Recorded record, int change) {
        for (Value value : valuesOf(record)) {
            unclaimedValues.merge(value, change, Integer::sum);
            unclaimedNames.merge(value.name, change, Integer::sum);
        }
        unclaimedCauses.merge(record.cause, change, Integer::sum);
        firmCount += record.isAfterVoid ? 0 : change;
        fallbackCount += record.mayBeFailedFallback() ? change : 0;
    }

    // --- Arguments

    private Set<Value> valuesOf(Call call) {
        return valuesIn(argumentsOf(call));
    }

    private Map<String, String> argumentsOf(Call call) {
        return hasOldRecords ? oldArguments(call.input, call.captured) : call.args;
    }

    private Origin originOf(Recorded record) {
        return new Origin(record.isInSequence(), record.cause, argumentsOf(record).keySet());
    }

    private Set<Value> valuesOf(Recorded record) {
        return valuesIn(argumentsOf(record));
    }

    private Map<String, String> argumentsOf(Recorded record) {
        return hasOldRecords
                ? oldArguments(record.input(), record.began.captured)
                : record.began.args;
    }

    private static Set<Value> valuesIn(Map<String, String> arguments) {
        Set<Value> values = new LinkedHashSet<>();
        arguments.forEach((name, digest) -> values.add(new Value(name, digest)));
        return values;
    }

    private static Map<String, String> oldArguments(String input, String captured) {
        Map<String, String> arguments = new LinkedHashMap<>(Map.of(Call.WHOLE_INPUT, input));
        if (!captured.isEmpty()) {
            arguments.put(Call.ALL_CAPTURED, captured);
        }
        return arguments;
    }

    private Map<Group, Set<Set<Value>>> groupBy(Set<String> names) {
        Map<Group, Set<Set<Value>>> groups = new HashMap<>();
        for (Recorded record : records) {
            Set<Value> shared = valuesOf(record);
            shared.removeIf(value -> !names.contains(value.name));
            Set<Value> item = valuesOf(record);
            item.removeIf(value -> !telling.contains(value.name));
            Group group = new Group(originOf(record), shared, record.began.isTwin);
            groups.computeIfAbsent(group, missing -> new HashSet<>()).add(item);
        }
        return groups;
    }

    // --- Questions

    /** The records that share a value with the call which no other record has. */
    List<Recorded> singledOut(Call call) {
        if (size() < 2) {
            return List.of();
        }
        return valuesOf(call).stream()
                .map(this::ownersOf)
                .filter(each -> each.size() == 1)
                .map(each -> each.get(0))
                .toList();
    }

    /** Whether some arguments single out this record, and all of them have one of these names. */
    boolean isSingledOutOnlyBy(Set<String> names, Call call, Recorded record) {
        List<String> unique =
                valuesOf(call).stream()
                        .filter(value -> ownersOf(value).equals(List.of(record)))
                        .map(Value::name)
                        .toList();
        return size() > 1 && !unique.isEmpty() && names.containsAll(unique);
    }

    private List<Recorded> ownersOf(Value value) {
        return owners.getOrDefault(value, List.of());
    }

    /** The first of these that is unclaimed, or null. */
    Recorded unclaimedSingledOut(Call call) {
        return singledOut(call).stream().filter(this::isUnclaimed).findFirst().orElse(null);
    }

    /** Whether no other record has the cause and the parameters of this one. */
    boolean isAlone(Recorded record) {
        return originSizes.getOrDefault(originOf(record), 0) == 1;
    }

    boolean hasParametersOf(Call call, Recorded record) {
        return argumentsOf(call).keySet().equals(argumentsOf(record).keySet());
    }

    /** Whether the agreeing arguments together exclude each record for another item. */
    boolean agreesInItem(Call call, Recorded record) {
        Set<Value> agreeing = valuesOf(call);
        agreeing.retainAll(valuesOf(record));
        Set<String> names = agreeing.stream().map(Value::name).collect(Collectors.toSet());
        Map<Group, Set<Set<Value>>> groups = variants.computeIfAbsent(names, this::groupBy);
        // A twin was equal to an earlier call of its run, so it is no further item.
        Origin origin = originOf(record);
        Set<Set<Value>> twins = groups.getOrDefault(new Group(origin, agreeing, true), Set.of());
        return groups.getOrDefault(new Group(origin, agreeing, false), twins).size() == 1;
    }

    /** Whether the call differs in an argument that tells the records apart. */
    boolean differsInItem(Call call, Recorded record) {
        Set<Value> differing = valuesOf(call);
        differing.removeAll(valuesOf(record));
        return differing.stream().anyMatch(value -> telling.contains(value.name));
    }

    /** Whether another record has the value that this one has for an argument. */
    boolean isShared(Recorded record, String name) {
        return ownersOf(new Value(name, argumentsOf(record).getOrDefault(name, ""))).size() > 1;
    }

    boolean hasUnclaimedCause(long cause) {
        return unclaimedCauses.getOrDefault(cause, 0) > 0;
    }

    /** Whether the call has nothing in common with any unclaimed record, except constants. */
    boolean differsFromUnclaimed(Call call) {
        boolean hasOwnValue = false;
        for (Value value : valuesOf(call)) {
            boolean isShared = unclaimedValues.getOrDefault(value, 0) > 0;
            boolean isConstant = size() > 1 && ownersOf(value).size() == size();
            if (isShared && !isConstant) {
                return false;
            }
            // A record that lacks an argument could belong to any item.
            hasOwnValue |=
                    !isShared && unclaimedNames.getOrDefault(value.name, 0) == unclaimed.size();
        }
        return hasOwnValue;
    }
}
