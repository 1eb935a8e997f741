package mq9;

import com.google.gson.Gson;
import com.google.gson.JsonParseException;
import com.google.gson.JsonPrimitive;
import com.google.gson.TypeAdapter;
import com.google.gson.TypeAdapterFactory;
import com.google.gson.reflect.TypeToken;
import com.google.gson.stream.JsonReader;
import com.google.gson.stream.JsonToken;
import com.google.gson.stream.JsonWriter;
import java.io.IOException;
import java.lang.invoke.MethodType;
import java.math.BigDecimal;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;

/**
 * Reads numbers, booleans and enums into their declared types, or fails with the place. Gson would
 * round or wrap a number, and silently read any text as false.
 */
final class JsonScalars implements TypeAdapterFactory {
    /** A system property. Without it, a program can tolerate the new constants of a sender. */
    static final String STRICT_ENUMS = "mq9.strictEnums";

    private static final int SHOWN_CHARS_MAX = 60;
    private static final double DOUBLE_INTEGERS_END = 0x1p53; // below it, each integer is a double
    private static final double FLOAT_INTEGERS_END = 0x1p24;

    /** Each one returns null, or throws, if the text does not fit. */
    private static final Map<Class<?>, Function<String, Object>> PARSERS =
            Map.of(
                    Byte.class, JsonScalars::parseByte,
                    Short.class, JsonScalars::parseShort,
                    Integer.class, text -> decimal(text).intValueExact(),
                    Long.class, text -> decimal(text).longValueExact(),
                    Float.class, JsonScalars::parseFloat,
                    Double.class, JsonScalars::parseDouble,
                    Boolean.class, JsonScalars::parseBoolean);

    /** The bytes of other languages have no sign, and Gson's own adapter accepts both kinds. */
    private static final TypeAdapter<byte[]> BYTES = new Gson().getAdapter(byte[].class);

    private final JsonNames names;

    JsonScalars(JsonNames names) {
        this.names = names;
    }

    @Override
    @SuppressWarnings("unchecked")
    public <T> TypeAdapter<T> create(Gson gson, TypeToken<T> token) {
        Class<?> type = token.getRawType();
        if (type == byte[].class) {
            return (TypeAdapter<T>) BYTES;
        }
        if (Enum.class.isAssignableFrom(type) && type != Enum.class) {
            Class<?> declared = type.isEnum() ? type : type.getSuperclass();
            return JsonNames.hasOwnAdapter(declared)
                    ? null
                    : forEnum(declared, gson.getDelegateAdapter(this, token));
        }
        Function<String, Object> parse =
                PARSERS.get(MethodType.methodType(type).wrap().returnType());
        if (parse == null) {
            return null;
        }
        return new Checked<>(type, parse, gson.getDelegateAdapter(this, token), Map.of())
                .nullSafe();
    }

    private <T> TypeAdapter<T> forEnum(Class<?> type, TypeAdapter<T> plain) {
        Map<Object, String> written = new HashMap<>();
        Map<String, Object> constants = new HashMap<>();
        for (Object constant : type.getEnumConstants()) {
            var accepted = names.ofConstant((Enum<?>) constant);
            written.put(constant, accepted.get(0));
            accepted.forEach(name -> constants.putIfAbsent(name, constant));
            constants.put(accepted.get(0), constant);
        }
        Function<String, Object> parse =
                text ->
                        constants.containsKey(text)
                                ? constants.get(text)
                                : plain.fromJsonTree(new JsonPrimitive(text));
        return new Checked<>(type, parse, plain, written).nullSafe();
    }

    private static BigDecimal decimal(String text) {
        if (text.length() > JsonNumbers.DIGITS_MAX) {
            throw new NumberFormatException("too many digits");
        }
        return new BigDecimal(text.strip());
    }

    private static Byte parseByte(String text) {
        int number = decimal(text).intValueExact();
        return fitsBits(number, Byte.SIZE) ? (byte) number : null;
    }

    private static Short parseShort(String text) {
        int number = decimal(text).intValueExact();
        return fitsBits(number, Short.SIZE) ? (short) number : null;
    }

    /** Java has no unsigned types, so by default the sign bit can hold a part of the number. */
    private static boolean fitsBits(int number, int bits) {
        int signedEnd = 1 << (bits - 1);
        if (number < signedEnd) {
            return number >= -signedEnd;
        }
        return number < 2 * signedEnd && !JsonNumbers.mustBeExact();
    }

    private static Boolean parseBoolean(String text) {
        boolean isBoolean = text.equalsIgnoreCase("true") || text.equalsIgnoreCase("false");
        return isBoolean ? Boolean.valueOf(text) : null;
    }

    private static Double parseDouble(String text) {
        double number = Double.parseDouble(text);
        if (!isInRange(number, text)) {
            return null;
        }
        boolean isAtRisk = Math.abs(number) >= DOUBLE_INTEGERS_END && !hasExponent(text);
        if (!isAtRisk || !JsonNumbers.mustBeExact()) {
            return number;
        }
        BigDecimal sent = decimal(text);
        boolean isExact = new BigDecimal(number).compareTo(sent) == 0; // as JavaScript sends floats
        return isExact || JsonNumbers.fitsDouble(sent) ? number : null;
    }

    private static Float parseFloat(String text) {
        float number = Float.parseFloat(text);
        if (!isInRange(number, text)) {
            return null;
        }
        boolean isAtRisk = Math.abs(number) >= FLOAT_INTEGERS_END && !hasExponent(text);
        if (!isAtRisk || !JsonNumbers.mustBeExact()) {
            return number;
        }
        return JsonNumbers.roundsTo(number, decimal(text)) ? number : null;
    }

    private static boolean isInRange(double number, String text) {
        if (number != 0 && Double.isFinite(number)) {
            return true;
        }
        if (JsonNumbers.mustBeExact()) {
            return number == 0 && decimal(text).signum() == 0;
        }
        return Double.isFinite(Double.parseDouble(text)); // a float can overflow
    }

    /** Such a number is a measurement, and no id or amount. It takes the nearest float. */
    private static boolean hasExponent(String text) {
        return text.contains("e") || text.contains("E");
    }

    /** Reads the text of one value with a parser. */
    private static final class Checked<T> extends TypeAdapter<T> {
        private final Class<?> type;
        private final Function<String, Object> parse;
        private final TypeAdapter<T> plain;
        private final Map<Object, String> constantNames;
        private final AtomicBoolean hasWarned = new AtomicBoolean();

        Checked(
                Class<?> type,
                Function<String, Object> parse,
                TypeAdapter<T> plain,
                Map<Object, String> constantNames) {
            this.type = type;
            this.parse = parse;
            this.plain = plain;
            this.constantNames = constantNames;
        }

        @Override
        public void write(JsonWriter writer, T value) throws IOException {
            if (constantNames.containsKey(value)) {
                writer.value(constantNames.get(value));
            } else {
                plain.write(writer, value);
            }
        }

        @Override
        @SuppressWarnings("unchecked")
        public T read(JsonReader reader) throws IOException {
            JsonToken token = reader.peek();
            String text =
                    token == JsonToken.BOOLEAN
                            ? String.valueOf(reader.nextBoolean())
                            : reader.nextString();
            Object value;
            try {
                value = parse.apply(text);
            } catch (ArithmeticException | NumberFormatException unfit) {
                value = null;
            }
            if (value != null) {
                return (T) value;
            }
            boolean isBoolean = type == boolean.class || type == Boolean.class;
            Tolerance tolerance = Tolerance.current();
            boolean meansFalse =
                    isBoolean
                            && token == JsonToken.STRING
                            && (meansNo(text) || tolerance == Tolerance.ACCEPTED_ANSWER);
            boolean isStrict =
                    tolerance == Tolerance.NEW_ANSWER || Boolean.getBoolean(STRICT_ENUMS);
            if (isStrict || !(type.isEnum() || meansFalse)) {
                throw misfit(text, type.getSimpleName(), reader);
            }
            Boolean fallback = isBoolean ? Boolean.FALSE : null;
            if (!hasWarned.getAndSet(true)) {
                // Without the constant and its place, which can be sealed data.
                String warning = "an unknown constant of %s is %s: -D%s=true makes it an error";
                Connection.log(warning.formatted(type.getName(), fallback, STRICT_ENUMS), null);
            }
            return (T) fallback;
        }
    }

    /** A form sends an empty text for a box that is not checked. */
    private static boolean meansNo(String text) {
        return text.matches("(?i)|0|off") || Boolean.FALSE.equals(Consent.in(text));
    }

    /** The error for the value that the reader has just returned. */
    static JsonParseException misfit(String text, String typeName, JsonReader reader) {
        JsonPrimitive shown =
                new JsonPrimitive(text.substring(0, Math.min(text.length(), SHOWN_CHARS_MAX)));
        return new JsonParseException(
                shown
                        + " does not fit the type "
                        + typeName
                        + " at path "
                        + reader.getPreviousPath());
    }
}
