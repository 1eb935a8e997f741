package mq9;

import java.lang.reflect.Type;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;

/**
 * The result of a step as the value of its row. The step has acted by then, so each result gets a
 * value: if JSON cannot represent it, the value says that it is lost, and a replay pauses.
 *
 * <pre>
 * {"result": JSON,
 *  "class": NAME,                        of the result, if that extends the declared type
 *  "subclasses": [[PATH, NAME, null]]}   the same for objects inside it
 * </pre>
 */
final class StoredResult {
    private static final String CLASS = "class";
    private static final String SUBCLASSES = "subclasses";
    private static final String LOST = "lost";

    /**
     * @param lossReason why a replay cannot have the result; empty if it can
     * @param omitted the transient fields, which keep their default values
     */
    record Written(Map<String, Object> value, String lossReason, Set<String> omitted) {}

    private final Type type;
    private final ClassLoader loader;
    private final boolean isSealed;

    StoredResult(Type type, ClassLoader loader, boolean isSealed) {
        this.type = type;
        this.loader = loader;
        this.isSealed = isSealed;
    }

    Written write(Object result) {
        try {
            Map<String, Object> value = Row.valueOf(result, "result");
            if (type == Object.class) {
                return new Written(value, "", Set.of());
            }
            ResultScan scan = new ResultScan(result, value.get("result"));
            if (isOwnClass(type)
                    && result != null
                    && result.getClass() != type
                    && isOwnClass(result.getClass())) {
                value.put(CLASS, result.getClass().getName());
            }
            if (type instanceof Class) {
                scan.classes.remove(List.of());
            }
            addSubclasses(value, scan.classes);
            return new Written(value, "", scan.omitted);
        } catch (RuntimeException | StackOverflowError failure) { // an adapter can throw anything
            return new Written(lost(result), textOf(failure), Set.of());
        }
    }

    /** A trial shows which of the objects differ from their declared types. */
    private void addSubclasses(Map<String, Object> value, Map<List<Object>, String> classes) {
        if (classes.isEmpty()) {
            return;
        }
        SubclassReader trial = new SubclassReader(classes, loader);
        try {
            trial.read(value.get("result"), actualType(new Fields(value)));
            classes = trial.needed;
        } catch (ClassNotFoundException | RuntimeException unfit) {
            // The task pauses, and a release that can read the result may need each class.
        }
        List<Object> entries = new ArrayList<>();
        classes.forEach((path, name) -> entries.add(Arrays.asList(path, name, null)));
        if (!entries.isEmpty()) {
            value.put(SUBCLASSES, entries);
        }
    }

    /** The class without a name makes workers of release 0.7 pause too. */
    private static Map<String, Object> lost(Object result) {
        Map<String, String> description =
                Map.of(LOST, result.getClass().getName(), "place", "result");
        Map<String, Object> value = Row.valueOf(null, "result");
        value.put(CLASS, "");
        value.put(SUBCLASSES, List.of(List.of(List.of(), "", description)));
        return value;
    }

    /** Throws IllegalArgumentException if the type cannot read the value. */
    <T> T read(Fields value) {
        Map<List<Object>, String> classes = new LinkedHashMap<>();
        for (List<?> entry : value.items(SUBCLASSES, List.class)) {
            if (entry.size() > 2
                    && entry.get(2) instanceof Map<?, ?> description
                    && description.containsKey(LOST)) {
                throw new IllegalArgumentException(
                        "JSON could not represent the " + description.get(LOST));
            }
            if (type != Object.class && entry.get(1) instanceof String name && !name.isEmpty()) {
                classes.put(List.copyOf((List<?>) entry.get(0)), name);
            }
        }
        try {
            Type actual = actualType(value);
            return classes.isEmpty()
                    ? Json.restored(Row.resultIn(value), actual, isSealed)
                    : new SubclassReader(classes, loader).read(Row.resultIn(value), actual);
        } catch (ClassNotFoundException | RuntimeException unfit) { // as can a constructor
            throw new IllegalArgumentException(textOf(unfit));
        }
    }

    private Type actualType(Fields value) throws ClassNotFoundException {
        if (!value.has(CLASS) || !isOwnClass(type)) {
            return type;
        }
        Class<?> actual = Class.forName(value.text(CLASS), false, loader);
        return actual.asSubclass((Class<?>) type);
    }

    private static boolean isOwnClass(Type type) {
        return type instanceof Class<?> known && ResultType.isOwnClass(known) && !known.isArray();
    }

    private static String textOf(Throwable failure) {
        return failure instanceof Mq9Exception error ? error.text() : Wire.describe(failure);
    }
}
