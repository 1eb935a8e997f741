package mq9;

import com.google.gson.Gson;
import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonNull;
import com.google.gson.JsonObject;
import com.google.gson.JsonParseException;
import com.google.gson.JsonParser;
import com.google.gson.JsonPrimitive;
import com.google.gson.stream.JsonWriter;
import java.io.File;
import java.io.IOException;
import java.io.InputStream;
import java.io.StringWriter;
import java.lang.reflect.Array;
import java.lang.reflect.Modifier;
import java.nio.file.Path;
import java.util.ArrayDeque;
import java.util.Collection;
import java.util.Deque;
import java.util.Iterator;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * Converts the values of the program to JSON. What JSON cannot represent is an error with the place
 * of the value, for example {@code result['scores'][2]}. Gson writes records and classes, and this
 * class everything that can contain them.
 */
final class JsonTree {
    private static final AtomicBoolean HAS_WARNED = new AtomicBoolean();
    private final Gson gson;

    JsonTree(Gson gson) {
        this.gson = gson;
    }

    JsonElement of(Object value, String path) {
        if (value == null) {
            return JsonNull.INSTANCE;
        }
        if (value instanceof JsonElement element) {
            return element;
        }
        if (value instanceof Optional<?> optional) {
            return of(optional.orElse(null), path);
        }
        if (value instanceof Map<?, ?> map) {
            return object(map, path);
        }
        if (value instanceof Collection<?> items) {
            return array(
                    (gson == Json.STORED ? items : ShuffledSets.inOrder(items)).iterator(), path);
        }
        if (value instanceof byte[] && !HAS_WARNED.getAndSet(true)) {
            Connection.log(
                    "byte[] in JSON is deprecated, because it arrives as a list of numbers: use text or a file",
                    null);
        }
        if (value.getClass().isArray()) {
            JsonArray result = new JsonArray();
            for (int index = 0; index < Array.getLength(value); index++) {
                result.add(of(Array.get(value, index), path + "[" + index + "]"));
            }
            return result;
        }
        return single(value, path);
    }

    private JsonObject object(Map<?, ?> map, String path) {
        JsonObject result = new JsonObject();
        for (Map.Entry<?, ?> entry : map.entrySet()) {
            String name = String.valueOf(entry.getKey());
            if (result.has(name)) {
                throw Mq9Exception.invalidRequest(
                        path + " has two keys that are the same text in JSON");
            }
            result.add(name, of(entry.getValue(), path + "['" + name + "']"));
        }
        return result;
    }

    private JsonArray array(Iterator<?> items, String path) {
        JsonArray result = new JsonArray();
        while (items.hasNext()) {
            result.add(of(items.next(), path + "[" + result.size() + "]"));
        }
        return result;
    }

    private JsonElement single(Object value, String path) {
        if (value instanceof CharSequence || value instanceof Character) {
            return new JsonPrimitive(text(value.toString(), path));
        }
        if (value instanceof Boolean flag) {
            return new JsonPrimitive(flag);
        }
        if (value instanceof Number number) {
            if (!Double.isFinite(number.doubleValue())
                    && (value instanceof Double || value instanceof Float)) {
                throw invalid(number + " (" + path + ")");
            }
            return new JsonPrimitive(number);
        }
        if (value instanceof Path
                || value instanceof File
                || value instanceof InputStream
                || value instanceof ResultFile) {
            throw invalid(
                    "a file ("
                            + path
                            + "): use sendFile or submitFile, or an Mq9File in an input or a result");
        }
        Class<?> type = value.getClass();
        boolean isInner =
                type.isAnonymousClass()
                        || type.isLocalClass() && !Modifier.isStatic(type.getModifiers());
        if (type.isSynthetic() || isInner && !(value instanceof Enum<?>)) {
            throw invalid("an object of a class inside a method (" + path + "): use a record");
        }
        return written(value, path);
    }

    /** An object of another class. */
    private JsonElement written(Object value, String path) {
        StringWriter text = new StringWriter();
        PathWriter writer = new PathWriter(text, path);
        try {
            gson.toJson(value, value.getClass(), writer);
        } catch (IllegalArgumentException
                | UnsupportedOperationException
                | JsonParseException failure) {
            Mq9Exception error =
                    invalid(
                            "a "
                                    + value.getClass().getName()
                                    + " ("
                                    + writer.path()
                                    + "): "
                                    + Json.reason(failure));
            error.initCause(failure);
            throw error;
        }
        return JsonParser.parseString(text(text.toString(), path));
    }

    /** The text, if it is complete: UTF-8 cannot represent half of a character. */
    static String text(String text, String path) {
        for (int index = 0; index < text.length(); index++) {
            if (Character.isSurrogate(text.charAt(index))) {
                if (!Character.isSurrogatePair(
                        text.charAt(index),
                        index + 1 < text.length() ? text.charAt(index + 1) : 0)) {
                    throw Mq9Exception.invalidRequest(
                            path + " contains half of a character, at position " + index);
                }
                index++;
            }
        }
        return text;
    }

    private static Mq9Exception invalid(String value) {
        return Mq9Exception.invalidRequest("JSON cannot represent " + value);
    }

    /** Knows the place of the value that it writes. */
    private static final class PathWriter extends JsonWriter {
        private final String start;
        private final Deque<Object> places =
                new ArrayDeque<>(); // the name or the index in each object and array

        PathWriter(StringWriter text, String start) {
            super(text);
            this.start = start;
        }

        String path() {
            StringBuilder path = new StringBuilder(start);
            places.descendingIterator()
                    .forEachRemaining(place ->
                            path.append(
                                    place instanceof String
                                            ? "['" + place + "']"
                                            : "[" + place + "]"));
            return path.toString();
        }

        private JsonWriter written() {
            if (places.peek() instanceof Integer index) {
                places.pop();
                places.push(index + 1);
            }
            return this;
        }

        @Override
        public JsonWriter beginArray() throws IOException {
            super.beginArray();
            places.push(0);
            return this;
        }

        @Override
        public JsonWriter endArray() throws IOException {
            super.endArray();
            places.pop();
            return written();
        }

        @Override
        public JsonWriter beginObject() throws IOException {
            super.beginObject();
            places.push("");
            return this;
        }

        @Override
        public JsonWriter endObject() throws IOException {
            super.endObject();
            places.pop();
            return written();
        }

        @Override
        public JsonWriter name(String name) throws IOException {
            places.pop();
            places.push(name);
            return super.name(name);
        }

        @Override
        public JsonWriter nullValue() throws IOException {
            super.nullValue();
            return written();
        }

        @Override
        public JsonWriter value(String value) throws IOException {
            super.value(value);
            return value == null ? this : written(); // super has called nullValue
        }

        @Override
        public JsonWriter value(boolean value) throws IOException {
            super.value(value);
            return written();
        }

        @Override
        public JsonWriter value(Boolean value) throws IOException {
            super.value(value);
            return value == null ? this : written();
        }

        @Override
        public JsonWriter value(float value) throws IOException {
            super.value(value);
            return written();
        }

        @Override
        public JsonWriter value(double value) throws IOException {
            super.value(value);
            return written();
        }

        @Override
        public JsonWriter value(long value) throws IOException {
            super.value(value);
            return written();
        }

        @Override
        public JsonWriter value(Number value) throws IOException {
            super.value(value);
            return value == null ? this : written();
        }
    }
}
