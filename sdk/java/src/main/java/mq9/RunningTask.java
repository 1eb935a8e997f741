package mq9;

import com.google.gson.JsonElement;
import com.google.gson.JsonParser;
import com.google.gson.JsonPrimitive;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.lang.reflect.Type;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Base64;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Function;

/**
 * What a function can do while it processes a message: save its state, report progress, emit output, ask, and send messages.
 *
 * <p>If the message belongs to no task, no caller gets {@link #progress}, {@link #emit} or {@link #ask}, and {@link #save} has
 * no effect.
 *
 * <p>A sealed task has a sealed first message. Its events, parts and result are sealed for the caller, its snapshot for this agent.
 */
public final class RunningTask {
    private static final String RECORD = "$mq9"; // the key that distinguishes a record from the snapshot of a function
    private static final String BASE64 = "base64"; // marks an answer that is bytes in a record
    private static final String DEFAULT = "default"; // marks the answer of the broker after a timeout
    private static final int REFERENCE_BYTES = 1024; // a smaller snapshot gains nothing as an object
    private static final Duration ROOM_WAIT = Duration.ofHours(1); // for a broker that cannot store a finished result

    private static final String NOT_STORED = "the function has ended, but its result cannot be stored: ";
    private static final Set<String> ENDS = Set.of("failed", "rejected", "canceled");
    private static final List<String> VALUES = List.of("event", "result", "snapshot"); // in a TASK.UPDATE

    /** Ends the run of a function that has asked a question. Not an Exception, so that no function catches it. */
    static final class Suspended extends Error {
        private static final long serialVersionUID = 1;

        Suspended() {
            super("mq9: the function runs again when the answer arrives", null, false, false);
        }
    }

    /** Happens when the function has ended. */
    final Event ended = new Event();

    final Subtasks subtasks;
    private final Consumer consumer;
    private final PartSender output; // null without a task
    private final Message current; // the message that the broker has delivered: the first one, or an answer
    private final FutureTask<Void> run;
    private final FutureTask<Void> watcher = new FutureTask<>(this::waitForEnd, null);
    private final AtomicReference<Mq9Exception> stopReason = new AtomicReference<>();
    private final Queue<SendItem> sends = new ConcurrentLinkedQueue<>();
    /** Each with its answer if there is one, and then perhaps BASE64 or DEFAULT. */
    private final List<List<Object>> questions = new ArrayList<>();

    private final Set<Integer> answered = new HashSet<>(); // the questions that this run has asked again
    private Message message;
    private Object snapshot;
    private boolean isLoaded;
    private int watchTicks;
    private Object result;
    private Throwable failure;
    private volatile long limitEndNs = System.nanoTime() + Task.NO_LIMIT.toNanos();
    private volatile boolean isSuspended;

    RunningTask(
            Consumer consumer,
            Message message,
            WorkFunction function,
            java.util.function.Consumer<RunningTask> onStart) {
        this.consumer = consumer;
        this.subtasks = new Subtasks(this, consumer);
        this.current = message;
        this.message = message;
        this.output = id().isEmpty() ? null : new PartSender(consumer, message);
        this.run = new FutureTask<>(
                () -> {
                    try {
                        onStart.accept(this);
                        load();
                        isLoaded = true;
                        result = function.run(this);
                    } catch (Throwable thrown) { // an ExecutionException would call its toString
                        failure = thrown;
                    }
                },
                null);
    }

    /** The id of the task, or an empty text. */
    public String id() {
        return current.task();
    }

    /** The first message of the task. */
    public Message message() {
        return message;
    }

    /**
     * The content of the first message: as {@code byte[]}, as a {@code String}, as an {@code Object} like {@link Message#value},
     * or as another type like {@link Message#json(Class)}. Unlike those methods, it also loads a file of up to 256 MiB.
     */
    @SuppressWarnings("unchecked")
    public <T> T input(Class<T> type) {
        return (T) message.load(type);
    }

    /** The same for a type with parameters. */
    @SuppressWarnings("unchecked")
    public <T> T input(JsonType<T> type) {
        return (T) message.load(type.type);
    }

    /** What an earlier run has saved, or null. */
    public <T> T snapshot(Class<T> type) {
        return Json.as(snapshot, type, current.isSealed());
    }

    /** The same for a type with parameters. */
    public <T> T snapshot(JsonType<T> type) {
        return Json.as(snapshot, type.type, current.isSealed());
    }

    /**
     * Stores the state of the work, which JSON can represent. After a crash, the next run gets it. Null removes the earlier
     * state.
     */
    public void save(Object state) {
        checkRunning("save");
        snapshot = normalized(state, "snapshot");
        if (!id().isEmpty()) {
            Map<String, Object> body = new HashMap<>();
            body.put("snapshot", questions.isEmpty() ? snapshot : record());
            update(body, true);
        }
    }

    /** Tells everyone who watches the task how far it is. The value is anything that JSON can represent. */
    public void progress(Object value) {
        checkRunning("progress");
        Map<String, Object> body = new HashMap<>();
        body.put("event", Json.tree(value, "progress"));
        if (!id().isEmpty()) {
            update(body, false);
        }
    }

    /**
     * Adds a part to the live output that {@link Task#stream} returns, for example some words of a model.
     *
     * <p>This never waits, and any thread can call it. The value is anything that JSON can represent, up to 64 KiB. The broker
     * does not store parts on its disk, so the result must be complete without them.
     */
    public void emit(Object value) {
        if (isStopped()) { // this also ends a function that ignores interrupts
            throw stopReason.get();
        }
        checkRunning("emit");
        JsonElement part = Json.tree(value, "part");
        if (output == null) {
            return;
        }
        if (current.isSealed()) {
            Head head = Head.of("part", current.head.to(), Head.newId(), message.sealedId);
            part = Json.tree(consumer.client.sealer.sealValue(current.sender, head, part), "part");
        }
        output.add(part);
    }

    /**
     * Asks the caller, and returns the answer.
     *
     * <p>The first call does not return: the run ends here. When the answer has arrived, the function starts again, and
     * this call returns. To continue and not repeat its work, the function calls {@link #save} before it asks.
     */
    public <T> T ask(Object question, Class<T> type) {
        return answerTo(question, type, new AskOptions());
    }

    /** The same for a type with parameters. */
    public <T> T ask(Object question, JsonType<T> type) {
        return answerTo(question, type.type, new AskOptions());
    }

    /** The same with choices or a deadline. The question stays open after an answer that does not fit. */
    public <T> T ask(Object question, Class<T> type, AskOptions options) {
        return answerTo(question, type, options.expecting(type));
    }

    /** The same for a type with parameters. */
    public <T> T ask(Object question, JsonType<T> type, AskOptions options) {
        return answerTo(question, type.type, options);
    }

    private <T> T answerTo(Object question, Type type, AskOptions options) {
        checkRunning("ask");
        if (id().isEmpty()) {
            throw new Mq9Exception.TaskFailed("nobody can answer, because the message was not sent with submit");
        }
        Map<String, Object> rules = options.forBroker(current.isSealed());
        Object asked = normalized(question, "question");
        for (int index = 0; index < questions.size(); index++) {
            List<Object> pair = questions.get(index);
            if (pair.size() > 1 && Objects.equals(pair.get(0), asked) && answered.add(index)) {
                Object mark = pair.size() > 2 ? pair.get(2) : "";
                Object answer = BASE64.equals(mark) ? Base64.getDecoder().decode((String) pair.get(1)) : pair.get(1);
                if (DEFAULT.equals(mark) || options.accepts(answer)) {
                    return answer(answer, type);
                }
            }
        }
        questions.add(Collections.singletonList(asked)); // which can be null
        Map<String, Object> body = new HashMap<>(Map.of("state", "input-required", "snapshot", record()));
        body.put("event", asked);
        if (!rules.isEmpty()) {
            body.put("ask", rules);
        }
        flushOutput();
        try {
            update(body, true);
        } finally { // the function may continue after an error
            questions.remove(questions.size() - 1);
        }
        isSuspended = true;
        throw new Suspended();
    }

    /** Another run would get the same answer, so one of the wrong type ends the task. */
    private <T> T answer(Object answer, Type type) {
        try {
            return Json.as(answer, type, current.isSealed());
        } catch (Mq9Exception.RequestError invalid) {
            throw new Mq9Exception.TaskFailed("invalid answer: " + invalid.text());
        }
    }

    /** Otherwise the call would blame the connection. */
    private void checkRunning(String call) {
        if (ended.isSet()) {
            throw Mq9Exception.invalidRequest(
                    call + " was called after the function had ended; the function must wait for"
                            + " everything that it starts");
        }
    }

    /** Sends a message together with the result, or with the next {@link #save}. */
    public void send(String mailAddress, Object payload) {
        send(mailAddress, payload, new SendOptions());
    }

    /**
     * Sends a message together with the result, or with the next {@link #save}. The broker stores both or nothing. So the
     * message is sent exactly once, also if the function runs several times. Also in a sealed task, it is sealed only with its
     * own {@code sealFor}.
     */
    public void send(String mailAddress, Object payload, SendOptions options) {
        checkRunning("send");
        // A seal contains the address. Other names can wait until the message is sent.
        String address =
                options.recipient == null ? mailAddress : repeat(lease -> consumer.client.names.verify(mailAddress));
        sends.add(new SendItem(address, payload, options, consumer.client));
    }

    /** Opens a subtask. */
    public Task submit(String mailAddress, Object payload) {
        return submit(mailAddress, payload, new SendOptions());
    }

    /**
     * Opens a subtask, which the broker cancels when this task ends. In a later run, the same call finds the same subtask: by
     * its {@code msgId}, or else by its address and payload.
     */
    public Task submit(String mailAddress, Object payload, SendOptions options) {
        checkRunning("submit");
        if (id().isEmpty()) {
            throw new Mq9Exception.TaskFailed("a subtask needs a task, but the message was not sent with submit");
        }
        return subtasks.submit(mailAddress, payload, options);
    }

    /** Opens a subtask, and waits for its result. */
    public <T> T call(String mailAddress, Object payload, Class<T> type) {
        return call(mailAddress, payload, type, new SendOptions());
    }

    /**
     * The same with options.
     *
     * @throws Mq9Exception.TaskFailed if there is no result. Unless the function catches it, this task fails too.
     */
    public <T> T call(String mailAddress, Object payload, Class<T> type, SendOptions options) {
        Task child = submit(mailAddress, payload, options);
        try {
            return child.result(type);
        } catch (Mq9Exception.TaskFailed failure) {
            throw new Mq9Exception.TaskFailed(
                    "subtask of " + Wire.publicAddress(mailAddress) + " is " + failure.state() + ": " + failure.text());
        }
    }

    // --- For the worker ---------------------------------------------------------------------------------------------

    /** Runs the function in this thread. */
    void run() {
        run.run();
        ended.set();
        watcher.cancel(true);
        Thread.interrupted(); // the interrupt was for the function
    }

    Object result() {
        return result;
    }

    /** What the function has thrown, or null. */
    Throwable failure() {
        return failure;
    }

    void stop(Mq9Exception reason) {
        stopReason.compareAndSet(null, reason);
        closeOutput();
        run.cancel(true);
    }

    /** The attempt has a time limit, which ends at this value of System.nanoTime. */
    void limitUntil(long endNs) {
        limitEndNs = endNs;
    }

    /**
     * Sends the rest of the live output, which the broker would reject after the end of the attempt. With a time limit, half of
     * the remaining time is reserved for the result.
     */
    void flushOutput() {
        if (output != null) {
            output.flush(Duration.ofNanos((limitEndNs - System.nanoTime()) / 2));
        }
    }

    /** The attempt has ended: sends no more parts. */
    void closeOutput() {
        if (output != null) {
            output.close();
        }
    }

    /** Whether the function has asked a question. Its end then needs no further report, whatever it has thrown. */
    boolean isSuspended() {
        return isSuspended;
    }

    /** Whether the function has begun. */
    boolean isLoaded() {
        return isLoaded;
    }

    boolean isStopped() {
        return stopReason.get() != null;
    }

    /** Called at regular times. Most functions have ended before the second call, and need no further request. */
    void watch() {
        if (++watchTicks == 2 && !id().isEmpty()) {
            consumer.client.connection.executor.execute(watcher);
        }
    }

    /** Stops the function when somebody cancels the task, or its deadline passes. */
    private void waitForEnd() {
        Map<String, Object> body =
                Map.of("after", Task.GENERATION_MAX, "limit", 0, "max_wait_ms", Task.WAIT.toMillis(), "objects", true);
        while (!isStopped()) {
            command("TASK.GET", Task.WAIT, Map.of(), body);
        }
    }

    /** Gets what an earlier run has saved. Throws NOT_SEALED if the message and the snapshot do not belong together. */
    private void load() {
        if (!id().isEmpty() && current.attempt() != 1) {
            snapshot = storedSnapshot();
        }
        String firstId = "";
        if (current.isSealed()) {
            firstId = openSnapshot(current.head);
        } else if (Sealer.isSealedValue(snapshot)) {
            throw new Mq9Exception.NotSealed("a message of a sealed task is plain");
        }
        Fields record = recordIn(snapshot);
        if (record == null) {
            return;
        }
        message = Json.as(record.map().get("message"), WireMessage.class).message();
        ContextHeader.take(message);
        message.client = consumer.client;
        message.sender = current.sender;
        message.sealedId = firstId;
        snapshot = record.map().get("snapshot");
        for (Object pair : (List<?>) record.map().get("questions")) {
            questions.add(new ArrayList<>((List<?>) pair));
        }
        List<Object> latest = questions.get(questions.size() - 1);
        if (latest.size() == 1) {
            Object answer = current.load(Object.class);
            if (answer instanceof byte[] data) {
                latest.add(Base64.getEncoder().encodeToString(data));
                latest.add(BASE64);
            } else {
                latest.add(answer);
                if (current.has("mq9-default") && !current.isSealed()) {
                    latest.add(DEFAULT);
                }
            }
        }
    }

    private Object storedSnapshot() {
        Fields reply = command("TASK.GET", Duration.ZERO, Map.of(), Map.of("limit", 0, "objects", true));
        Object stored = reply.map().get("snapshot");
        if (!reply.flag("snapshot_object")) {
            return stored;
        }
        ObjectReference reference = ObjectReference.from(stored);
        return Json.parseUtf8(repeat(lease -> Download.load(consumer.client, reference, "OBJECT.GET")));
    }

    /** The record of a question, or null for another snapshot. */
    private static Fields recordIn(Object snapshot) {
        return snapshot instanceof Map<?, ?> saved && saved.containsKey(RECORD) ? Fields.of(saved.get(RECORD)) : null;
    }

    /** Returns the id of the first message. That needs its own snapshot or none; an answer needs its question. */
    private String openSnapshot(Head head) {
        boolean isAnswer = head.kind().equals("answer");
        if (snapshot == null && !isAnswer) {
            return head.id();
        }
        Sealer sealer = consumer.client.sealer;
        Sealer.TaskSeal seal = new Sealer.TaskSeal(head.to(), isAnswer ? "" : head.id(), sealer.ownKey().name);
        Sealer.Opened opened = sealer.openValue(snapshot, "snapshot", seal);
        Head saved = opened.head();
        Fields record = recordIn(opened.value());
        boolean isWaiting = record != null
                && record.map().get("questions") instanceof List<?> asked
                && ((List<?>) asked.get(asked.size() - 1)).size() == 1;
        if (!saved.caller().equals(current.sender)
                || (record != null) != isAnswer
                || isWaiting && !head.re().equals(saved.id())) {
            throw new Mq9Exception.NotSealed("the message and the snapshot do not belong together");
        }
        snapshot = opened.value();
        return saved.re();
    }

    /**
     * Reports the result. Returns false if the message still needs an ordinary acknowledgement.
     *
     * @throws Mq9Exception.TaskFailed if the broker can never accept the result. Then another run would not help.
     */
    boolean complete(Object result) {
        try {
            if (!id().isEmpty()) {
                storeResult(result);
                return true;
            }
            if (sends.isEmpty()) {
                return false;
            }
            acknowledge(new AckOptions().sends(takeSends()));
            return true;
        } catch (Mq9Exception.DeliveryLost | Mq9Exception.TaskEnded | Mq9Exception.Closed over) {
            throw over;
        } catch (Mq9Exception failure) {
            throw new Mq9Exception.TaskFailed(NOT_STORED + failure.text());
        } catch (IOException | UncheckedIOException unreadable) {
            throw new Mq9Exception.TaskFailed(NOT_STORED + Wire.describe(unreadable));
        }
    }

    /** Completes the task. A file, and a value that is too large for a request, are sent by reference. */
    private void storeResult(Object result) throws IOException {
        Map<String, Object> body = new HashMap<>(new AckOptions().sends(takeSends()).fields);
        body.put("state", "completed");
        Map<String, String> headers = new HashMap<>();
        ObjectReference reference;
        if (result instanceof ResultFile file) {
            try (InputStream content = file.open()) {
                reference = upload(current.isSealed()).store(content, "bytes");
            }
        } else if (result instanceof Mq9File file && file.reference == null) {
            reference = upload(current.isSealed()).store(file);
        } else {
            FileFields files = new FileFields();
            JsonElement value = files.collect(() -> Json.tree(result, "result"));
            if (!files.isEmpty()) {
                value = JsonParser.parseString(
                        files.store(value.toString(), () -> upload(current.isSealed()), headers));
            }
            body.put("result", value);
            if (updateIfFits(body, headers)) {
                return;
            }
            boolean isText = value instanceof JsonPrimitive single && single.isString();
            byte[] content = Bytes.utf8(isText ? value.getAsString() : value.toString());
            reference = upload(current.isSealed()).store(new ByteArrayInputStream(content), isText ? "text" : "json");
        }
        body.put("result", reference.value());
        headers.put(ObjectReference.HEADER, reference.header());
        update(body, headers);
    }

    private boolean updateIfFits(Map<String, Object> body, Map<String, String> headers) {
        try {
            update(body, headers);
            return true;
        } catch (Mq9Exception.RequestError failure) {
            if (failure.code().equals(Mq9Exception.PAYLOAD_TOO_LARGE)) {
                return false;
            }
            throw failure;
        }
    }

    private Upload upload(boolean isSealed) {
        Commands client = consumer.client;
        String address = client.ownAgents.complete(client.names.known(consumer.mailAddress));
        return new Upload(client, address, isSealed, put -> repeat(lease -> put.get()));
    }

    /** Reports that another attempt would fail too. The traceback can be null. */
    void fail(Mq9Exception.TaskFailed failure, String traceback) {
        String state = ENDS.contains(failure.state()) ? failure.state() : "failed";
        String reason = Wire.shortReason(failure.text());
        Map<String, Object> fields = new HashMap<>(Map.of("state", state, "reason", reason));
        if (current.isSealed()) { // only the caller gets the text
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
            end(Map.of("state", state, "reason", Wire.shortReason(refusal.text())));
        }
    }

    private void end(Map<String, Object> fields) {
        if (id().isEmpty()) {
            acknowledge(new AckOptions().outcome("dead").reason((String) fields.get("reason")));
        } else {
            update(fields, false);
        }
    }

    // --- Requests ---------------------------------------------------------------------------------------------------

    /** The value as the next run will get it. */
    private static Object normalized(Object value, String name) {
        return Json.parse(Json.tree(value, name).toString());
    }

    /** What {@link #ask} stores as the snapshot of the task, for the next run, also in another language. */
    private Object record() {
        Map<String, Object> record = new HashMap<>(Map.of("message", Wire.item(message), "questions", questions));
        record.put("snapshot", snapshot);
        return Map.of(RECORD, record);
    }

    private SendItem[] takeSends() {
        List<SendItem> items = new ArrayList<>();
        for (SendItem item = sends.poll(); item != null; item = sends.poll()) {
            items.add(item);
        }
        return items.toArray(SendItem[]::new);
    }

    private void update(Map<String, Object> fields, boolean hasSends) {
        Map<String, Object> body = new HashMap<>(fields);
        if (hasSends) {
            body.putAll(new AckOptions().sends(takeSends()).fields);
        }
        update(body, Map.of());
    }

    private void update(Map<String, Object> fields, Map<String, String> extra) {
        Map<String, Object> body = new HashMap<>(fields);
        if (current.isSealed()) {
            sealValues(body, extra);
        }
        try {
            sendUpdate(body, extra);
        } catch (Mq9Exception.RequestError failure) {
            if (!failure.code().equals(Mq9Exception.PAYLOAD_TOO_LARGE)) {
                throw failure;
            }
            updateByReference(body, failure);
        }
    }

    /** Repeats an update that was too large, with its snapshot as an object. */
    private void updateByReference(Map<String, Object> body, Mq9Exception tooLarge) {
        byte[] json = Bytes.utf8(Json.write(body.get("snapshot")));
        if (json.length <= REFERENCE_BYTES) {
            throw tooLarge;
        }
        try {
            ObjectReference reference = upload(false).store(new ByteArrayInputStream(json), "json"); // sealed already
            body.put("snapshot", reference.value());
            sendUpdate(body, Map.of(ObjectReference.HEADER, reference.header()));
        } catch (Mq9Exception.RequestError refusal) { // an older broker accepts an object only for a result
            throw refusal.code().equals("INVALID_REQUEST") ? tooLarge : refusal;
        } catch (IOException impossible) {
            throw new UncheckedIOException(impossible);
        }
    }

    private void sendUpdate(Map<String, Object> body, Map<String, String> extra) {
        Map<String, String> headers = new HashMap<>(extra);
        headers.put("mq9-msg-id", consumer.client.ids.next());
        command("TASK.UPDATE", Duration.ZERO, headers, body);
    }

    /** The values of one TASK.UPDATE have the same id: so an answer that names its question also names the record. */
    private void sealValues(Map<String, Object> body, Map<String, String> headers) {
        Sealer sealer = consumer.client.sealer;
        String updateId = Head.newId();
        for (String name : VALUES) {
            if (body.containsKey(name)) {
                String kind = name.equals("result") && !"completed".equals(body.get("state")) ? "reason" : name;
                Head head = Head.of(kind, current.head.to(), updateId, message.sealedId)
                        .withObjects(headers);
                body.put(
                        name,
                        name.equals("snapshot")
                                ? sealer.sealValue(
                                        sealer.ownKey().name, head.withCaller(current.sender), body.get(name))
                                : sealer.sealValue(current.sender, head, body.get(name)));
            }
        }
    }

    private void acknowledge(AckOptions options) {
        repeat(lease -> {
            options.fence(lease.fence);
            consumer.client.ack(lease.mailAddress, lease.groupName, List.of(current.msgId()), options);
            return null;
        });
    }

    /** Sends a command about the task, with the fencing token of its current message. */
    Fields command(String name, Duration wait, Map<String, String> headers, Map<String, Object> fields) {
        String task = id().substring(id().lastIndexOf('/') + 1);
        return repeat(lease -> {
            Map<String, Object> body = new HashMap<>(fields);
            body.put("fence", lease.fence);
            if (name.equals("TASK.UPDATE")) {
                body.put("ack_wait_ms", lease.length.toMillis());
            }
            return consumer.client.callWith(wait, headers, name, body, lease.mailAddress, task);
        });
    }

    /**
     * Sends a request, and repeats it until the broker has replied or the lease has ended. After the end of the function,
     * this also waits for a broker whose disk or mailbox is full.
     */
    <T> T repeat(Function<Lease, T> request) {
        Backoff pauses = new Backoff();
        long endNs = System.nanoTime() + ROOM_WAIT.toNanos();
        while (true) {
            Lease lease = consumer.leaseOf(current);
            if (lease == null || isStopped()) { // after a stop, the lease may be that of the next attempt
                Mq9Exception lost =
                        new Mq9Exception.DeliveryLost("DELIVERY_LOST", "the lease of this message has ended");
                throw isStopped() ? stopReason.get() : lost;
            }
            try {
                return request.apply(lease);
            } catch (Mq9Exception.DeliveryLost | Mq9Exception.TaskEnded lost) {
                stop(lost);
                throw lost;
            } catch (Mq9Exception.UnavailableError unavailable) {
                if (!unavailable.isRetryable()) {
                    throw unavailable;
                }
            } catch (Mq9Exception.CapacityError full) {
                if (!ended.isSet() || endNs - System.nanoTime() <= 0) {
                    throw full;
                }
                consumer.log("cannot store the result for message " + current.msgId() + "; retrying", full);
            }
            Event.sleep(pauses.next());
        }
    }
}
