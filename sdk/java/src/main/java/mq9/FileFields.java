package mq9;

import com.google.gson.JsonParseException;
import com.google.gson.JsonParser;
import com.google.gson.TypeAdapter;
import com.google.gson.stream.JsonReader;
import com.google.gson.stream.JsonWriter;
import java.io.IOException;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.Supplier;

/**
 * The files inside one value. In JSON, each one is an {@link ObjectReference}, and a header lists
 * them for the broker.
 *
 * <p>Gson gives its adapters no context, so they find it in a variable of the thread.
 */
final class FileFields {
    static final String HEADER = "mq9-files";

    private static final int FILES_MAX = 32; // the limit of the broker
    private static final ThreadLocal<FileFields> WRITING = new ThreadLocal<>();
    private static final ThreadLocal<Commands> READING = new ThreadLocal<>();

    static final TypeAdapter<Mq9File> ADAPTER =
            new TypeAdapter<>() {
                @Override
                public void write(JsonWriter writer, Mq9File file) throws IOException {
                    if (WRITING.get() == null) {
                        throw new IllegalArgumentException(
                                "only the input and the result of a task can contain a file");
                    }
                    writer.value(
                            WRITING.get().marks.computeIfAbsent(file, each -> Wire.randomHex(16)));
                }

                @Override
                public Mq9File read(JsonReader reader) {
                    Object value = Json.parse(JsonParser.parseReader(reader).toString());
                    if (READING.get() == null || !ObjectReference.isReference(value)) {
                        throw new JsonParseException("expected a file at " + reader.getPath());
                    }
                    return Mq9File.stored(READING.get(), value);
                }
            };

    private final Map<Mq9File, String> marks =
            new LinkedHashMap<>(); // stand for the files until they are stored
    private final Map<String, String> references = new LinkedHashMap<>(); // JSON, by their marks

    /** Runs a conversion to JSON, in which files are permitted. */
    <T> T collect(Supplier<T> write) {
        return with(WRITING, this, write);
    }

    boolean isEmpty() {
        return marks.isEmpty();
    }

    /**
     * Uploads the collected files if necessary, and adds the header. Returns the JSON with their
     * references.
     */
    String store(String json, Supplier<Upload> uploads, Map<String, String> headers)
            throws IOException {
        if (marks.size() > FILES_MAX) {
            throw Mq9Exception.invalidRequest(
                    "a value can contain up to " + FILES_MAX + " files, not " + marks.size());
        }
        Set<String> entries = new LinkedHashSet<>();

        for (Mq9File file : marks.keySet()) {
            ObjectReference reference = uploads.get().store(file).describing(file);
            entries.add(reference.header() + " " + reference.mailbox());
            references.put(Json.write(marks.get(file)), Json.write(reference.value()));
        }
        headers.put(HEADER, String.join(",", entries));
        return withReferences(json);
    }

    /** Replaces the marks of the files that {@link #store} has stored. */
    String withReferences(String json) {
        String complete = json;
        for (Map.Entry<String, String> each : references.entrySet()) {
            complete = complete.replace(each.getKey(), each.getValue());
        }
        return complete;
    }

    /** Runs a conversion from JSON, in which references become files. */
    @SuppressWarnings("unchecked")
    static <T> T read(Commands client, Supplier<T> convert) {
        return (T) withFiles(client, with(READING, client, convert));
    }

    /**
     * Replaces references with files, in maps and lists whose type does not say where the files
     * are.
     */
    @SuppressWarnings("unchecked")
    private static Object withFiles(Commands client, Object value) {
        if (ObjectReference.isReference(value)) {
            return Mq9File.stored(client, value);
        }
        if (value instanceof Map) {
            ((Map<Object, Object>) value).replaceAll((name, item) -> withFiles(client, item));
        } else if (value instanceof List) {
            ((List<Object>) value).replaceAll(item -> withFiles(client, item));
        }
        return value;
    }

    private static <C, T> T with(ThreadLocal<C> variable, C context, Supplier<T> conversion) {
        C outer = variable.get();
        variable.set(context);
        try {
            return conversion.get();
        } finally {
            variable.set(outer);
        }
    }
}
