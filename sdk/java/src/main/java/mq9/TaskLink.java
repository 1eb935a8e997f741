package mq9;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.BinaryOperator;
import java.util.function.Function;
import java.util.function.Supplier;

/**
 * The requests of one run about its task: each has the fencing token, and its values are sealed if
 * the task is.
 *
 * <p>While the broker is not available or limits the rate, all methods wait and retry. They give up
 * only when the lease of the message has ended. The other requests of the run, such as those for
 * subtasks and files, use {@link #client}, which waits out an outage too.
 */
final class TaskLink {
    private static final int REFERENCE_BYTES =
            1024; // a smaller snapshot gains nothing as an object
    private static final Duration SPACE_WAIT =
            Duration.ofHours(1); // for a broker that cannot store finished work
    private static final List<String> VALUES =
            List.of("event", "result", "snapshot"); // in a TASK.UPDATE
    private static final Set<String> FINAL_CODES =
            Set.of(
                    "INVALID_REQUEST",
                    "INVALID_HEADER",
                    "INVALID_ADDRESS",
                    Mq9Exception.PAYLOAD_TOO_LARGE);

    final Workplace place;
    final Commands client;
    final Executor executor;

    /** The message that the broker has delivered: the first one, or an answer. */
    final Message current;

    /** Happens when the function has ended. */
    final Event ended = new Event();

    /** The input of the task. */
    volatile Message first;

    /** Why the run has stopped, if the worker lacks a key. */
    volatile String missingKey;

    /** An error would undo or repeat work, so the task also waits for a recipient's key. */
    volatile boolean needsRecipients;

    /** The request that suspends the task is on its way, or has succeeded. */
    volatile boolean isHandingOver;

    /** The latest reply has reported a pause of the mailbox. */
    volatile boolean isDeliveryPaused;

    private final Runnable onStop;
    private final Event stopped = new Event();
    private final AtomicReference<Mq9Exception> stopReason = new AtomicReference<>();
    private final Queue<Throwable> finalErrors = new ConcurrentLinkedQueue<>();
    private final Map<RetryLater, Duration> deferralLimits = new ConcurrentHashMap<>();

    TaskLink(Workplace place, Message message, Runnable onStop) {
        this.place = place;
        this.client = message.task().isEmpty() ? place.client() : place.client().forRun(this);
        this.executor = client.connection.executor;
        this.current = message;
        this.first = message;
        this.onStop = onStop;
        message.client = client;
    }

    boolean hasTask() {
        return !current.task().isEmpty();
    }

    boolean isSealed() {
        return current.isSealed();
    }

    /** The public address of the mailbox. */
    String address() {
        return current.task().substring(0, current.task().lastIndexOf('/'));
    }

    /** The id of the task without its address. */
    String name() {
        return current.task().substring(current.task().lastIndexOf('/') + 1);
    }

    /** Runs an action after this time, unless the caller runs the result before. */
    Runnable after(long delayMs, Runnable action) {
        CompletableFuture<Boolean> timer = new CompletableFuture<>();
        timer.completeOnTimeout(true, delayMs, TimeUnit.MILLISECONDS)
                .thenAccept(isDue -> {
                    if (isDue) {
                        executor.execute(action);
                    }
                });
        return () -> timer.complete(false);
    }

    /** The program must stop its work. */
    void stop(Mq9Exception reason) {
        stopReason.compareAndSet(null, reason);
        stopped.set();
        onStop.run();
    }

    boolean isStopped() {
        return stopReason.get() != null;
    }

    /** Returns why the function was stopped, or null if it was not. */
    Mq9Exception stopReason() {
        return stopReason.get();
    }

    void throwIfStopped() {
        if (isStopped()) {
            throw stopReason.get();
        }
    }

    /**
     * Whether a request begins again after an outage. The function must never take an outage for an
     * outcome, so it is stopped if the client has given up.
     */
    boolean outlasts(Mq9Exception.UnavailableError outage) {
        if (ended.isSet()) {
            return false;
        }
        if (!outage.isRetryable()) {
            stop(outage);
        }
        throwIfStopped();
        return true;
    }

    /** Throws if the function has ended. Otherwise the call would blame the connection. */
    void checkRunning(String call) {
        if (ended.isSet()) {
            throw Mq9Exception.invalidRequest(
                    call
                            + " was called after the function had ended; the function must wait for everything that it starts");
        }
    }

    /** Makes a call of the running task, and remembers an error that no attempt can repair. */
    <T> T ownCall(Supplier<T> call) {
        try {
            return call.get();
        } catch (Mq9Exception failure) {
            boolean isTreeFull =
                    failure.code().equals("LIMIT_EXCEEDED") && failure.text().contains("subtasks");
            if (FINAL_CODES.contains(failure.code()) || isTreeFull) {
                finalErrors.add(failure);
            }
            throw failure;
        }
    }

    /** The next attempt would get this error too. */
    <E extends RuntimeException> E asFinal(E failure) {
        finalErrors.add(failure);
        return failure;
    }

    /** The deferral has left a durable timeout that has this much time to go. */
    void limitDeferral(RetryLater deferral, Duration remaining) {
        deferralLimits.merge(deferral, remaining, BinaryOperator.minBy(Duration::compareTo));
    }

    /** Returns a deferral that ends by the deadline of each timeout that this one has left. */
    RetryLater withinTimeouts(RetryLater deferral) {
        Duration limit = deferralLimits.getOrDefault(deferral, deferral.pause);
        boolean isTooLong = deferral.pause.compareTo(limit) > 0;
        return isTooLong ? new RetryLater(limit, deferral.getMessage()) : deferral;
    }

    /** Whether the next attempt would get this error too. */
    boolean isFinal(Throwable failure) {
        return finalErrors.stream().anyMatch(each -> each == failure);
    }

    // --- Values
    // -----------------------------------------------------------------------------------------------------

    /** Sends a TASK.UPDATE. The headers describe the objects of a result. */
    void update(Map<String, Object> fields, Map<String, String> headers) {
        update(fields, headers, "");
    }

    /**
     * Sends an update with the id for the envelopes of a sealed task. If it is empty, they get a
     * new one.
     */
    void update(Map<String, Object> fields, Map<String, String> headers, String sealedId) {
        Map<String, Object> body = new HashMap<>(fields);
        if (isSealed()) {
            sealValues(body, headers, sealedId.isEmpty() ? Head.newId() : sealedId);
        }
        try {
            sendUpdate(body, headers);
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
        ObjectReference reference = uploadJson(json);
        body.put("snapshot", reference.value());
        sendUpdate(body, Map.of(ObjectReference.HEADER, reference.header()));
    }

    /** Sends these fields as they are. */
    Fields sendUpdate(Map<String, Object> body, Map<String, String> extra) {
        Map<String, String> headers = new HashMap<>(extra);
        headers.put("mq9-msg-id", client.ids.next());
        Fields reply = command("TASK.UPDATE", body, headers);
        isDeliveryPaused = reply.flag("delivery_paused");
        return reply;
    }

    /**
     * The values of one TASK.UPDATE have the same id: so an answer that names its question also
     * names the record.
     */
    private void sealValues(
            Map<String, Object> body, Map<String, String> headers, String updateId) {
        if ("input-required".equals(body.get("state")) && !current.head.root().isEmpty()) {
            addQuestionForRoot(body, updateId);
        }
        for (String name : VALUES) {
            if (body.containsKey(name)) {
                String kind =
                        name.equals("result") && !"completed".equals(body.get("state"))
                                ? "reason"
                                : name;
                Head head = head(kind, updateId).withObjects(headers);
                Object value = body.get(name);
                body.put(
                        name,
                        name.equals("snapshot")
                                ? sealForSelf(head.withRoot(current.head.root()), value)
                                : sealForCaller(head, value));
            }
        }
    }

    /** Adds a copy of a subtask's question for the caller of the whole tree. */
    private void addQuestionForRoot(Map<String, Object> body, String updateId) {
        String caller = current.head.rootCaller();
        if (!client.sealer.knows(caller)) {
            String text = "only the parent can answer a subtask: the list of agents lacks ";
            Connection.log(text + Json.write(caller), null);
            return;
        }
        Head head = Head.of("question", current.head.to(), updateId, current.head.rootId());
        Map<String, Object> ask = new HashMap<>(new Fields(body).object("ask").map());
        ask.put("sealed", client.sealer.sealValue(caller, head, body.get("event")));
        body.put("ask", ask);
    }

    /** The root for the head of a sealed subtask; empty if this task is plain. */
    String rootOfSubtasks() {
        if (!isSealed()) {
            return "";
        }
        String root = current.head.root();
        return root.isEmpty() ? first.sealedId + " " + current.sender : root;
    }

    /** Whether a message with these options would leave the seal without the author's choice. */
    boolean wouldLeak(SendOptions options) {
        return isSealed() && options.recipient == null && !options.isPlain;
    }

    /**
     * The exception for such a message. A task that has begun waits for other code, as for a key,
     * because a failure would undo its work. Inside a step, each wait would repeat the beginning of
     * the step.
     */
    Mq9Exception plainRefusal(boolean isInStep) {
        if (hasTask() && current.attempt() > 1 && !isInStep) {
            needsRecipients = true;
            return Mq9Exception.noKey(MissingKeys.PLAIN_TEXT);
        }
        return Mq9Exception.invalidRequest(MissingKeys.PLAIN_TEXT);
    }

    /** Why this failure makes the task wait for a worker with other keys, or null. */
    String keyReason(Throwable failure) {
        boolean mayBeTypingError =
                failure instanceof Mq9Exception error && error.code().equals("NO_KEY");
        return mayBeTypingError && !needsRecipients ? null : MissingKeys.reasonOf(failure);
    }

    /** The head for a value of a sealed task. */
    Head head(String kind, String id) {
        return Head.of(kind, current.head.to(), id, first.sealedId);
    }

    Map<String, String> sealForCaller(Head head, Object value) {
        return client.sealer.sealValue(current.sender, head, value);
    }

    Map<String, String> sealForSelf(Head head, Object value) {
        return client.sealer.sealValue(
                client.sealer.ownKey().name, head.withCaller(current.sender), value);
    }

    // --- Objects
    // ----------------------------------------------------------------------------------------------------

    Upload upload(boolean isSealed) {
        String address = client.ownAgents.complete(client.names.known(place.mailAddress()));
        return new Upload(client, address, isSealed, this);
    }

    /** Stores a snapshot or the value of a row. In a sealed task, it is sealed already. */
    ObjectReference uploadJson(byte[] json) {
        try {
            return upload(false).store(new ByteArrayInputStream(json), "json");
        } catch (IOException impossible) {
            throw new UncheckedIOException(impossible);
        }
    }

    /** The inverse of {@link #uploadJson}, for the reference in a reply. */
    Object downloadJson(Object value) {
        ObjectReference reference = ObjectReference.from(value);
        return Json.parseUtf8(repeat(lease -> Download.load(client, reference, "OBJECT.GET")));
    }

    // --- Requests
    // ---------------------------------------------------------------------------------------------------

    void acknowledge(AckOptions options) {
        repeat(lease -> {
            client.settle(
                    lease.mailAddress,
                    lease.groupName,
                    List.of(current.msgId()),
                    options.fence(lease.fence));
            return null;
        });
    }

    /** Sends a command about the task, with the fencing token of its current message. */
    Fields command(String command, Map<String, Object> fields, Map<String, String> headers) {
        Function<Lease, Fields> request =
                lease -> {
                    Map<String, Object> body = new HashMap<>(fields);
                    body.put("fence", lease.fence);
                    if (command.equals("TASK.UPDATE")) {
                        body.put("ack_wait_ms", lease.length.toMillis());
                    }
                    return client.callWith(
                            waitOf(fields), headers, command, body, lease.mailAddress, name());
                };
        return repeat(
                request,
                fields.containsKey(
                        "steps")); // the work in a step is finished, as that in a result is
    }

    /** Sends a command that needs no fencing token, about a task of this mailbox. */
    Fields read(String command, String task, Map<String, Object> fields) {
        return repeat(lease ->
                client.callWith(
                        waitOf(fields), Map.of(), command, fields, lease.mailAddress, task));
    }

    private static Duration waitOf(Map<String, Object> fields) {
        return Duration.ofMillis(new Fields(fields).number("max_wait_ms"));
    }

    /** Whether all brokers check who answers a question. */
    boolean enforcesApprovers() {
        return read("TASK.GET", name(), Answered.PROBE).has("answers");
    }

    /**
     * {@code backlog}: other tasks wait for a worker. {@code blocked}: the subtasks of this task
     * will not end soon.
     */
    Fields readQueue() {
        return read("TASK.GET", name(), Map.of("limit", 0, "queue", true));
    }

    /**
     * Sends a request, and repeats it until the broker has replied or the lease has ended. After
     * the end of the function, this also waits for a broker whose disk or mailbox is full.
     */
    <T> T repeat(Function<Lease, T> request) {
        return repeat(request, false);
    }

    private <T> T repeat(Function<Lease, T> request, boolean waitsForSpace) {
        Backoff pauses = new Backoff();
        long endNs = System.nanoTime() + SPACE_WAIT.toNanos();
        while (true) {
            Lease lease = place.lease().get();
            throwIfStopped(); // after a stop, the lease may be that of the next attempt
            if (lease == null) {
                throw new Mq9Exception.DeliveryLost(
                        "DELIVERY_LOST", "the lease of this message has ended");
            }
            try {
                return request.apply(lease);
            } catch (Mq9Exception.DeliveryLost | Mq9Exception.TaskEnded lost) {
                stop(lost);
                throw lost;
            } catch (Mq9Exception failure) {
                if (failure.retryAfter().isPresent()) {
                    stopped.await(failure.retryAfter().get());
                    continue;
                }
                boolean canWaitForSpace =
                        (ended.isSet() || waitsForSpace) && endNs - System.nanoTime() > 0;
                if (failure instanceof Mq9Exception.CapacityError && canWaitForSpace) {
                    String message =
                            "message "
                                    + current.msgId()
                                    + " of "
                                    + Wire.publicAddress(place.mailAddress());
                    Connection.log(
                            "cannot store the result for " + message + "; retrying", failure);
                } else if (!(failure instanceof Mq9Exception.UnavailableError
                        && failure.isRetryable())) {
                    throw failure;
                }
            }
            Event.sleep(pauses.next());
        }
    }
}
