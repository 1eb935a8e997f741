package mq9;

import com.google.gson.Gson;
import com.google.gson.TypeAdapter;
import com.google.gson.TypeAdapterFactory;
import com.google.gson.reflect.TypeToken;
import com.google.gson.stream.JsonReader;
import com.google.gson.stream.JsonWriter;
import java.io.IOException;
import java.util.Arrays;
import java.util.Collection;
import java.util.Comparator;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;

/**
 * Writes the sets of {@code Set.of} and {@code Set.copyOf} in a fixed order. Each process shuffles
 * them in another way, so a replay would take the same payload for another one.
 */
final class ShuffledSets implements TypeAdapterFactory {
    private static final List<Class<?>> CLASSES =
            List.of(Set.of(1, 2).getClass(), Set.of(1, 2, 3).getClass());

    /** Returns any other collection as it is. */
    static Collection<?> inOrder(Collection<?> items) {
        if (!CLASSES.contains(items.getClass()) || items.size() < 2) {
            return items;
        }
        Map<Object, byte[]> keys = new IdentityHashMap<>();
        try {
            items.forEach(item -> keys.put(item, CallNames.input(item)));
        } catch (Mq9Exception.RequestError withoutJson) { // writing the item reports its place
            return items;
        }
        return items.stream().sorted(Comparator.comparing(keys::get, Arrays::compare)).toList();
    }

    @Override
    public <T> TypeAdapter<T> create(Gson gson, TypeToken<T> token) {
        Class<?> type = token.getRawType();
        boolean mayBeShuffled =
                type == Set.class || type == Collection.class || CLASSES.contains(type);
        if (!mayBeShuffled) {
            return null;
        }
        TypeAdapter<T> plain = gson.getDelegateAdapter(this, token);
        return new TypeAdapter<>() {
            @Override
            @SuppressWarnings("unchecked") // Gson's adapter only iterates
            public void write(JsonWriter writer, T value) throws IOException {
                plain.write(writer, value == null ? null : (T) inOrder((Collection<?>) value));
            }

            @Override
            public T read(JsonReader reader) throws IOException {
                return plain.read(reader);
            }
        };
    }
}
