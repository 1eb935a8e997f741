package mq9;

import com.google.gson.JsonElement;
import com.google.gson.JsonParser;
import com.google.gson.JsonPrimitive;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;

/** Tells the broker that a task has its result, or has failed for good. */
record TaskEnd(TaskLink link) {
    private static final String NOT_STORED =
            "the function has ended, but its result cannot be stored: ";
    private static final Set<String> ENDS = Set.of("failed", "rejected", "canceled");

    /**
     * Reports the result. Returns false if the message still needs an ordinary acknowledgement.
     *
     * @throws Mq9Exception.TaskFailed if the broker can never accept the result. Then another run
     *     would not help.
     */
    boolean complete(Object result, List<Send> sends) {
        try {
            if (link.hasTask()) {
                storeResult(result, Send.request(sends));
                return true;
            }
            if (sends.isEmpty()) {
                return false;
            }
            link.acknowledge(
                    new AckOptions()
                            .sends(sends.stream().map(Send::item).toArray(SendItem[]::new)));
            return true;
        } catch (Mq9Exception.DeliveryLost | Mq9Exception.TaskEnded | Mq9Exception.Closed over) {
            throw over;
        } catch (Mq9Exception failure) {
            throw new Mq9Exception.TaskFailed(NOT_STORED + failure.text()).raisedIf(true);
        } catch (IOException | UncheckedIOException unreadable) {
            throw new Mq9Exception.TaskFailed(NOT_STORED + Wire.describe(unreadable))
                    .raisedIf(true);
        }
    }

    /**
     * Completes the task. A file, and a value that is too large for a request, are sent by
     * reference.
     */
    private void storeResult(Object result, Map<String, Object> body) throws IOException {
        body.put("state", "completed");
        Map<String, String> headers = new HashMap<>();
        ObjectReference reference;
        if (result instanceof ResultFile file) {
            try (InputStream content = file.open()) {
                reference = link.upload(link.isSealed()).store(content, "bytes");
            }
        } else if (result instanceof Mq9File file && file.reference == null) {
            reference = link.upload(link.isSealed()).store(file);
        } else {
            FileFields files = new FileFields();
            JsonElement value = files.collect(() -> Json.tree(result, "result"));
            if (!files.isEmpty()) {
                value =
                        JsonParser.parseString(
                                files.store(
                                        value.toString(),
                                        () -> link.upload(link.isSealed()),
                                        headers));
            }
            body.put("result", value);
            if (updateIfFits(body, headers)) {
                return;
            }
            boolean isText = value instanceof JsonPrimitive single && single.isString();
            byte[] content = Bytes.utf8(isText ? value.getAsString() : value.toString());
            reference =
                    link.upload(link.isSealed())
                            .store(new ByteArrayInputStream(content), isText ? "text" : "json");
        }
        body.put("result", reference.value());
        headers.put(ObjectReference.HEADER, reference.header());
        link.update(body, headers);
    }

    private boolean updateIfFits(Map<String, Object> body, Map<String, String> headers) {
        try {
            link.update(body, headers);
            return true;
        } catch (Mq9Exception.RequestError failure) {
            if (failure.code().equals(Mq9Exception.PAYLOAD_TOO_LARGE)) {
                return false;
            }
            throw failure;
        }
    }

    /** Reports that another attempt would fail too. The traceback can be null. */
    void fail(Mq9Exception.TaskFailed failure, String traceback) {
        String state = ENDS.contains(failure.state()) ? failure.state() : "failed";
        String reason = Wire.shortReason(failure.text());
        Map<String, Object> fields = new HashMap<>(Map.of("state", state, "reason", reason));
        fields.put("raised", !failure.isDeliberate);
        if (link.isSealed()) { // only the caller gets the text
            fields.putAll(Map.of("reason", "TaskFailed", "result", reason));
        } else if (traceback != null) {
            fields.put("traceback", traceback);
        }
        try {
            end(fields);
        } catch (Mq9Exception.Forbidden refusal) {
            if (!refusal.code().equals(Mq9Exception.POLICY_VIOLATION)) {
                throw refusal;
            }
            end(
                    Map.of(
                            "state",
                            state,
                            "reason",
                            Wire.shortReason(refusal.text()),
                            "raised",
                            false));
        }
    }

    private void end(Map<String, Object> fields) {
        if (!link.hasTask()) {
            link.acknowledge(
                    new AckOptions().outcome("dead").reason((String) fields.get("reason")));
        } else {
            link.update(fields, Map.of());
        }
    }
}
