package mq9;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.lang.reflect.Type;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.Iterator;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;
import java.util.function.Supplier;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/**
 * A task as its caller sees it. The caller can disconnect, and any client can continue with the
 * {@link #id}.
 *
 * <p>The id is a secret: who knows it can read the task, answer its questions, and cancel it. The
 * id of a sealed task also names its agent and its first message: the client then accepts only
 * values that this agent has sealed for this task. Any other value is the error {@code NOT_SEALED}.
 */
public sealed class Task permits Subtask {
    static final Duration WAIT = Duration.ofSeconds(30); // one TASK.GET waits this long
    static final long GENERATION_MAX =
            1L << 53; // no task has so many events: waits for the end of the task
    static final Duration NO_LIMIT = Duration.ofDays(36_500);

    private static final int EVENTS_MAX = 1000;
    private static final Duration WHY_TIMEOUT =
            Duration.ofSeconds(1); // after the deadline of the caller
    private static final Map<String, Object> WHY = Map.of("limit", 0, "why", true);
    private static final Map<String, Object> DETAILS = Map.of("limit", 0, "details", true);

    /**
     * Matches the id of the task's own question, with its generation. The zeros mark a question
     * beside another wait.
     */
    private static final Pattern OWN_QUESTION = Pattern.compile("(?:0{16})?\\.(\\d{1,18})");

    /** The states of a task. {@link #toString} returns the word of the protocol. */
    public enum State {
        /** The task waits for a worker. */
        SUBMITTED,
        /** A worker has begun it. */
        WORKING,
        /** The task waits for an answer. */
        INPUT_REQUIRED,
        /** The task waits for credentials. */
        AUTH_REQUIRED,
        /** The task has its result. */
        COMPLETED,
        /** The task has ended with an error. */
        FAILED,
        /** The agent has declined the task. */
        REJECTED,
        /** The caller has canceled the task. */
        CANCELED,
        /** A state of a newer broker. */
        UNKNOWN;

        static State of(String word) {
            return Stream.of(values())
                    .filter(state -> state.toString().equals(word))
                    .findFirst()
                    .orElse(UNKNOWN);
        }

        @Override
        public String toString() {
            return name().toLowerCase(Locale.ROOT).replace('_', '-');
        }
    }

    /** What the answers to the sealed questions of subtasks are sealed for, by their ids. */
    private final Map<String, Sealer.TaskSeal> askers = new ConcurrentHashMap<>();

    private final Commands client;
    private final String id;
    private final String firstAddress;
    private final String task;
    private final int index;
    private final Sealer.TaskSeal seal; // null for a plain task
    private volatile String address; // changes when the broker moves the task to another agent
    private volatile String givenAddress = ""; // unlike the id, it can have the token of the owner
    private volatile Fields lastEvent; // that the program has got, as the broker has it
    private volatile String shownQuestion; // the id of the last one in the live output
    private volatile Object question;
    private volatile String questionId; // if that is the question of a subtask
    private volatile boolean
            knowsOwnQuestion; // then an answer without an id is never for a subtask

    Task(Commands client, TaskId id, int index) {
        this.client = client;
        this.id = id.text();
        this.index = index;
        this.firstAddress = id.address();
        this.address = firstAddress;
        this.task = id.name();
        this.seal =
                id.keyId() == null
                        ? null
                        : new Sealer.TaskSeal(
                                Wire.publicAddress(firstAddress),
                                id.sealedId(),
                                client.sealer.nameOf(id.keyId()));
    }

    /** The id, which {@link Commands#task} accepts. */
    public String id() {
        return id;
    }

    /** The position of its payload, if a {@link TaskGroup} has returned the task; otherwise -1. */
    public int index() {
        return index;
    }

    /**
     * What the task asks, as in {@link TaskEvent#value}, if {@link TaskGroup#questions} has
     * returned it; otherwise null.
     */
    public Object question() {
        return question;
    }

    /** Reads the question in this event. False: the task does not wait for its answer any more. */
    boolean readQuestion(long generation) {
        Map<String, Object> body = Map.of("after", generation - 1, "limit", 1);
        try {
            Fields reply =
                    follow(() -> get(Duration.ZERO, body), System.nanoTime() + NO_LIMIT.toNanos());
            if (reply.number("generation") != generation) {
                return false;
            }
            question = shownEvent(reply.list("events").get(0)).value();
            return true;
        } catch (Mq9Exception.NotFound deleted) {
            return false;
        }
    }

    /** Sets the question to that of a subtask. False: only its parent can answer it. */
    boolean setQuestion(Fields item) {
        TaskQuestion asked = questionOf(item);
        if (asked != null) {
            question = asked.value();
            questionId = asked.id();
        }
        return asked != null;
    }

    /** The state of the task now. */
    public TaskStatus status() {
        TaskStatus status = status(get(Duration.ZERO, WHY));
        if (!status.waitingCode().equals("paused") || status.pause() != null) {
            return status;
        }
        // Of a private mailbox, only the owner gets the details of a pause.
        client.opensWithKey(client.names.known(address));
        return status(getAt(ownerAddress(), Duration.ZERO, WHY));
    }

    /**
     * The input as a function gets it, but a large file as an {@link Mq9File}. Null if it is gone
     * or sealed.
     */
    public <T> T input(Class<T> type) {
        return loadInput(type);
    }

    /** Returns the input of the task as a type with parameters. */
    public <T> T input(JsonType<T> type) {
        return loadInput(type.type);
    }

    @SuppressWarnings("unchecked")
    private <T> T loadInput(Type type) {
        Map<String, Object> item = new HashMap<>(get(Duration.ZERO, DETAILS).object("input").map());
        item.put("msg_id", 0);
        Message message = Json.as(item, WireMessage.class).message();
        message.client = client;
        if (!item.containsKey("payload") || seal != null || message.has(Sealer.SEALED)) {
            return null;
        }
        return (T)
                (type == Object.class && message.isByReference()
                        ? message.file()
                        : message.load(type));
    }

    /** The latest runs of the task. */
    public List<TaskAttempt> attempts() {
        current(); // finds the current address
        client.opensWithKey(client.names.known(address)); // only the owner gets tracebacks
        return get(Duration.ZERO, DETAILS).list("attempts").stream()
                .map(TaskAttempt::from)
                .toList();
    }

    /** The task itself, and then all its subtasks at any depth. */
    public List<TaskNode> tree() {
        current(); // finds the current address
        List<TaskNode> nodes = new ArrayList<>();
        String after = "";
        do {
            Fields reply =
                    client.call(
                            "TASK.TREE",
                            after.isEmpty() ? Map.of() : Map.of("after", after),
                            address,
                            task);
            reply.list("tasks")
                    .forEach(each ->
                            nodes.add(TaskNode.from(each, questionOf(each.object("question")))));
            after = reply.text("next");
        } while (!after.isEmpty());
        return nodes;
    }

    /** What the function has stored: steps, failed tries, sleeps, signals and so on. */
    public List<TaskStep> steps() {
        return steps(0);
    }

    /** Returns the steps after this {@link TaskStep#number}. */
    public List<TaskStep> steps(long after) {
        current(); // finds the current address
        client.opensWithKey(client.names.known(address)); // only the owner gets results
        List<TaskStep> steps = new ArrayList<>();
        long next = after;
        do {
            Fields reply =
                    client.call("TASK.STEPS", Map.of("after", next, "values", true), address, task);
            steps.addAll(TaskStep.allIn(reply));
            next = reply.number("next");
        } while (next != 0);
        return steps;
    }

    /**
     * Whether the caller gets this question. For a sealed task, it gets only signed questions: the
     * broker could invent all others.
     */
    private boolean isShown(Fields asked) {
        return isOfSealedSubtask(asked) ? questionOfSubtask(asked) != null : asked.has("id");
    }

    private boolean isOfSealedSubtask(Fields asked) {
        return seal != null && ownGeneration(asked.text("id")) == 0;
    }

    /** Returns null unless a known agent has sealed the question for this task. */
    private TaskQuestion questionOfSubtask(Fields item) {
        if (!item.has("sealed")) {
            return null;
        }
        Sealer.Opened opened;
        try {
            opened = client.sealer.openQuestion(item.map().get("sealed"), seal);
        } catch (Mq9Exception.NotSealed failure) {
            Connection.log("cannot open the question of a subtask", failure);
            return null;
        }
        TaskQuestion asked = TaskQuestion.from(item);
        // The first one stays, so the broker cannot exchange a question that the caller has read.
        Sealer.TaskSeal asker =
                new Sealer.TaskSeal(opened.head().to(), opened.head().id(), opened.sender());
        if (!askers.computeIfAbsent(asked.id(), unused -> asker).equals(asker)) {
            return null;
        }
        return asked.opened(Json.plain(opened.value()), opened.sender());
    }

    /** Whether the question is one of this subtask, which asks another one or none. */
    private static boolean hasClosed(TaskNode node, String asked) {
        boolean asks = List.of("input-required", "auth-required").contains(node.state());
        return asked.startsWith(node.node() + ".") && (node.question() != null || !asks);
    }

    /** Returns the sealed answer, or null if the question is closed. */
    private Object sealForSubtask(String asked, Object answer) {
        List<TaskNode> nodes = askers.containsKey(asked) ? List.of() : tree();
        Sealer.TaskSeal asker = askers.get(asked);
        if (asker == null) {
            if (nodes.stream().skip(1).anyMatch(node -> hasClosed(node, asked))) {
                return null;
            }
            throw Mq9Exception.invalidRequest(
                    asked + " is not the id of a question that this task can answer");
        }
        Head head = Head.of("answer", asker.address(), Head.newId(), asker.id()).withType("json");
        return client.sealer.sealValue(asker.agent(), head, answer);
    }

    private TaskQuestion questionOf(Fields item) {
        if (isOfSealedSubtask(item)) {
            return questionOfSubtask(item);
        }
        TaskQuestion asked = isShown(item) ? TaskQuestion.from(item) : null;
        if (asked == null || seal == null) {
            return asked;
        }
        Object value = Json.plain(client.sealer.openValue(asked.value(), "event", seal).value());
        return asked.opened(value, asked.agent());
    }

    /**
     * Runs a failed, rejected or canceled task again, with its id, its input and its steps.
     *
     * @throws Mq9Exception.TaskChanged if the task has not ended
     * @throws Mq9Exception.TaskEnded if it is completed
     */
    public void retry() {
        retryWith(Map.of());
    }

    /**
     * Runs the task again. It forgets the first step with this name and all later ones; with an
     * empty name, all steps.
     */
    public void retry(String fromStep) {
        retryWith(Map.of("from_step", fromStep.isEmpty() ? "" : storedName(fromStep)));
    }

    /** Runs the task again from the step with this {@link TaskStep#number}. */
    public void retry(long fromStep) {
        retryWith(Map.of("from_step", fromStep));
    }

    /** Like {@link #retry()}, with a new input, for a task that has no recorded steps. */
    public void retryWithInput(Object input) {
        retryWithInput(input, new RetryOptions());
    }

    /**
     * Runs any task again with a new input. The input can be anything that {@code submit} accepts.
     */
    public void retryWithInput(Object input, RetryOptions options) {
        Fields oldInput = get(Duration.ZERO, DETAILS).object("input"); // finds the current address
        new Correction(client, client.names.known(address), task, seal)
                .send(oldInput, input, options);
        lastEvent = null;
        shownQuestion = null;
    }

    /**
     * Resumes a paused task, and tells the worker what the call in {@link TaskStatus#pause} does.
     *
     * @param decision with {@code accept}, the call gets the recorded outcome, and does not run.
     *     With {@code run}, it runs as a new call, although the recorded one has run too
     * @param generation that of the status which showed the pause
     * @throws Mq9Exception.TaskChanged if the task has continued or paused again since
     */
    public void decide(String decision, long generation) {
        current(); // finds the current address
        client.opensWithKey(client.names.known(address)); // the mailbox of an agent is private
        Map<String, Object> body = Map.of("decision", decision, "if_generation", generation);
        client.call(Duration.ZERO, client.ids.next(), "TASK.DECIDE", body, ownerAddress(), task);
    }

    /** The current address, with the token of the owner if the program has given it. */
    private String ownerAddress() {
        return Wire.publicAddress(givenAddress).equals(address) ? givenAddress : address;
    }

    /** Lets all worker versions try a paused task again. Returns false if it is not paused. */
    public boolean resume() {
        current(); // finds the current address
        return client.call("TASK.RESUME", Map.of(), address, task).flag("resumed");
    }

    /**
     * Deletes a task that has ended, with its subtasks, steps, files, dead letters and copies in
     * its conversation.
     */
    public void delete() {
        current(); // finds the current address
        client.call(
                Duration.ZERO, client.ids.next(), "TASK.DELETE", Map.of(), ownerAddress(), task);
    }

    /** The program has named the mailbox with this address. */
    Task at(String mailAddress) {
        givenAddress = mailAddress;
        return this;
    }

    private void retryWith(Map<String, ?> body) {
        current(); // finds the current address
        client.call(Duration.ZERO, client.ids.next(), "TASK.RETRY", body, address, task);
        lastEvent = null;
        shownQuestion = null;
    }

    /**
     * A text with which a web page can read this task on the HTTP port, and with {@code mayAnswer}
     * also answer its questions. Unlike the id, it permits nothing else, and it expires after
     * {@code ttl}.
     */
    public String token(Duration ttl, boolean mayAnswer) {
        if (seal != null) {
            throw Mq9Exception.invalidRequest(
                    "a sealed task has no token, because a page could not decrypt it");
        }
        current(); // finds the current address
        return client.call(
                        "TASK.TOKEN",
                        Map.of("ttl_ms", ttl.toMillis(), "may_answer", mayAnswer),
                        address,
                        task)
                .text("token");
    }

    private String storedName(String name) {
        return CallNames.storedName(seal == null ? "" : seal.id(), name);
    }

    /** Sends a signal with the value {@code true}. */
    public boolean signal(String name) {
        return signal(name, true);
    }

    /**
     * Sends a named value, which the function gets from {@link RunningTask#waitFor}, also if it
     * calls this later.
     *
     * @return false if the task has ended
     */
    public boolean signal(String name, Object value) {
        return signal(name, value, null);
    }

    /** Sends a signal with an idempotency key: signals with the same one count once. */
    public boolean signal(String name, Object value, String msgId) {
        TaskSignal signal = new TaskSignal(name, value, msgId);
        Map<String, Object> body = signal.fields(client, seal);
        current(); // finds the current address
        try {
            client.call(
                    Duration.ZERO, signal.requestId(client), "TASK.SIGNAL", body, address, task);
            return true;
        } catch (Mq9Exception.TaskEnded ended) {
            return false;
        }
    }

    /**
     * Decodes the status in a reply. For a sealed task, {@code result} contains the result, or the
     * reason for a failure.
     */
    private TaskStatus status(Fields reply) {
        if (seal == null) {
            return withCluster(TaskStatus.from(id, reply));
        }
        Map<String, Object> fields = new HashMap<>(reply.map());
        Object sealed = fields.remove("result");
        fields.remove("result_object"); // only the seal can say it
        if (reply.text("state").equals("completed")) {
            Sealer.Opened opened = client.sealer.openValue(sealed, "result", seal);
            fields.put("result", opened.value());
            fields.put("result_object", opened.head().isObject());
            fields.put("result_files", opened.head().hasFiles());
        } else if (sealed != null) {
            fields.put(
                    "reason",
                    String.valueOf(client.sealer.openValue(sealed, "reason", seal).value()));
        }
        return withCluster(TaskStatus.from(id, new Fields(fields)));
    }

    private TaskStatus withCluster(TaskStatus status) {
        if (status.resultObject() || status.resultFiles()) {
            ObjectReference.nameCluster(status.result(), ObjectReference.clusterOf(id));
            if (status.exactResult() != status.result()) {
                ObjectReference.nameCluster(status.exactResult(), ObjectReference.clusterOf(id));
            }
        }
        return status;
    }

    /**
     * Waits until the task has ended, and returns its result as a record, a class, a map, a list or
     * a simple type. A file is a {@code byte[]}. This loads up to 256 MiB; {@link #openResult} and
     * {@link #saveResult} read results of any size.
     *
     * @throws Mq9Exception.TaskFailed if there is no result
     */
    public <T> T result(Class<T> type) {
        return result((Type) type, NO_LIMIT);
    }

    /**
     * Waits for a result of a type with parameters: {@code task.result(new JsonType<List<Order>>()
     * {})}.
     */
    public <T> T result(JsonType<T> type) {
        return result(type.type, NO_LIMIT);
    }

    /**
     * Waits for the result, with a deadline.
     *
     * @throws Mq9Exception.RequestTimeout at the deadline. The task continues.
     */
    public <T> T result(Class<T> type, Duration timeout) {
        return result((Type) type, timeout);
    }

    /** Waits for a result of a type with parameters, with a deadline. */
    public <T> T result(JsonType<T> type, Duration timeout) {
        return result(type.type, timeout);
    }

    /**
     * Like {@link #result(Class)}, but a thread of the client's executor waits. If the future is
     * canceled or times out, that wait ends, and the task continues.
     *
     * <p>For a subtask, the wait is a branch of the function, as with {@link RunningTask#executor},
     * and lasts until the run ends.
     */
    public <T> CompletableFuture<T> resultAsync(Class<T> type) {
        return inBackground(() -> result(type));
    }

    /** Returns a future for a result of a type with parameters. */
    public <T> CompletableFuture<T> resultAsync(JsonType<T> type) {
        return inBackground(() -> result(type));
    }

    <T> CompletableFuture<T> inBackground(Supplier<T> wait) {
        return Parallel.start(client.connection.executor, wait);
    }

    /**
     * Waits until the task has ended, and returns its result as a stream: a file as it is, text as
     * UTF-8, and another value as JSON. {@link Message#open} describes the errors of the stream.
     *
     * @throws Mq9Exception.TaskFailed if there is no result
     */
    public InputStream openResult() {
        return openResult(NO_LIMIT);
    }

    /** Returns the result as a stream, with a deadline for the end of the task. */
    public InputStream openResult(Duration timeout) {
        return openResult(client, timeout);
    }

    private InputStream openResult(Commands reader, Duration timeout) {
        TaskStatus status = awaitCompleted(timeout);
        if (status.resultObject()) {
            return new Download(reader, ObjectReference.from(status.result()));
        }
        return new ByteArrayInputStream(
                Bytes.utf8(
                        status.result() instanceof String text
                                ? text
                                : Json.write(status.exactResult())));
    }

    /**
     * Writes what {@link #openResult} returns to a file. It creates or replaces the file only when
     * the content is complete.
     */
    public void saveResult(Path file) throws IOException {
        saveResult(file, NO_LIMIT);
    }

    /** Writes the result to a file, with a deadline for the end of the task. */
    public void saveResult(Path file, Duration timeout) throws IOException {
        Download.save(
                openResult(client.until(System.nanoTime() + timeout.toNanos()), timeout), file);
    }

    <T> T result(Type type, Duration timeout) {
        Commands limited = client.until(System.nanoTime() + timeout.toNanos());
        TaskStatus status = awaitCompleted(timeout);
        if (type == Mq9File.class && status.resultObject()) {
            return Json.as(Mq9File.stored(client, status.result()), type, false);
        }
        Object value =
                status.resultObject()
                        ? read(() -> load(limited, ObjectReference.from(status.result()), type))
                        : status.exactResult();
        if (status.resultObject() && status.resultFiles()) {
            ObjectReference.nameCluster(value, ObjectReference.clusterOf(id));
        }
        Supplier<T> convert = () -> Json.as(asFirstSeen(value), type, seal != null);
        return status.resultFiles() ? FileFields.read(client, convert) : convert.get();
    }

    /** A result as the program gets it. A parent must get the same one in each run. */
    Object asFirstSeen(Object exact) {
        return exact;
    }

    private static Object load(Commands client, ObjectReference reference, Type type) {
        byte[] content = Download.load(client, reference, "openResult() or saveResult(path)");
        if (reference.type().equals("json")) {
            try {
                return Json.parseUtf8(content);
            } catch (IllegalArgumentException notJson) {
                throw ObjectReference.corrupted("it is not JSON");
            }
        }
        if (reference.type().equals("text") || type == String.class) {
            return new String(content, StandardCharsets.UTF_8);
        }
        return type == byte[].class || type == Object.class
                ? content
                : Values.decode(content, Map.of(), Json::parse);
    }

    /** Sends the requests for live output or a large result. */
    <T> T read(Supplier<T> request) {
        return request.get();
    }

    /** Whether the task has live output, and not only a result. */
    boolean hasOutput() {
        return true;
    }

    boolean isSealed() {
        return seal != null;
    }

    /** The state of the task now, without the reasons for a wait, and with a sealed result. */
    TaskStatus currentStatus() {
        return TaskStatus.from(id, get(Duration.ZERO, Map.of("limit", 0)));
    }

    /** Throws TaskFailed if the task has no result. */
    TaskStatus awaitCompleted(Duration timeout) {
        long start = System.nanoTime();
        long end = start + timeout.toNanos();
        boolean isQuestionLogged = false;
        while (true) {
            Duration remaining = Duration.ofNanos(Math.max(0, end - System.nanoTime()));
            boolean isLast = remaining.compareTo(WAIT) < 0;
            Duration wait =
                    isLast
                            ? remaining.multipliedBy(9).dividedBy(10)
                            : WAIT; // the reply must arrive in time
            Map<String, Object> body =
                    Map.of("after", GENERATION_MAX, "limit", 0, "max_wait_ms", wait.toMillis());
            Fields reply;
            try {
                reply = follow(() -> get(client.until(end), wait, body), end);
            } catch (Mq9Exception.UnavailableError outage) {
                throw client.errorAtLimit(outage, start);
            }
            TaskStatus status = status(reply);
            if (status.state().equals("completed")) {
                return status;
            }
            if (status.hasEnded()) {
                // The broker cannot redact the reason of a sealed task.
                throw new Mq9Exception.TaskFailed(status.reason(), status.state())
                        .raisedIf(reply.flag("raised") || isSealed());
            }
            if (isLast) {
                throw new Mq9Exception.RequestTimeout(
                        "TIMEOUT",
                        "no result before the deadline: the task is "
                                + status.state()
                                + whyLate(status));
            }
            if (status.state().equals("input-required") && !isQuestionLogged) {
                Connection.log(
                        "a task waits for an answer: use events and answer, or `mq9 task answer`",
                        null);
                isQuestionLogged = true;
            }
        }
    }

    /** The end of the text of a timeout. */
    private String whyLate(TaskStatus status) {
        String waiting = "";
        try {
            waiting =
                    client.withTimeout(WHY_TIMEOUT)
                            .call("TASK.GET", WHY, address, task)
                            .object("waiting")
                            .text("text");
        } catch (Mq9Exception unknown) {
            // The caller must get the timeout.
        }
        String reason = waiting.isEmpty() ? status.reason() : waiting;
        return reason.isEmpty() ? "" : "; " + reason;
    }

    /** What has happened to the task, and then new events until it has ended. */
    public Iterable<TaskEvent> events() {
        return events(0);
    }

    /** Returns the events after this generation, and then new ones. */
    public Iterable<TaskEvent> events(long after) {
        return () -> opened(new Events(after, true), this::shownEvent);
    }

    /** Returns the past events of the task after this generation, without waiting for new ones. */
    public Iterable<TaskEvent> pastEvents(long after) {
        return () -> opened(new Events(after, false), this::shownEvent);
    }

    /**
     * Opens each item when the program takes it, so that an invalid one does not hide the earlier
     * ones.
     */
    private static <S, T> Iterator<T> opened(Iterator<S> items, Function<S, T> open) {
        return new Iterator<>() {
            @Override
            public boolean hasNext() {
                return items.hasNext();
            }

            @Override
            public T next() {
                return open.apply(items.next());
            }
        };
    }

    private TaskEvent shownEvent(Fields item) {
        lastEvent = item;
        if (isAsking(item.text("state"))) {
            knowsOwnQuestion = true;
            shownQuestion = null;
        }
        return event(item);
    }

    private TaskEvent event(Fields item) {
        Object value = Json.plain(item.map().get("event"));
        if (item.has("message")) {
            WireMessage message = Json.as(item.map().get("message"), WireMessage.class);
            Map<String, String> headers = message.headers() == null ? Map.of() : message.headers();
            boolean isSealed = seal != null || Wire.header(headers, Sealer.SEALED, null) != null;
            boolean isFile = Wire.header(headers, ObjectReference.HEADER, null) != null;
            value = isSealed || isFile ? null : Values.decode(message.data(), headers);
        } else if (seal != null && value != null) {
            value = Json.plain(client.sealer.openValue(value, "event", seal).value());
        }
        return new TaskEvent(
                item.number("generation"),
                item.text("state"),
                item.timeMs("time_ms"),
                value,
                item.text("reason"));
    }

    /** The events as the broker has them. */
    private final class Events extends BatchIterator<Fields> {
        private final boolean isFollowing;
        private long after;
        private String place = firstAddress;
        private boolean hasEnded;

        Events(long after, boolean isFollowing) {
            this.isFollowing = isFollowing;
            this.after = after;
        }

        @Override
        List<Fields> read() {
            if (hasEnded) {
                return null;
            }
            Duration wait = isFollowing ? WAIT : Duration.ZERO;
            Map<String, Object> body =
                    Map.of("after", after, "limit", EVENTS_MAX, "max_wait_ms", wait.toMillis());
            Fields reply =
                    follow(
                            () -> getAt(place, wait, body),
                            System.nanoTime() + (isFollowing ? NO_LIMIT.toNanos() : 0));
            long latest = reply.number("generation");
            String next = reply.text("moved_to");
            List<Fields> events = new ArrayList<>();
            for (Fields each : reply.list("events")) {
                after = each.number("generation");
                if (after < latest
                        || next.isEmpty()) { // the last event before a move is only a reference
                    events.add(each);
                }
            }
            if (after >= latest && !next.isEmpty()) {
                place = next;
                address = next;
            }
            hasEnded =
                    after >= latest
                            && next.isEmpty()
                            && (!isFollowing || TaskStatus.from(id, reply).hasEnded());
            return events;
        }
    }

    /**
     * The live output of the function from its beginning, and at last the result. The loop throws
     * {@link Mq9Exception.TaskFailed} if there is no result.
     */
    public Iterable<Part> stream() {
        return stream(new StreamOptions());
    }

    /** Streams the live output with questions, or from a cursor on. */
    public Iterable<Part> stream(StreamOptions options) {
        return () -> opened(new Parts(options, true), Supplier::get);
    }

    /** The live output without the result. */
    Iterable<Part> output() {
        return () -> opened(new Parts(new StreamOptions(), false), Supplier::get);
    }

    /**
     * Decodes a part of the live output. For a sealed task, this accepts only values that its agent
     * has sealed: the broker could invent all others.
     */
    private Part part(Fields item) {
        String kind = item.text("kind");
        Object value = Json.plain(item.map().get("value"));
        long omitted = item.number("omitted");
        if (kind.equals("question")) {
            String asked = item.object("value").text("id");
            knowsOwnQuestion = ownGeneration(asked) != 0;
            shownQuestion = asked;
            return new Part(kind, questionOf(item.object("value")), 0);
        }
        if (seal == null) {
            return new Part(kind, value, omitted);
        }
        return switch (kind) {
            case "summary" -> new Part(kind, "", omitted);
            case "restart" -> new Part(kind, null, omitted);
            default ->
                    new Part(
                            "part",
                            Json.plain(client.sealer.openValue(value, "part", seal).value()),
                            omitted);
        };
    }

    /** The items of the live output, which are not opened yet. */
    private final class Parts extends BatchIterator<Supplier<Part>> {
        private final Map<String, Object> body =
                new HashMap<>(Map.of("max_wait_ms", WAIT.toMillis()));
        private String place = address;
        private boolean hasEnded = !hasOutput();
        private boolean needsResult;

        Parts(StreamOptions options, boolean needsResult) {
            this.needsResult = needsResult;
            body.putAll(options.fields);
            if (!body.containsKey("questions")) {
                body.put("cursors", true);
            }
        }

        @Override
        List<Supplier<Part>> read() {
            if (hasEnded && !needsResult) {
                return null;
            }
            if (hasEnded) {
                Part last =
                        new Part("result", result(Object.class), 0).at((String) body.get("after"));
                needsResult = false;
                return List.of(() -> last);
            }
            Supplier<Fields> request =
                    () -> client.call(WAIT, null, "TASK.STREAM", body, place, task);
            Fields reply =
                    Task.this.read(() -> follow(request, System.nanoTime() + NO_LIMIT.toNanos()));
            body.put("after", reply.text("next"));
            if (reply.text("moved_to").isEmpty()) {
                hasEnded = reply.flag("ended");
            } else { // another agent has the task
                place = reply.text("moved_to");
                address = place;
            }
            return reply.list("parts").stream()
                    .filter(item ->
                            !item.text("kind").equals("question") || isShown(item.object("value")))
                    .<Supplier<Part>>map(item -> () -> part(item).at(item.text("cursor")))
                    .toList();
        }
    }

    /**
     * Answers the question that {@link #events} or the live output has shown last, or else the open
     * one. The call needs the id of a question if several subtasks ask, and for an approval that
     * this object has not shown, unless that is the first question of the task.
     *
     * @return false if the task does not wait for this answer any more, for example because
     *     somebody else has answered
     */
    public boolean answer(Object payload) {
        return answer(payload, null);
    }

    /** Answers the question with this {@link TaskQuestion#id}, which can be that of a subtask. */
    public boolean answer(Object payload, String questionId) {
        return answerOnBehalfOf("", payload, questionId);
    }

    /**
     * Answers for a person who has no login at the broker. The task stores the name as the claim of
     * this client's user. It grants nothing.
     */
    public boolean answerOnBehalfOf(String person, Object payload) {
        return answerOnBehalfOf(person, payload, null);
    }

    /** Answers the question with this id for a person. */
    public boolean answerOnBehalfOf(String person, Object payload, String questionId) {
        TaskStatus status = TaskStatus.from(id, current());
        boolean isSelected = questionId != null && !questionId.isEmpty();
        String selected = isSelected ? questionId : this.questionId;
        if (selected != null) {
            return answerTo(selected, true, payload, person, status);
        }
        String only = onlyQuestionOfSubtask(status);
        String shown = shownQuestion;
        return answerTo(shown != null ? shown : only, shown != null, payload, person, status);
    }

    /** The id of the question of a subtask that an answer without an id means, or null. */
    private String onlyQuestionOfSubtask(TaskStatus status) {
        if (knowsOwnQuestion || status.questionId() != 0 || !status.state().equals("working")) {
            return null;
        }
        List<TaskQuestion> open =
                tree().stream().skip(1).map(TaskNode::question).filter(Objects::nonNull).toList();
        if (open.size() > 1) {
            throw Mq9Exception.invalidRequest(
                    open.size()
                            + " subtasks ask, so the answer needs the id of a question from `stream` or `tree`");
        }
        return open.isEmpty() ? null : open.get(0).id();
    }

    /** {@code isSeen} says that the program has read the question with this id. */
    private boolean answerTo(
            String questionId, boolean isSeen, Object payload, String person, TaskStatus status) {
        try {
            if (questionId == null) {
                Fields shown = lastEvent;
                return answerOwn(payload, person, status, shown, shown != null);
            }
            long generation = ownGeneration(questionId);
            if (generation != 0) {
                boolean isOpen =
                        generation == status.generation() || generation == status.questionId();
                return isOpen && answerOwn(payload, person, status, null, true);
            }
            Object plain = Json.tree(payload, "answer");
            Object answer = seal == null ? plain : sealForSubtask(questionId, plain);
            if (answer == null) {
                return false;
            }
            Map<String, Object> body = new HashMap<>(Map.of("answer", answer));
            if (isSeen) {
                body.put("id", questionId);
            }
            if (!person.isEmpty()) {
                body.put("on_behalf_of", person);
            }
            client.call(Duration.ZERO, client.ids.next(), "TASK.ANSWER", body, address, task);
            return true;
        } catch (Mq9Exception.TaskChanged | Mq9Exception.TaskEnded tooLate) {
            return false;
        }
    }

    /** The event of a question of the task itself, and 0 for other ids. */
    private static long ownGeneration(String questionId) {
        Matcher own = OWN_QUESTION.matcher(questionId);
        return own.matches() ? Long.parseLong(own.group(1)) : 0;
    }

    private static boolean isAsking(String state) {
        return state.equals("input-required") || state.equals("auth-required");
    }

    private boolean answerOwn(
            Object payload, String person, TaskStatus status, Fields shown, boolean isSeen) {
        boolean staysOpen = status.questionId() != 0;
        long generation = staysOpen ? status.questionId() : status.generation();
        boolean isOutdated = shown != null && shown.number("generation") < generation;
        if (isOutdated || !(staysOpen || isAsking(status.state()))) {
            return false;
        }
        Object question = shown == null ? valueOfEvent(generation) : shown.map().get("event");
        SendOptions options =
                new SendOptions().withTrace(client.connection.spans.current(Span.NONE).context());
        Head head = null;
        if (seal
                != null) { // the answer names its question, so the broker cannot use it for another
            // one
            Head asked = client.sealer.openValue(question, "event", seal).head();
            head = Head.of("answer", seal.address(), Head.newId(), asked.id());
            options.sealFor(seal.agent());
        } else if (Sealer.isSealedValue(question)) {
            throw Mq9Exception.noKey(
                    "the task is sealed: an answer needs the complete id that `submit` has returned");
        }
        Map<String, String> headers =
                Map.of("mq9-task", task, "mq9-if-generation", Long.toString(generation));
        if (!isSeen) {
            options.header("mq9-unseen", "true");
        }
        if (!person.isEmpty()) {
            options.header("mq9-on-behalf-of", person); // this refuses a line break
        }
        client.post(client.names.known(address), payload, options, headers, head);
        return true;
    }

    private Object valueOfEvent(long generation) {
        List<Fields> events =
                get(Duration.ZERO, Map.of("after", generation - 1, "limit", 1)).list("events");
        return events.isEmpty() ? null : events.get(0).map().get("event");
    }

    /**
     * Cancels the task. Its worker stops within a second.
     *
     * @throws Mq9Exception.TaskEnded if the task has ended otherwise
     */
    public void cancel(String reason) {
        current(); // finds the current address
        client.call("TASK.CANCEL", Wire.reasonFields(reason), address, task);
    }

    /**
     * Makes a delayed task due after this pause from now, and returns the new time.
     *
     * @throws Mq9Exception.TaskChanged if the task is not delayed any more
     * @throws Mq9Exception.TaskEnded if the task has ended
     */
    public Instant move(Duration delay) {
        return client.call("TASK.MOVE", Wire.dueFields(delay), address, task).timeMs("due_ms");
    }

    /** Makes a delayed task due at a point in time. */
    public Instant move(Instant at) {
        return client.call("TASK.MOVE", Wire.dueFields(at), address, task).timeMs("due_ms");
    }

    /**
     * Repeats a request until the deadline while no broker is available, for example because it
     * restarts.
     */
    static Fields follow(Supplier<Fields> request, long endNs) {
        while (true) {
            try {
                return request.get();
            } catch (Mq9Exception.UnavailableError unavailable) {
                if (!unavailable.isRetryable() || endNs - System.nanoTime() <= 0) {
                    throw unavailable;
                }
                Connection.log("cannot follow a task; retrying", unavailable);
            }
        }
    }

    /** The state of the task now, as the broker has it. */
    private Fields current() {
        return get(Duration.ZERO, WHY); // with `why`, a result does not count as delivered
    }

    private Fields get(Duration wait, Map<String, ?> body) {
        return get(client, wait, body);
    }

    private Fields get(Commands sender, Duration wait, Map<String, ?> body) {
        Fields reply = sender.call(wait, null, "TASK.GET", body, withToken(address), task);
        while (reply.has("moved_to")) {
            address = reply.text("moved_to");
            reply = sender.call(wait, null, "TASK.GET", body, address, task);
        }
        return reply;
    }

    private Fields getAt(String place, Duration wait, Map<String, ?> body) {
        return client.call(wait, null, "TASK.GET", body, withToken(place), task);
    }

    /** With the token of the owner, a reply has the text of an exception. */
    private String withToken(String place) {
        return Wire.publicAddress(givenAddress).equals(place) ? givenAddress : place;
    }
}
