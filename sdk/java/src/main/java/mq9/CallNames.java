package mq9;

import java.util.Base64;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.stream.Collectors;

/**
 * The names and digests by which a journal knows calls. A secret, if it is not empty, hides those
 * of a sealed task.
 */
final class CallNames {
    static final String QUESTION = "question"; // the name of those that have none
    static final byte[] NO_INPUT = {};
    static final int NAME_BYTES_MAX = 256; // the limit of the broker, also for the key of a subtask

    private static final int DIGEST_BYTES = 8;

    private CallNames() {}

    /**
     * The label of a question without a name in a snapshot. Equal questions get their answers in
     * order, so it has no count.
     */
    static Row.Label unnamedQuestion(String secret, Object question) {
        return new Row.Label(
                storedName(secret, QUESTION), digest(secret, input(question)) + ".0", 0);
    }

    /**
     * A digest of the field names in an input. A release changes these, and another item of a list
     * does not.
     */
    static String shape(String secret, byte[] input) {
        return input.length == 0
                ? ""
                : digest(secret, Bytes.utf8(fieldNames(Json.parseUtf8(input))));
    }

    private static String fieldNames(Object value) {
        if (value instanceof Map<?, ?> fields) {
            return fields.entrySet().stream()
                    .map(field -> field.getKey() + fieldNames(field.getValue()))
                    .collect(Collectors.joining(",", "{", "}"));
        }
        return value instanceof List<?> items
                ? "[" + (items.isEmpty() ? "" : fieldNames(items.get(0))) + "]"
                : "";
    }

    /**
     * The name of a step or a signal as the broker gets it. {@code sealedId} is that of the first
     * message, or empty.
     */
    static String storedName(String sealedId, String name) {
        return sealedId.isEmpty() ? name : Head.idFrom(sealedId + "\n" + name);
    }

    static String digest(String secret, byte[] input) {
        return HexFormat.of()
                .formatHex(Bytes.sha256(Bytes.join(Bytes.utf8(secret), input)), 0, DIGEST_BYTES);
    }

    /** Throws INVALID_REQUEST unless the program has passed a name. */
    static void checkName(String name, String call) {
        if (name == null || name.isEmpty() || Bytes.utf8(name).length > NAME_BYTES_MAX) {
            throw Mq9Exception.invalidRequest(
                    "`" + call + "` needs a name of 1 to " + NAME_BYTES_MAX + " bytes");
        }
    }

    /** Bytes that are equal for equal values, also in another process. */
    static byte[] input(Object value) {
        Object plain =
                value instanceof byte[] data ? Base64.getEncoder().encodeToString(data) : value;
        return Bytes.utf8(
                Json.write(stable(Json.parseDigested(Json.digestedText(plain, "input")))));
    }

    /**
     * A decoded value without what differs between processes: the order of the keys in a map, and
     * the ids of files.
     */
    static Object stable(Object value) {
        if (ObjectReference.isReference(value)) {
            ObjectReference file = ObjectReference.from(value);
            return List.of(file.sha256(), file.name());
        }
        if (value instanceof Map<?, ?> fields) {
            Map<Object, Object> sorted = new TreeMap<>(fields);
            sorted.replaceAll((name, item) -> stable(item));
            return sorted;
        }
        return value instanceof List<?> items
                ? items.stream().map(CallNames::stable).toList()
                : value;
    }
}
