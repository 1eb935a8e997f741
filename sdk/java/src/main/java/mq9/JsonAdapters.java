package mq9;

import com.google.gson.Gson;
import com.google.gson.JsonElement;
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
import java.lang.reflect.Type;
import java.time.DateTimeException;
import java.time.Instant;
import java.time.LocalDateTime;
import java.time.LocalTime;
import java.time.ZoneId;
import java.time.ZonedDateTime;
import java.util.Calendar;
import java.util.Collection;
import java.util.Date;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.Function;
import java.util.regex.Pattern;

/**
 * The JSON of classes that Gson does not support, or only in a form that other programs
 * misunderstand: times are in ISO 8601, independent of the time zone of the program, and an empty
 * {@code Optional} is null.
 */
final class JsonAdapters implements TypeAdapterFactory {
    private static final Gson PLAIN = new Gson();
    private static final Pattern FULL_MINUTE = Pattern.compile("^([-+\\d]+T)?\\d\\d:\\d\\d(?!:)");
    private static final Pattern ZONE_NAME = Pattern.compile("\\[[^\\[\\]]+]$");
    private static final String PATH = "path $"; // precedes the place in the errors of Gson

    /** What a Gson with these adapters does. */
    enum Use {
        READING,
        WRITING,
        DIGESTS
    }

    private final JsonNames names;
    private final Use use;
    private final Function<Object, String> writeTime;

    JsonAdapters(JsonNames names, Use use) {
        this.names = names;
        this.use = use;
        this.writeTime = use == Use.DIGESTS ? Object::toString : JsonAdapters::withSeconds;
    }

    /**
     * Java omits the seconds of a full minute, but RFC 3339 requires them. It does not cover local
     * times, whose readers can expect a text such as 09:30.
     */
    static String withSeconds(Object time) {
        if (time instanceof LocalTime || time instanceof LocalDateTime) {
            return time.toString();
        }
        return FULL_MINUTE.matcher(time.toString()).replaceFirst("$0:00");
    }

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

        boolean isTime = type.getPackageName().equals("java.time") && !type.isEnum();
        if (isTime || ZoneId.class.isAssignableFrom(type)) {
            return (TypeAdapter<T>) text(writeTime, text -> parsed(type, text));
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
        return forObject(gson, token);
    }

    private interface Parse {
        Object parse(String text) throws ReflectiveOperationException;
    }

    /** Values that are a text in JSON. */
    private static TypeAdapter<Object> text(Function<Object, String> write, Parse parse) {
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
                } catch (ReflectiveOperationException
                        | DateTimeException
                        | JsonParseException failure) {
                    throw JsonScalars.misfit(text, "of this date or time", reader);
                }
            }
        }.nullSafe();
    }

    /** All classes of java.time have a method that reads their text. */
    private static Object parsed(Class<?> type, String text) throws ReflectiveOperationException {
        if (ZoneId.class.isAssignableFrom(type)) {
            return ZoneId.of(text);
        }
        String readable =
                type == ZonedDateTime.class ? text : ZONE_NAME.matcher(text).replaceFirst("");
        return type.getMethod("parse", CharSequence.class).invoke(null, readable);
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
            Instant time = ZonedDateTime.parse(text).toInstant();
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

    /** Reads an object with {@link FieldKeys}. Returns null for a class that has no use for it. */
    private <T> TypeAdapter<T> forObject(Gson gson, TypeToken<T> token) {
        Class<?> type = token.getRawType();
        FieldKeys keys = new FieldKeys(type, names);
        boolean isContainer =
                Map.class.isAssignableFrom(type) || Collection.class.isAssignableFrom(type);
        // For writing, Gson would prefer this adapter of a subclass to the @JsonAdapter of its
        // base.
        boolean isRead = use == Use.READING && keys.hasFields() && !isContainer;
        if (!isRead && !keys.hasAliasesOrOptionals()) {
            return null;
        }
        TypeAdapter<T> adapter = gson.getDelegateAdapter(this, token);
        return new TypeAdapter<>() {
            @Override
            public void write(JsonWriter writer, T value) throws IOException {
                // Gson looks for a subclass only if the declared type has no adapter like this one.
                if (value != null
                        && value.getClass() != token.getRawType()
                        && token.getType() instanceof Class) {
                    gson.toJson(value, value.getClass(), writer);
                } else {
                    adapter.write(writer, value);
                }
            }

            @Override
            public T read(JsonReader reader) {
                return readObject(adapter, keys, reader);
            }
        };
    }

    /** Converts the next value of the reader. An error has the whole path. */
    private static <T> T readObject(TypeAdapter<T> adapter, FieldKeys keys, JsonReader reader) {
        String path = reader.getPath();
        JsonElement part = JsonParser.parseReader(reader);
        try {
            if (part instanceof JsonObject object) {
                keys.align(object.asMap());
            }
            return adapter.fromJsonTree(part);
        } catch (JsonParseException failure) {
            throw new JsonParseException(Json.reason(failure).replace(PATH, "path " + path));
        }
    }
}
