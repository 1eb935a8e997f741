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
import com.google.gson.stream.JsonWriter;
import java.io.IOException;
import java.lang.reflect.Modifier;
import java.lang.reflect.Type;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/**
 * Reads JSON in which some objects have a subclass of their declared type. No IO.
 *
 * <p>Gson knows the declared type of each object, but not its path. So a copy of the JSON gets a
 * tag in each of these objects, and this class reads the tags.
 */
final class SubclassReader implements TypeAdapterFactory {
    private static final String TAG = "$mq9.subclass"; // its value is an index in `paths`

    /** The classes that {@link #read} has used, because they differ from the declared types. */
    final Map<List<Object>, String> needed = new LinkedHashMap<>();

    private final Map<List<Object>, String> classes;
    private final List<List<Object>> paths;
    private final ClassLoader loader;

    /** {@code classes} has the names of classes by their paths in the JSON. */
    SubclassReader(Map<List<Object>, String> classes, ClassLoader loader) {
        this.classes = classes;
        this.paths = List.copyOf(classes.keySet());
        this.loader = loader;
    }

    /** Throws a RuntimeException if the JSON does not fit. */
    <T> T read(Object json, Type type) {
        JsonElement tagged = Json.tree(json, "result");
        for (int index = 0; index < paths.size(); index++) {
            JsonElement element = tagged;
            for (Object place : paths.get(index)) {
                element =
                        place instanceof Number number
                                ? element.getAsJsonArray().get(number.intValue())
                                : element.getAsJsonObject().get((String) place);
            }
            element.getAsJsonObject().addProperty(TAG, index);
        }
        return Json.STORED
                .newBuilder()
                .registerTypeAdapterFactory(this)
                .create()
                .fromJson(tagged, type);
    }

    @Override
    public <T> TypeAdapter<T> create(Gson gson, TypeToken<T> token) {
        Class<? super T> declared = token.getRawType();
        if (!ResultType.isOwnClass(declared) || Modifier.isFinal(declared.getModifiers())) {
            return null;
        }
        TypeAdapter<T> plain = gson.getDelegateAdapter(this, token);
        return new TypeAdapter<>() {
            @Override
            public void write(JsonWriter writer, T value) throws IOException {
                plain.write(writer, value);
            }

            @Override
            @SuppressWarnings("unchecked")
            public T read(JsonReader reader) {
                JsonElement json = JsonParser.parseReader(reader);
                JsonElement tag = json instanceof JsonObject fields ? fields.remove(TAG) : null;
                Class<?> actual =
                        tag == null ? declared : classAt(paths.get(tag.getAsInt()), declared);
                return actual == declared
                        ? plain.fromJsonTree(json)
                        : (T) gson.fromJson(json, actual);
            }
        };
    }

    private Class<?> classAt(List<Object> path, Class<?> declared) {
        String name = classes.get(path);
        if (name.equals(declared.getName())) {
            return declared;
        }
        needed.put(path, name);
        try {
            return Class.forName(name, false, loader).asSubclass(declared);
        } catch (ClassNotFoundException gone) {
            throw new JsonParseException("the class " + name + " is gone");
        }
    }
}
