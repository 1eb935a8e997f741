package mq9;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonElement;
import com.google.gson.JsonParseException;
import com.google.gson.Strictness;
import java.io.IOException;
import java.lang.reflect.Type;
import java.math.BigDecimal;
import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Function;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import mq9.JsonAdapters.Use;

/**
 * JSON as maps, lists, strings, numbers (Long, BigInteger, Double or BigDecimal), booleans and
 * null, or as records and classes of the program.
 *
 * <p>Inside the client, a decoded value is <i>exact</i>: 19.90 keeps its scale until the program
 * names a type. Each value for the program passes through {@link #as} or {@link #plain}.
 */
final class Json {
    private static final Map<JsonNames, Gson> READERS =
            byNames(names -> forProgram(names, Use.READING));

    /** For the values that other programs get. */
    private static final Map<JsonNames, Gson> SENDERS =
            byNames(names ->
                    forProgram(names, Use.WRITING).registerTypeAdapterFactory(new ShuffledSets()));

    /** For steps and snapshots. A set keeps its order, because a row names items by their index. */
    static final Gson STORED = forProgram(JsonNames.DECLARED, Use.WRITING).create();

    /** For the digests by which a journal knows calls. Its output must never change. */
    private static final Gson DIGESTED =
            builder(JsonNumbers::rounded)
                    .registerTypeAdapterFactory(new JsonAdapters(JsonNames.DECLARED, Use.DIGESTS))
                    .registerTypeAdapterFactory(new ShuffledSets())
                    .create();

    private static final Gson EXACT = builder(JsonNumbers::exact).create();

    private Json() {}

    /** For values that other programs send or read. */
    private static JsonNames exchanged() {
        return Boolean.getBoolean(JsonNames.SENDS_ANNOTATED)
                ? JsonNames.ANNOTATED
                : JsonNames.DECLARED;
    }

    private static Map<JsonNames, Gson> byNames(Function<JsonNames, GsonBuilder> builder) {
        return Stream.of(JsonNames.values())
                .collect(Collectors.toMap(names -> names, builder.andThen(GsonBuilder::create)));
    }

    private static GsonBuilder builder(Function<String, Number> number) {
        return new GsonBuilder()
                .setStrictness(Strictness.STRICT)
                .setObjectToNumberStrategy(reader -> number.apply(reader.nextString()))
                .disableHtmlEscaping()
                .serializeNulls();
    }

    private static GsonBuilder forProgram(JsonNames names, Use use) {
        return builder(text -> JsonNumbers.plain(JsonNumbers.exact(text)))
                .setFieldNamingStrategy(names)
                .registerTypeAdapterFactory(new JsonAdapters(names, use))
                .registerTypeAdapterFactory(new JsonScalars(names));
    }

    /** Returns an exact value. Throws IllegalArgumentException if the text is not JSON. */
    static Object parse(String text) {
        return parse(EXACT, text, Object.class);
    }

    /** A copy of an exact value for the program, in which most fractions are a Double. */
    @SuppressWarnings("unchecked")
    static <T> T plain(T value) {
        if (value instanceof Map<?, ?> fields) {
            Map<Object, Object> copy = new LinkedHashMap<>(fields);
            copy.replaceAll((name, item) -> plain(item));
            return (T) copy;
        }
        if (value instanceof List<?> items) {
            List<Object> copy = new ArrayList<>(items);
            copy.replaceAll(Json::plain);
            return (T) copy;
        }
        return value instanceof Number number ? (T) JsonNumbers.plain(number) : value;
    }

    /** Throws IllegalArgumentException if the text is not the JSON of this type. */
    static <T> T parse(String text, Type type) {
        return parse(READERS.get(exchanged()), text, type);
    }

    private static <T> T parse(Gson gson, String text, Type type) {
        try {
            return gson.fromJson(text, type);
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
        return parseSealed(READERS.get(exchanged()), text, type);
    }

    private static <T> T parseSealed(Gson gson, String text, Type type) {
        try {
            return gson.fromJson(text, type);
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
        // The cause of a wrong number does not have its place.
        boolean hasBetterCause =
                failure.getCause() != null
                        && !(failure.getCause() instanceof NumberFormatException);
        Throwable cause = hasBetterCause ? failure.getCause() : failure;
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
    static <T> T as(Object value, Type type, boolean isSealed) {
        return as(READERS.get(exchanged()), value, type, isSealed);
    }

    /** Converts a value that {@link #normalized} has made, possibly in an earlier run. */
    static <T> T restored(Object value, Type type, boolean isSealed) {
        return as(READERS.get(JsonNames.DECLARED), value, type, isSealed);
    }

    @SuppressWarnings("unchecked")
    private static <T> T as(Gson gson, Object value, Type type, boolean isSealed) {
        if (value == null || type instanceof Class<?> known && known.isInstance(value)) {
            return (T) (type == BigDecimal.class ? value : plain(value));
        }
        if (type == byte[].class && value instanceof String text) {
            return (T) text.getBytes(StandardCharsets.UTF_8);
        }
        try {
            return isSealed
                    ? parseSealed(gson, write(value), type)
                    : parse(gson, write(value), type);
        } catch (IllegalArgumentException failure) {
            throw Mq9Exception.invalidRequest("the value is " + failure.getMessage());
        }
    }

    /** A value of the program as a later run gets it. */
    static Object normalized(Object value, String name) {
        return parse(tree(STORED, value, name).toString());
    }

    /** The JSON text of a value for a digest. */
    static String digestedText(Object value, String name) {
        return tree(DIGESTED, value, name).toString();
    }

    /** Parses JSON for a digest, in which each fraction is a Double. */
    static Object parseDigested(String text) {
        return parse(DIGESTED, text, Object.class);
    }

    /** The JSON text of the fields of a request. */
    static String write(Object value) {
        return SENDERS.get(exchanged()).toJson(tree(value, "value"));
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
        return tree(SENDERS.get(exchanged()), value, name);
    }

    private static JsonElement tree(Gson gson, Object value, String name) {
        try {
            return new JsonTree(gson).of(value, name);
        } catch (StackOverflowError failure) {
            throw Mq9Exception.invalidRequest(name + " contains itself, or is nested too deeply");
        }
    }
}
