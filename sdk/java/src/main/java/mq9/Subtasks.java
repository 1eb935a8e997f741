package mq9;

import java.time.Duration;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;

/** Submits the subtasks of one run. Each has a key that is the same in the next run, so the broker starts it only once. */
final class Subtasks {
    private final RunningTask parent;
    private final Consumer consumer;
    private final Client client;
    private final Set<String> used = ConcurrentHashMap.newKeySet(); // an address and a key
    private final AtomicBoolean isSettled = new AtomicBoolean(); // the worker has a replacement, or will not get one

    Subtasks(RunningTask parent, Consumer consumer) {
        this.parent = parent;
        this.consumer = consumer;
        this.client = consumer.client;
    }

    Task submit(String name, Object payload, SendOptions options) {
        Wire.checkMailbox(name, "submit");
        String msgId = options.get("mq9-msg-id", "");
        if (options.recipient != null && msgId.isEmpty()) {
            throw Mq9Exception.invalidRequest("a sealed subtask needs a `msgId`, by which the next run finds it");
        }
        String address = parent.repeat(lease -> client.names.verify(name));
        Values.Encoded input = client.inputOf(address, payload, options);
        if (!msgId.isEmpty()) {
            return send(address, msgId, input, options);
        }
        String hash = hash(input) + ".";
        String prefix = Wire.publicAddress(address) + " " + hash;
        int number = 1;
        while (!used.add(prefix + number)) {
            number++;
        }
        try {
            return send(address, hash + number, input, options);
        } catch (RuntimeException failure) {
            used.remove(prefix + number);
            throw failure;
        }
    }

    /** The run has ended. Returns whether another worker has taken its place. */
    boolean end() {
        return isSettled.getAndSet(true);
    }

    private Task send(String address, String key, Values.Encoded input, SendOptions options) {
        boolean isOwn = Wire.publicAddress(address)
                .equals(parent.id().substring(0, parent.id().lastIndexOf('/')));
        Map<String, String> headers = client.names.inHeaders(Wire.sendHeaders(options, null));
        headers.remove("mq9-msg-id");
        input.addTo(headers);
        if (isOwn) { // otherwise all waiting parents would start before the first child
            headers.putIfAbsent("mq9-priority", "urgent");
        }
        Head head = options.recipient == null
                ? null
                : Head.of("message", address, Head.idFrom(parent.id() + "/" + key), "");
        byte[] data =
                head == null ? input.data() : client.sealer.sealMessage(options.recipient, head, input.data(), headers);
        Map<String, Object> item = new HashMap<>(Wire.messageFields(data, headers));
        item.put("to", address);
        Fields reply =
                parent.command("TASK.SUBMIT", Duration.ZERO, Map.of(), Map.of("key", key, "sends", List.of(item)));
        if (isOwn && !isSettled.getAndSet(true)) {
            consumer.addWorker();
        }
        return client.submitted(address, reply, options, head);
    }

    private static String hash(Values.Encoded input) {
        Object value = Values.decode(input.data(), input.headers());
        return Head.idFrom(
                value instanceof byte[] data ? Base64.getEncoder().encodeToString(data) : Json.write(stable(value)));
    }

    /** Without what differs between processes: the order of the keys in a map, and the ids of files. */
    private static Object stable(Object value) {
        if (ObjectReference.isReference(value)) {
            ObjectReference file = ObjectReference.from(value);
            return List.of(file.sha256(), file.name());
        }
        if (value instanceof Map<?, ?> fields) {
            Map<Object, Object> sorted = new TreeMap<>(fields);
            sorted.replaceAll((name, item) -> stable(item));
            return sorted;
        }
        return value instanceof List<?> items
                ? items.stream().map(Subtasks::stable).toList()
                : value;
    }
}
