package mq9;

import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.Map;

/** The options of a call, with the names of the protocol. */
abstract class Options<T extends Options<T>> {
    final Map<String, Object> fields = new LinkedHashMap<>();

    /** Sets an option. Null, an empty text and an empty list mean that the option is absent. */
    @SuppressWarnings("unchecked")
    final T set(String name, Object value) {
        boolean isEmpty = value instanceof Collection<?> items ? items.isEmpty() : "".equals(value);
        if (value == null || isEmpty) {
            fields.remove(name);
        } else {
            fields.put(name, value);
        }
        return (T) this;
    }

    /** Sets an option whose empty value has a meaning. Null means that it is absent. */
    final T setAlsoEmpty(String name, Object value) {
        T self = set(name, value);
        if (value != null) {
            fields.put(name, value);
        }
        return self;
    }

    @SuppressWarnings("unchecked")
    final <V> V get(String name, V preset) {
        return (V) fields.getOrDefault(name, preset);
    }
}
