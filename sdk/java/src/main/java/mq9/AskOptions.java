package mq9;

import java.lang.reflect.Type;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;

/** Which answers a question accepts, and how long it waits. */
public final class AskOptions extends Options<AskOptions> {
    private static final Map<String, List<Class<?>>> TYPES =
            Map.of(
                    "boolean",
                    List.of(Boolean.class, boolean.class),
                    "integer",
                    List.of(Long.class, long.class, Integer.class, int.class, BigInteger.class),
                    "number",
                    List.of(Double.class, double.class, Float.class, float.class, BigDecimal.class),
                    "string",
                    List.of(String.class),
                    "object",
                    List.of(Map.class),
                    "array",
                    List.of(List.class));

    String name; // or null. The broker does not get it as a rule
    boolean isExact; // the name gets no answer that was given to other words

    /**
     * Names the question, so that a later run finds its answer also if the wording differs. The run
     * then stores steps.
     */
    public AskOptions name(String text) {
        name = text;
        return this;
    }

    /** The answer must be one of these values. The console shows them as buttons. */
    public AskOptions choices(Object... values) {
        return setAlsoEmpty("choices", Json.parse(Json.write(values)));
    }

    /**
     * The type of the answer: boolean, integer, number, string, object or array. Without choices, a
     * simple class in {@code ask} sets it.
     */
    public AskOptions type(String name) {
        return set("type", name);
    }

    /**
     * Only these users, and the members of groups such as {@code group:finance}, may answer. The
     * broker refuses everybody else, also the caller.
     */
    public AskOptions approvers(String... names) {
        return setAlsoEmpty("approvers", List.of(names));
    }

    /** After this time, the answer is the default. Without a default, the task fails then. */
    public AskOptions timeout(Duration time) {
        return set("timeout_ms", Wire.millis(time));
    }

    /** The answer after the timeout. It can be null. A sealed task cannot have one. */
    public AskOptions defaultAnswer(Object value) {
        fields.put("default", value);
        return this;
    }

    /** A copy with the type that the function expects. */
    AskOptions expecting(Type type) {
        AskOptions copy = new AskOptions();
        TYPES.forEach((name, classes) -> {
            if (classes.contains(type) && !fields.containsKey("choices")) {
                copy.type(name);
            }
        });
        copy.fields.putAll(fields);
        copy.isExact = isExact;
        return copy.name(name);
    }

    /** What the broker gets. Of a sealed task, it may know only the time and the approvers. */
    Map<String, Object> forBroker(boolean isSealed) {
        if (fields.containsKey("default") && (isSealed || !fields.containsKey("timeout_ms"))) {
            throw Mq9Exception.invalidRequest(
                    "a default answer needs a timeout, and a task that is not sealed");
        }
        if (List.of().equals(fields.get("approvers"))) {
            throw Mq9Exception.invalidRequest("`approvers` needs at least one user or group");
        }
        Map<String, Object> shown = new LinkedHashMap<>(fields);
        shown.keySet()
                .removeIf(name -> isSealed && !List.of("timeout_ms", "approvers").contains(name));
        return shown;
    }

    /** The worker checks too, because the broker cannot read a sealed answer. */
    boolean accepts(Object answer) {
        String type = get("type", "");
        List<?> choices = get("choices", null);
        Object value = whole(answer);
        boolean hasType =
                type.equals("number") && value instanceof Number
                        || !TYPES.containsKey(type)
                        || TYPES.get(type).stream().anyMatch(each -> each.isInstance(value));
        return hasType
                && (choices == null
                        || choices.stream().anyMatch(each -> Objects.equals(whole(each), value)));
    }

    /** Converts a whole number to a long. In JSON, 2.0 and 2 are the same number. */
    private static Object whole(Object exact) {
        Object value = Json.plain(exact);
        return value instanceof Double number && number == number.longValue()
                ? (Object) number.longValue()
                : value;
    }
}
