package mq9;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonElement;
import com.google.gson.JsonParseException;
import com.google.gson.Strictness;
import com.google.gson.stream.JsonReader;
import java.io.IOException;
import java.lang.reflect.Type;
import java.math.BigInteger;
import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;
import java.nio.charset.StandardCharsets;
import java.util.HexFormat;

/**
 * JSON as maps, lists, strings, numbers (Long, BigInteger or Double), booleans and null, or as
 * records and classes of the program.
 */
final class Json {
    private static final int DIGITS_MAX = 1000; // parsing a longer integer takes much time
    private static final int LONG_DIGITS = 18; // a long can hold every integer of this length

    static final Gson GSON =
            new GsonBuilder()
                    .setStrictness(Strictness.STRICT)
                    .setObjectToNumberStrategy(Json::number)
                    .registerTypeAdapterFactory(new JsonAdapters())
                    .disableHtmlEscaping()
                    .serializeNulls()
                    .create();
    private static final JsonTree TREE = new JsonTree(GSON);

    private Json() {}

    private static Number number(JsonReader reader) throws IOException {
        String text = reader.nextString();
        if (text.length() < DIGITS_MAX && Wire.isDigits(text, text.startsWith("-") ? 1 : 0)) {
            if (text.length() <= LONG_DIGITS) {
                return Long.valueOf(text);
            }
            BigInteger whole = new BigInteger(text);
            return whole.bitLength() < Long.SIZE ? (Number) whole.longValue() : whole;
        }
        double number = Double.parseDouble(text);
        if (Double.isInfinite(number)) {
            throw new JsonParseException("the number is too large: " + text);
        }
        return number;
    }

    /** Throws IllegalArgumentException if the text is not JSON. */
    static Object parse(String text) {
        return parse(text, Object.class);
    }

    /** Throws IllegalArgumentException if the text is not the JSON of this type. */
    static <T> T parse(String text, Type type) {
        try {
            return GSON.fromJson(text, type);
        } catch (JsonParseException failure) {
            throw new IllegalArgumentException(
                    "not the JSON of a " + name(type) + ": " + reason(failure), failure);
        }
    }

    /** Throws IllegalArgumentException if the bytes are not JSON in UTF-8. */
    static Object parseUtf8(byte[] data) {
        String text = decode(data);
        if (text == null || text.isBlank()) { // for Gson, an empty text is null
            throw new IllegalArgumentException("it is not JSON");
        }
        return parse(text);
    }

    /**
     * Parses sealed text, as {@code parse} does for other text. The errors of Gson and of
     * constructors quote the value, and this one does not.
     */
    static <T> T parseSealed(String text, Type type) {
        try {
            return GSON.fromJson(text, type);
        } catch (RuntimeException withContent) {
            throw new IllegalArgumentException(
                    "not the JSON of a " + name(type) + " (no details, because it is sealed)");
        }
    }

    private static String name(Type type) {
        return type instanceof Class<?> known ? known.getSimpleName() : type.getTypeName();
    }

    /** The first line of what Gson says. The next one is a link for developers of Gson. */
    static String reason(RuntimeException failure) {
        Throwable cause = failure.getCause() == null ? failure : failure.getCause();
        if (cause instanceof IOException) {
            return "it is not JSON";
        }
        return String.valueOf(cause.getMessage()).lines().findFirst().orElse("");
    }

    /** The text of bytes, or null if they are not UTF-8. */
    static String decode(byte[] data) {
        try {
            return StandardCharsets.UTF_8.newDecoder().decode(ByteBuffer.wrap(data)).toString();
        } catch (CharacterCodingException failure) {
            return null;
        }
    }

    static <T> T as(Object value, Class<T> type) {
        return as(value, type, false);
    }

    /** Converts a decoded value to the type that the program expects. */
    @SuppressWarnings("unchecked")
    static <T> T as(Object value, Type type, boolean isSealed) {
        if (value == null || type instanceof Class<?> known && known.isInstance(value)) {
            return (T) value;
        }
        if (type == byte[].class && value instanceof String text) {
            return (T) text.getBytes(StandardCharsets.UTF_8);
        }
        try {
            return isSealed ? parseSealed(write(value), type) : parse(write(value), type);
        } catch (IllegalArgumentException failure) {
            throw Mq9Exception.invalidRequest("the value is " + failure.getMessage());
        }
    }

    /** A value of the program as a later run gets it. */
    static Object normalized(Object value, String name) {
        return parse(tree(value, name).toString());
    }

    /** The JSON text of the fields of a request. */
    static String write(Object value) {
        return GSON.toJson(tree(value, "value"));
    }

    /** JSON that a header can contain. */
    static String writeAscii(Object value) {
        StringBuilder ascii = new StringBuilder();
        for (char each : write(value).toCharArray()) {
            ascii.append(
                    each < 0x7f ? String.valueOf(each) : "\\u" + HexFormat.of().toHexDigits(each));
        }
        return ascii.toString();
    }

    /**
     * A value of the program as JSON.
     *
     * @param name what an error calls the value, for example {@code result}
     */
    static JsonElement tree(Object value, String name) {
        try {
            return TREE.of(value, name);
        } catch (StackOverflowError failure) {
            throw Mq9Exception.invalidRequest(name + " contains itself, or is nested too deeply");
        }
    }
}
