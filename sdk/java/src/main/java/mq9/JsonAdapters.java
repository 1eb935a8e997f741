package mq9;

import com.google.gson.Gson;
import com.google.gson.JsonElement;
import com.google.gson.JsonNull;
import com.google.gson.JsonObject;
import com.google.gson.JsonParseException;
import com.google.gson.JsonParser;
import com.google.gson.TypeAdapter;
import com.google.gson.TypeAdapterFactory;
import com.google.gson.reflect.TypeToken;
import com.google.gson.stream.JsonReader;
import com.google.gson.stream.JsonToken;
import com.google.gson.stream.JsonWriter;
import java.io.IOException;
import java.lang.reflect.ParameterizedType;
import java.lang.reflect.RecordComponent;
import java.lang.reflect.Type;
import java.time.DateTimeException;
import java.time.Instant;
import java.time.ZoneId;
import java.util.Calendar;
import java.util.Date;
import java.util.List;
import java.util.Optional;
import java.util.stream.Stream;

/**
 * The JSON of classes that Gson does not support, or only in a form that other programs
 * misunderstand: times are in ISO 8601, independent of the time zone of the program, and an empty
 * {@code Optional} is null.
 */
final class JsonAdapters implements TypeAdapterFactory {
    private static final Gson PLAIN = new Gson();

    @Override
    @SuppressWarnings("unchecked")
    public <T> TypeAdapter<T> create(Gson gson, TypeToken<T> token) {
        Class<? super T> type = token.getRawType();
        if (type == Mq9File.class) {
            return (TypeAdapter<T>) FileFields.ADAPTER.nullSafe();
        }
        if (type == Optional.class) {
            Type item =
                    token.getType() instanceof ParameterizedType full
                            ? full.getActualTypeArguments()[0]
                            : Object.class;
            return (TypeAdapter<T>) optional(gson.getAdapter(TypeToken.get(item)));
        }
        if (type.isRecord()) {
            return withOptionals(gson.getDelegateAdapter(this, token), type);
        }
        boolean isTime = type.getPackageName().equals("java.time") && !type.isEnum();
        if (isTime || ZoneId.class.isAssignableFrom(type)) {
            return (TypeAdapter<T>) text(Object::toString, text -> parsed(type, text));
        }
        if (Date.class.isAssignableFrom(type)) {
            return (TypeAdapter<T>) text(value -> written((Date) value), text -> date(type, text));
        }
        if (Calendar.class.isAssignableFrom(type)) {
            return (TypeAdapter<T>)
                    text(
                            value -> ((Calendar) value).toInstant().toString(),
                            text -> {
                                Calendar calendar = Calendar.getInstance();
                                calendar.setTime((Date) date(Date.class, text));
                                return calendar;
                            });
        }
        return null;
    }

    private interface Parse {
        Object parse(String text) throws ReflectiveOperationException;
    }

    /** Values that are a text in JSON. */
    private static TypeAdapter<Object> text(
            java.util.function.Function<Object, String> write, Parse parse) {
        return new TypeAdapter<>() {
            @Override
            public void write(JsonWriter writer, Object value) throws IOException {
                writer.value(write.apply(value));
            }

            @Override
            public Object read(JsonReader reader) throws IOException {
                String text = reader.nextString();
                try {
                    return parse.parse(text);
                } catch (ReflectiveOperationException | DateTimeException failure) {
                    throw new JsonParseException("not a date or time: " + text, failure);
                }
            }
        }.nullSafe();
    }

    /** All classes of java.time have a method that reads their text. */
    private static Object parsed(Class<?> type, String text) throws ReflectiveOperationException {
        return ZoneId.class.isAssignableFrom(type)
                ? ZoneId.of(text)
                : type.getMethod("parse", CharSequence.class).invoke(null, text);
    }

    /** java.sql.Date and java.sql.Time have no time zone, and all other dates are instants. */
    private static boolean isLocal(Class<?> type) {
        return List.of("java.sql.Date", "java.sql.Time").contains(type.getName());
    }

    private static String written(Date date) {
        return isLocal(date.getClass()) ? date.toString() : date.toInstant().toString();
    }

    private static Object date(Class<?> type, String text) throws ReflectiveOperationException {
        if (isLocal(type)) {
            return type.getMethod("valueOf", String.class).invoke(null, text);
        }
        try {
            Instant time = java.time.OffsetDateTime.parse(text).toInstant();
            return type.getMethod("from", Instant.class).invoke(null, time);
        } catch (DateTimeException other) {
            return PLAIN.fromJson(
                    PLAIN.toJson(text), type); // as programs with older clients write it
        }
    }

    private static <V> TypeAdapter<Optional<V>> optional(TypeAdapter<V> item) {
        return new TypeAdapter<>() {
            @Override
            public void write(JsonWriter writer, Optional<V> value) throws IOException {
                if (value == null || value.isEmpty()) {
                    writer.nullValue();
                } else {
                    item.write(writer, value.get());
                }
            }

            @Override
            public Optional<V> read(JsonReader reader) throws IOException {
                if (reader.peek() == JsonToken.NULL) {
                    reader.nextNull();
                    return Optional.empty();
                }
                return Optional.ofNullable(item.read(reader));
            }
        };
    }

    /**
     * An absent field is an empty Optional, and not null. Returns null for a record without such a
     * field.
     */
    private static <T> TypeAdapter<T> withOptionals(TypeAdapter<T> adapter, Class<?> type) {
        List<String> names =
                Stream.of(type.getRecordComponents())
                        .filter(component -> component.getType() == Optional.class)
                        .map(RecordComponent::getName)
                        .toList();
        return names.isEmpty()
                ? null
                : new TypeAdapter<>() {
                    @Override
                    public void write(JsonWriter writer, T value) throws IOException {
                        adapter.write(writer, value);
                    }

                    @Override
                    public T read(JsonReader reader) {
                        JsonElement tree = JsonParser.parseReader(reader);
                        if (tree instanceof JsonObject fields) {
                            names.stream()
                                    .filter(name -> !fields.has(name))
                                    .forEach(name -> fields.add(name, JsonNull.INSTANCE));
                        }
                        return adapter.fromJsonTree(tree);
                    }
                };
    }
}
