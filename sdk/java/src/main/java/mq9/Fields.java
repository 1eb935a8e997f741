package mq9;

import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/** The fields of a reply. An absent field is an empty text, zero, false or an empty list. */
record Fields(Map<String, Object> map) {
    private static final String UNKNOWN_FORM = "the reply has an unknown form: ";

    /** Removes the fields of a request that mean the same as absent ones. */
    static void removeEmpty(Map<String, Object> fields) {
        fields.values().removeIf(List.of("", 0L, false, List.of(), Map.of())::contains);
    }

    private <T> T get(String name, Class<T> type, T preset) {
        Object value = map.get(name);
        if (value != null && !type.isInstance(value)) {
            throw Mq9Exception.invalidRequest(UNKNOWN_FORM + name);
        }
        return value == null ? preset : type.cast(value);
    }

    /** The fields for the program. */
    Map<String, Object> plain() {
        return Json.plain(map);
    }

    boolean has(String name) {
        return map.get(name) != null;
    }

    String text(String name) {
        return get(name, String.class, "");
    }

    long number(String name) {
        return get(name, Number.class, 0).longValue();
    }

    double decimal(String name) {
        return get(name, Number.class, 0).doubleValue();
    }

    /** A duration in seconds. */
    Duration duration(String name) {
        return Wire.duration(decimal(name));
    }

    List<Duration> durations(String name) {
        List<Duration> items = new ArrayList<>();
        for (Object item : get(name, List.class, List.of())) {
            items.add(new Fields(Collections.singletonMap(name, item)).duration(name));
        }
        return List.copyOf(items);
    }

    Fields object(String name) {
        return of(get(name, Map.class, Map.of()));
    }

    boolean flag(String name) {
        return get(name, Boolean.class, false);
    }

    /** A time in seconds since 1970, or null. */
    Instant time(String name) {
        return number(name) == 0 ? null : Instant.ofEpochSecond(number(name));
    }

    /** A time in milliseconds since 1970, or null. */
    Instant timeMs(String name) {
        return number(name) == 0 ? null : Instant.ofEpochMilli(number(name));
    }

    List<Fields> list(String name) {
        List<Fields> items = new ArrayList<>();
        for (Object item : get(name, List.class, List.of())) {
            items.add(of(item));
        }
        return items;
    }

    <T> List<T> items(String name, Class<T> type) {
        List<T> items = new ArrayList<>();
        for (Object item : get(name, List.class, List.of())) {
            items.add(new Fields(Collections.singletonMap(name, item)).get(name, type, null));
        }
        return items;
    }

    Map<String, String> texts(String name) {
        Map<String, String> texts = new LinkedHashMap<>();
        Map<?, ?> values = get(name, Map.class, Map.of());
        values.forEach((key, value) -> texts.put(String.valueOf(key), String.valueOf(value)));
        return texts;
    }

    @SuppressWarnings("unchecked")
    static Fields of(Object value) {
        if (value instanceof Map<?, ?> fields) {
            return new Fields((Map<String, Object>) fields);
        }
        throw Mq9Exception.invalidRequest(UNKNOWN_FORM + "not an object");
    }
}
