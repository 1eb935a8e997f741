package mq9;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Queue;

/**
 * Splits the input of a call into arguments, each with a digest. No IO.
 *
 * <p>Small objects and lists count field by field, so that a timestamp in a payload does not hide
 * the order number beside it. The journal gets no values, because they can be credentials.
 */
final class Arguments {
    private static final int COUNT_MAX = 16;
    private static final int DEPTH_MAX = 4;
    private static final int DIGITS = 12;

    /** Other keys may be data, which a pause must not show. */
    private static final java.util.regex.Pattern FIELD_NAME =
            java.util.regex.Pattern.compile("[A-Za-z_]\\w{0,31}");

    private record Argument(String path, Object value, int depth) {}

    private Arguments() {}

    /** The digests by their names. {@code input} is from {@link CallNames#input}, or empty. */
    static Map<String, String> of(String secret, String name, byte[] input) {
        Map<String, String> digests = new LinkedHashMap<>();
        if (input.length == 0) {
            return digests;
        }
        for (Argument argument : split(new Argument(name, Json.parseUtf8(input), 0))) {
            digests.put(
                    secret.isEmpty() ? argument.path : digest(secret, argument.path),
                    digest(secret, argument.path + "\n" + Json.write(argument.value)));
        }
        return digests;
    }

    private static String digest(String secret, String text) {
        return CallNames.digest(secret, Bytes.utf8(text)).substring(0, DIGITS);
    }

    /** Replaces values by their fields, level by level, while their count is within the limit. */
    private static List<Argument> split(Argument whole) {
        Queue<Argument> pending = new ArrayDeque<>(List.of(whole));
        List<Argument> arguments = new ArrayList<>();
        while (!pending.isEmpty()) {
            Argument next = pending.remove();
            List<Argument> fields = fieldsOf(next, COUNT_MAX - arguments.size() - pending.size());
            if (fields.isEmpty() || next.depth == DEPTH_MAX) {
                arguments.add(next);
            } else {
                pending.addAll(fields);
            }
        }
        return arguments;
    }

    /**
     * Returns the fields of a value. There are none for a single value, and for one with more
     * fields.
     */
    private static List<Argument> fieldsOf(Argument owner, int countMax) {
        List<Argument> fields = new ArrayList<>();
        if (owner.value instanceof List<?> items && items.size() <= countMax) {
            for (Object item : items) {
                fields.add(
                        new Argument(
                                owner.path + "[" + fields.size() + "]", item, owner.depth + 1));
            }
        }
        if (owner.value instanceof Map<?, ?> members
                && members.size() <= countMax
                && members.keySet().stream()
                        .allMatch(key -> FIELD_NAME.matcher((String) key).matches())) {
            members.forEach((key, item) ->
                    fields.add(new Argument(owner.path + "." + key, item, owner.depth + 1)));
        }
        return fields;
    }
}
