package mq9;

import com.google.gson.annotations.JsonAdapter;
import com.google.gson.annotations.SerializedName;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.util.Arrays;
import java.util.Collection;
import java.util.Iterator;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.stream.Stream;

/** Walks through a result beside its JSON, and finds what the JSON does not say. No IO. */
final class ResultScan {
    /** The objects that a field or a list could declare as another type, by their paths in JSON. */
    final Map<List<Object>, String> classes = new LinkedHashMap<>();

    /** The transient fields. */
    final Set<String> omitted = new LinkedHashSet<>();

    /** Throws INVALID_REQUEST if the JSON has null in place of an object. */
    ResultScan(Object result, Object json) {
        visit(result, json, List.of());
    }

    private void visit(Object value, Object json, List<Object> path) {
        if (value instanceof Optional<?> optional) {
            visit(optional.orElse(null), json, path);
        } else if (value instanceof Object[] array) {
            visit(Arrays.asList(array), json, path);
        } else if (value instanceof Collection<?> items && json instanceof List<?> written) {
            Iterator<?> originals = items.iterator();
            for (int index = 0; index < written.size() && originals.hasNext(); index++) {
                visit(originals.next(), written.get(index), below(path, index));
            }
        } else if (value instanceof Map<?, ?> entries && json instanceof Map<?, ?> written) {
            entries.forEach((key, item) -> visitMember(item, written, String.valueOf(key), path));
        } else if (value != null && ResultType.isOwnClass(value.getClass())) {
            visitObject(value, json, path);
        }
    }

    private void visitObject(Object value, Object json, List<Object> path) {
        Class<?> type = value.getClass();
        if (json == null && type.getCanonicalName() == null) {
            throw Mq9Exception.invalidRequest(
                    "JSON cannot represent an object of a class inside a method, at " + path);
        }
        if (!(json instanceof Map<?, ?> written)) {
            return;
        }
        boolean hasSupertype =
                ResultType.isOwnClass(type.getSuperclass()) || type.getInterfaces().length > 0;
        if (hasSupertype) {
            classes.put(path, type.getName());
        }
        for (Field field : ResultType.fieldsOf(type)) {
            SerializedName renamed = field.getAnnotation(SerializedName.class);
            if (Modifier.isTransient(field.getModifiers())) {
                omitted.add(ResultType.nameOf(field));
            } else if (!field.isAnnotationPresent(JsonAdapter.class)) {
                visitMember(
                        read(field, value),
                        written,
                        renamed == null ? field.getName() : renamed.value(),
                        path);
            }
        }
    }

    private void visitMember(Object value, Map<?, ?> written, String name, List<Object> path) {
        if (written.containsKey(name)) {
            visit(value, written.get(name), below(path, name));
        }
    }

    /**
     * Returns the value of a field, or null if a module hides the field. Gson has then used the
     * accessor of a record.
     */
    private static Object read(Field field, Object owner) {
        try {
            return field.trySetAccessible() ? field.get(owner) : null;
        } catch (IllegalAccessException hidden) {
            return null;
        }
    }

    private static List<Object> below(List<Object> path, Object place) {
        return Stream.concat(path.stream(), Stream.of(place)).toList();
    }
}
