package mq9;

import java.nio.charset.StandardCharsets;
import java.util.Map;
import java.util.function.Function;

/**
 * Values and their bytes: a value arrives as it was sent. docs/design/clients.md#values gives the
 * reasons for the rules.
 *
 * <p>Bytes are sent unchanged, text as UTF-8, and all other values as JSON. The header {@code
 * mq9-type} is necessary if the receiver would otherwise get another value: for JSON that is no
 * object or list, and for text that looks like one.
 */
final class Values {
    static final String TYPE = "mq9-type";

    private static final String JSON = "json";
    private static final String TEXT = "text";

    /**
     * The payload for a value.
     *
     * @param headers those that describe it: its type, and its objects
     * @param digested the payload as a journal knows it: see {@link #encodeForJournal}
     */
    record Encoded(byte[] data, Map<String, String> headers, byte[] digested) {
        Encoded(byte[] data, Map<String, String> headers) {
            this(data, headers, data);
        }

        Encoded(byte[] data, String type) {
            this(data, type.isEmpty() ? Map.of() : Map.of(TYPE, type));
        }

        /** The program can set the type itself. */
        void addTo(Map<String, String> all) {
            headers.forEach(all::putIfAbsent);
        }
    }

    private Values() {}

    static Encoded encode(Object value) {
        if (value instanceof Encoded encoded) {
            return encoded;
        }
        if (value instanceof byte[] data) {
            return new Encoded(data, "");
        }
        if (value instanceof CharSequence) {
            String text = JsonTree.text(value.toString(), "the text");
            boolean isLikeJson = startsLikeJson(text) && "]}".indexOf(lastCharacter(text)) >= 0;
            return new Encoded(text.getBytes(StandardCharsets.UTF_8), isLikeJson ? TEXT : "");
        }
        String text = Json.tree(value, "payload").toString();
        return new Encoded(text.getBytes(StandardCharsets.UTF_8), startsLikeJson(text) ? "" : JSON);
    }

    /** Encodes the payload of a subtask or a message, which a later run recognizes by a digest. */
    static Encoded encodeForJournal(Object value) {
        Encoded encoded = encode(value);
        if (value instanceof Encoded || value instanceof byte[] || value instanceof CharSequence) {
            return encoded;
        }
        return new Encoded(
                encoded.data, encoded.headers, Bytes.utf8(Json.digestedText(value, "payload")));
    }

    /** The value that the sender has sent: JSON, text or bytes. */
    static Object decode(byte[] payload, Map<String, String> headers) {
        return decode(payload, headers, text -> Json.parse(text, Object.class));
    }

    /** The same with another parser for JSON. */
    static Object decode(
            byte[] payload, Map<String, String> headers, Function<String, Object> parse) {
        String text = Json.decode(payload);
        if (text == null) {
            return payload;
        }
        String type = Wire.header(headers, TYPE, "");
        if (!text.isBlank() && (type.equals(JSON) || !type.equals(TEXT) && startsLikeJson(text))) {
            try {
                return parse.apply(text);
            } catch (IllegalArgumentException notJson) {
                return text;
            }
        }
        return text;
    }

    /** The last one before spaces and line ends. The text is not empty. */
    private static char lastCharacter(String text) {
        int end = text.length() - 1;
        while (end > 0 && " \t\r\n".indexOf(text.charAt(end)) >= 0) {
            end--;
        }
        return text.charAt(end);
    }

    private static boolean startsLikeJson(String text) {
        return text.startsWith("{") || text.startsWith("[");
    }
}
