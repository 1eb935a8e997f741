package mq9;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.NoSuchElementException;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.locks.ReentrantLock;

/**
 * Reads one mailbox as a member of a consumer group: it fetches ahead, hands out messages, keeps
 * their leases, acknowledges them, and survives reconnects. Delivery is at least once. {@link
 * Client#consume} and {@link Client#work} create it. With a pattern such as {@code jobs.*}, it
 * reads all matching mailboxes. In a loop, they take turns.
 *
 * <pre>{@code
 * try (Consumer messages = client.consume(address)) {
 *     for (Message message : messages) { ... }
 * }
 * }</pre>
 *
 * <p>The consumer acknowledges a message when the loop requests the next one. After a {@code break}
 * or an exception, {@link #close} returns the current message to the group, unless the program has
 * called {@link Message#ack}.
 */
public final class Consumer extends Message.Source implements Iterable<Message>, AutoCloseable {
    static final Duration WAIT =
            Duration.ofSeconds(5); // of a FETCH; after it, an idle consumer has a window
    static final Duration LEASE = Duration.ofSeconds(30);
    static final Duration LAST_REPLY =
            Duration.ofSeconds(2); // at the end, for messages that are on their way
    static final int FETCH_MESSAGES_MAX = 1000;
    static final int CONCURRENCY = 1;

    // Kubernetes kills a container after 30 s, and closing may take some seconds.
    static final Duration GRACE = Duration.ofSeconds(20);
    private static final Duration EMPTY_WAIT = Duration.ofMillis(500); // of a FETCH with untilEmpty
    static final int FETCH_AHEAD_MAX = 250; // with 100, a message costs a fifth more time
    private static final Duration CLOSE_DELAY =
            Duration.ofMillis(100); // a returned message waits until the client closed

    /** A message waits this long if the function for its previous attempt has not ended. */
    private static final Duration NEXT_ATTEMPT_DELAY = Duration.ofMillis(200);

    private record Outcome(String name, String fence) {}

    final Client client;
    final LeaseKeeper keeper;
    final boolean isAutoAck;
    private final boolean isSealedOnly;
    final InflightMessages inflight; // the lock of the keeper protects it and the next two fields
    final Event hasCapacity = new Event(); // also set at the end
    private final Map<Outcome, List<Long>> unhandled = new HashMap<>();
    private Mq9Exception failure;
    private volatile Thread reader; // has requested the latest message in a loop
    private boolean
            isReplyMissing; // of the last FETCH: it may have leased messages to this connection
    private volatile Window window; // only the thread that fetches changes it, and the next field

    /** A message wakes only one worker. At the end, each wakes the next one. */
    private final Semaphore hasMessages = new Semaphore(0);

    final Event isStopping = new Event();
    private volatile long stoppingNs; // when that has happened
    private final Event isFinished =
            new Event(); // the functions have returned, or the program does not wait for them
    final Event ended = new Event();
    private final Event fetched = new Event(); // the last FETCH has its response
    private final AtomicBoolean isStarted = new AtomicBoolean();
    private final ReentrantLock closing =
            new ReentrantLock(); // a drain and its deadline wait for the same requests
    final String mailAddress;
    private String served; // the address for which the heartbeats count it as a worker
    final String groupName;
    final Duration ackWait;
    final boolean isUntilEmpty;
    boolean isAgent; // `Agent.work` sets it before the start
    private final ConsumeOptions options;
    private final AckSender acks = new AckSender(this);
    private final Workers workers;
    private final Workplace.Release release;
    private final String
            version; // random unless it is configured, so that each new worker tries a paused task
    private final MailboxPattern pattern; // null for one mailbox
    volatile MailboxPattern loop; // not null for a member in a loop over a pattern
    private final java.util.function.Consumer<Consumer> onStart;
    private final FutureTask<?> fetching = new FutureTask<>(this::fetchMessages, null);

    Consumer(Client client, String mailAddress, ConsumeOptions options, WorkFunction function) {
        this.client = client;
        this.keeper = client.keeper;
        this.onStart = client::onConsumerStarted;
        this.mailAddress = mailAddress;
        this.options = options;
        this.release = Workplace.Release.of(options);
        this.version = release.version().isEmpty() ? Wire.randomHex(8) : release.version();
        this.groupName = options.get("group_name", Client.DEFAULT_GROUP);
        this.ackWait = Duration.ofMillis(options.get("ack_wait_ms", LEASE.toMillis()));
        this.isAutoAck = options.get("auto_ack", true);
        this.isSealedOnly = options.get("sealed_only", false);
        if (isSealedOnly) {
            client.sealer.ownKey();
        }
        this.isUntilEmpty = options.get("until_empty", false);
        int concurrency = options.get("concurrency", CONCURRENCY);
        int limit = Math.min(options.get("num_msgs", FETCH_AHEAD_MAX), FETCH_MESSAGES_MAX);
        this.inflight = new InflightMessages(limit, concurrency);
        this.workers =
                function == null ? null : new Workers(this, function, concurrency, isFinished);
        this.pattern =
                MailboxPattern.isPattern(mailAddress)
                        ? new MailboxPattern(this, options, function)
                        : null;
    }

    void log(String text, Throwable reason) {
        Connection.log(text + ": " + Wire.publicAddress(mailAddress), reason);
    }

    void logFailure(String text, Throwable failure) {
        Connection.logFailure(text + ": " + Wire.publicAddress(mailAddress), failure);
    }

    boolean isStopping() {
        return isStopping.isSet();
    }

    void start() {
        if (isStarted.compareAndSet(false, true)) {
            onStart.accept(this);
            if (workers != null && pattern == null) {
                served = client.heartbeats.onWorkerStarted(mailAddress);
            }
            client.connection.executor.execute(pattern == null ? this::run : this::follow);
        }
    }

    /**
     * The messages for one loop. It ends when the consumer stops, and throws the error that has
     * ended the consumer.
     */
    @Override
    public Iterator<Message> iterator() {
        start();
        return new Iterator<>() {
            private Message current;
            private Message following;

            @Override
            public boolean hasNext() {
                if (following == null) {
                    if (current != null) { // the loop requests the next message
                        (pattern == null ? Consumer.this : pattern.current).onHandled(current);
                        current = null;
                    }
                    reader = Thread.currentThread();
                    following = pattern == null ? Consumer.this.next() : pattern.next();
                    if (following == null) {
                        isFinished.set();
                    }
                }
                return following != null;
            }

            @Override
            public Message next() {
                if (!hasNext()) {
                    throw new NoSuchElementException();
                }
                current = following;
                following = null;
                return current;
            }
        };
    }

    /**
     * Waits until the consumer has ended, and throws the error that ended it.
     *
     * <p>A program that only works ends with this call. If it gets SIGTERM meanwhile, for example
     * because its container stops, the functions finish their current messages first, for up to 20
     * s.
     */
    public void join() {
        Runtime program = Runtime.getRuntime();
        Thread hook = new Thread(() -> client.drain(GRACE), "mq9-drain");
        try {
            if (workers != null) {
                program.addShutdownHook(hook);
            }
            ended.await();
            program.removeShutdownHook(hook);
        } catch (IllegalStateException isEnding) {
            ended.await();
        }
        throwFailure();
    }

    void throwFailure() {
        Mq9Exception reason = keeper.locked(() -> failure);
        if (reason != null) {
            throw reason;
        }
    }

    /**
     * Finishes the running work, then stops.
     *
     * <p>The consumer fetches no more messages and returns the buffered ones to the group. It waits
     * until the functions have finished their current messages, and acknowledges them. A task with
     * steps goes to another worker before its next step, if there is one. If a function itself
     * calls this, it does not wait.
     */
    public void drain() {
        drain(Thread.currentThread());
    }

    /**
     * Drains for a thread of the program. If this thread reads the messages itself, in a loop, it
     * has ended its work.
     */
    void drain(Thread caller) {
        stopTakingWork();
        Thread thread = reader;
        if (workers == null && (thread == null || thread == caller || !thread.isAlive())) {
            closeNow();
        } else if (Workers.current() != this
                && (pattern == null || !pattern.contains(Workers.current()))) {
            awaitEnd();
        }
    }

    /**
     * Stops now: interrupts the functions, acknowledges the handled messages, and returns all
     * others. While the JVM shuts down, the functions first get up to 20 s, as with {@link #drain}.
     */
    @Override
    public void close() {
        finishIfShuttingDown();
        closeNow();
    }

    /**
     * A container such as Spring closes its beans at SIGTERM, which must not cut a running step.
     */
    void finishIfShuttingDown() {
        if (workers == null || Workers.current() != null || !Shutdown.hasBegun()) {
            return;
        }
        Duration grace = client.graceLeft();
        stopTakingWork();
        ended.await(grace);
    }

    private void stopTakingWork() {
        stopFetching();
        keeper.locked(() -> addUnhandled("release", inflight.clearBuffer()));
    }

    void closeNow() {
        stopFetching();
        isFinished.set();
        awaitEnd();
    }

    private void awaitEnd() {
        if (isStarted.compareAndSet(false, true)) {
            ended.set();
            fetched.set();
        }
        ended.await();
    }

    /**
     * Stops because the client closes. Returned messages wait until then, so that a waiting FETCH
     * does not get them.
     */
    void closeWithClient() {
        closeNow();
        if (window != null && client.connection.isConnected()) {
            fetched.await(LAST_REPLY); // messages can be on their way
        }
        fetching.cancel(true);
        fetched.await(LAST_REPLY);
        closing.lock();
        try {
            returnUnhandled(CLOSE_DELAY);
        } finally {
            closing.unlock();
        }
    }

    boolean hasEnded() {
        return fetched.isSet();
    }

    void stopFetching() {
        if (!isStopping()) {
            stoppingNs = System.nanoTime();
        }
        isStopping.set();
        hasMessages.release();
        hasCapacity.set();
        if (loop != null) {
            loop.requestTurn(this);
        }
        if (pattern != null) {
            pattern.wake();
        }
    }

    /** Replaces {@link #run} for a pattern. */
    private void follow() {
        client.connection.executor.execute(pattern::follow);
        isStopping.await();
        pattern.finish(isFinished);
        ended.set();
        fetched.set();
    }

    private void run() {
        client.connection.executor.execute(fetching);
        client.connection.executor.execute(acks::run);
        if (workers != null) {
            workers.start();
        }
        isFinished.await();
        stopFetching();
        keeper.locked(() -> {
            addUnhandled("release", inflight.clearBuffer());
            // A loop may have ended because it failed; then the attempt must count, or the
            // message returns for ever.
            return addUnhandled(workers == null ? "retry" : "release", inflight.clearUnfinished());
        });
        if (workers != null) {
            workers.stop();
            client.heartbeats.onWorkerEnded(served, keeper.locked(() -> failure != null));
        }
        acks.finish();
        ended.set();
    }

    // --- Fetching
    // ---------------------------------------------------------------------------------------------------

    /** Fetches until the consumer stops, then returns the messages that no worker has handled. */
    private void fetchMessages() {
        try {
            fetchUntilStopped();
            closeLastWindow();
            returnUnhandled(Duration.ZERO);
            ended.await();
            if (!client.isClosing.get()) {
                returnUnhandled(Duration.ZERO);
            }
        } finally {
            if (window != null) {
                window.forget();
            }
            fetched.set();
        }
    }

    private void closeLastWindow() {
        try {
            if (window != null) {
                window.close();
            }
        } catch (Mq9Exception problem) {
            log("the group gets messages when their lease expires", problem);
        }
    }

    private void fetchUntilStopped() {
        Backoff pauses = new Backoff();
        boolean isFirst = true;
        boolean isRead =
                false; // the last FETCH has probably found all messages, or the consumer is idle
        while (!isStopping.isSet()) {
            try {
                if (window != null) {
                    keepWindow();
                    continue;
                }
                int count = awaitCapacity();
                if (count > 0 && isRead && openWindow()) {
                    isRead = false;
                } else if (count > 0 && !isStopping.isSet()) {
                    boolean wasIdle = isUntilEmpty && keeper.locked(inflight::isIdle);
                    int found = fetch(count, isFirst);
                    boolean hasAll = found < count || count <= inflight.workers;
                    isRead =
                            keeper.locked(() ->
                                    found == 0 ? inflight.isIdle() : hasAll && takesUnasked());
                    isFirst = false;
                    pauses.reset();
                    if (wasIdle && found == 0 && isEmpty()) {
                        stopFetching();
                    }
                }
            } catch (Mq9Exception problem) {
                if (!problem.isRetryable()) {
                    onFailure(problem);
                    return;
                }
                log("cannot fetch; retrying", problem);
                isStopping.await(pauses.next());
            }
        }
    }

    /** A FETCH also finds nothing while a limit of the mailbox holds messages back. */
    private boolean isEmpty() {
        try {
            return (!tags().isEmpty() && !options.get("fixed_tags", false))
                    || client.mailboxInfo(mailAddress).groups().stream()
                            .noneMatch(group ->
                                    group.name().equals(groupName)
                                            && group.lag() > group.unacked());
        } catch (Mq9Exception.Forbidden unknown) {
            return true;
        }
    }

    /** What a FETCH says about the program, for the attempts of tasks. */
    Map<String, Object> identity() {
        return workers == null
                ? Map.of()
                : Map.of(
                        "worker",
                        Workers.name(),
                        "agent",
                        isAgent,
                        "journal",
                        Journal.FORMAT,
                        "version",
                        version);
    }

    /** How many messages to fetch. If that is none, waits until this may have changed. */
    private int awaitCapacity() {
        int count =
                keeper.locked(() -> {
                    hasCapacity.clear();
                    // Other members of the group can start these messages sooner.
                    addUnhandled("release", inflight.stopWaiting(System.nanoTime()));
                    addUnhandled("release", inflight.clearSurplus());
                    return inflight.fetchSize();
                });
        returnUnhandled(Duration.ZERO);
        if (count == 0) {
            awaitChange();
        }
        return count;
    }

    /**
     * Waits until a worker takes a message, the buffered ones have waited too long, or an idle
     * window gets one.
     */
    private void awaitChange() {
        if (isStopping.isSet()) {
            return;
        }
        if (window != null && window.isIdle) {
            hasCapacity.await();
        } else {
            hasCapacity.await(Duration.ofSeconds((long) InflightMessages.STALLED_S));
        }
    }

    void putTags(Map<String, Object> body) {
        options.putTags(body);
    }

    private List<String> tags() {
        return options.get("tags", List.of());
    }

    /** Whether messages may arrive while others are in flight. The caller holds the lock. */
    boolean takesUnasked() {
        return isAutoAck && tags().isEmpty() && !inflight.isUnbuffered;
    }

    /** Returns false if this consumer needs ordinary FETCHes. */
    private boolean openWindow() {
        boolean isPossible = !isUntilEmpty && inflight.workers <= FETCH_MESSAGES_MAX;
        Duration lifetime =
                Duration.ofMillis(Math.max(WAIT.toMillis(), options.get("max_wait_ms", 0L)));
        return keeper.locked(() -> {
            if (isPossible && !isStopping.isSet()) {
                window = new Window(this, inflight.workers, lifetime);
            }
            return window != null;
        });
    }

    /**
     * Changes the size of the window and waits, or closes it. It must be closed before messages
     * return, or it gets them again, and a message on its way overtakes them.
     */
    private void keepWindow() {
        int size =
                keeper.locked(() -> {
                    hasCapacity.clear();
                    addUnhandled("release", inflight.clearSurplus());
                    inflight.onFetchSent(); // no reply to an earlier FETCH is on its way
                    if (!unhandled.isEmpty() || inflight.isStalled(System.nanoTime())) {
                        window.isOver = true;
                    }
                    return window.fit();
                });
        if (size > 0) {
            window.send(size);
        }
        if (!window.isOver) {
            awaitChange();
        } else if (!isStopping.isSet()) {
            window.close();
            // Not while the workers have messages: a FETCH without hold would end their renewed
            // leases.
            isReplyMissing = window.isBroken && keeper.locked(inflight::isIdle);
            window = null;
        }
    }

    private boolean hasWork() {
        return !keeper.locked(inflight::isIdle);
    }

    /** Returns how many messages it has found. */
    private int fetch(int count, boolean isFirst) {
        keeper.locked(() -> {
            inflight.onFetchSent();
            return null;
        });
        FetchOptions request = new FetchOptions();
        request.fields.putAll(options.fields);
        request.fields
                .keySet()
                .removeAll(
                        List.of(
                                "auto_ack",
                                "batch_output",
                                "concurrency",
                                "sealed_only",
                                "until_empty",
                                "version",
                                "strict"));
        request.fields.putAll(identity());
        // A FETCH without hold would also end the leases of running work, so it waits for a pause.
        boolean asksAgain = isReplyMissing && !hasWork();
        boolean staysMissing = isReplyMissing && !asksAgain;
        request.groupName(groupName).numMsgs(count).ackWait(ackWait).hold(!asksAgain).fence(true);
        request.forceDeliver(isFirst && options.get("force_deliver", false));
        request.fields.putIfAbsent("max_wait_ms", (isUntilEmpty ? EMPTY_WAIT : WAIT).toMillis());
        isReplyMissing = true;
        List<Message> messages = client.fetchLeased(mailAddress, request, this::hasWork).messages();
        isReplyMissing = staysMissing;
        int generation = client.connection.generation.get();
        boolean hasEarly = keeper.locked(() -> take(messages, generation, null, ""));
        wakeWorkers(messages.size());
        if (hasEarly && !isStopping.isSet()) {
            returnUnhandled(NEXT_ATTEMPT_DELAY);
        }
        return messages.size();
    }

    /** A message of a window has arrived, with the subject for its outcome. */
    void onPushed(Window source, Message message, String outcome) {
        boolean isChanged =
                keeper.locked(() ->
                        take(List.of(message), source.generation, source, outcome)
                                || source.onTaken(message)
                                || inflight.isUnbuffered);
        wakeWorkers(1);
        if (isChanged) {
            hasCapacity.set();
        }
        if (isChanged
                && source.isClosed
                && isStopping.isSet()) { // the thread that fetches may have ended
            client.connection.executor.execute(() -> returnUnhandled(Duration.ZERO));
        }
    }

    /**
     * Buffers messages of one lease. Returns whether some must go back to the group. The caller
     * holds the lock.
     */
    private boolean take(List<Message> messages, int generation, Window source, String outcome) {
        long now = System.nanoTime();
        List<Message> taken = new ArrayList<>();
        for (Message message : messages) {
            // The end of an earlier attempt would drop the next one.
            if (isStopping.isSet() || inflight.isNextAttempt(message, now)) {
                addUnhandled("release", List.of(returned(message)));
            } else {
                taken.add(message);
            }
        }
        if (!taken.isEmpty()) {
            Lease lease =
                    new Lease(
                            mailAddress,
                            groupName,
                            ackWait,
                            taken.get(0).fence(),
                            this::onLost,
                            now,
                            generation);
            lease.window = source;
            lease.outcome = outcome;
            inflight.add(taken, lease, now).forEach(message -> message.source = this);
            keeper.keep(lease);
            if (inflight.hasPendingAcks()) {
                acks.wake();
            }
        }
        return taken.size() < messages.size();
    }

    /**
     * The caller must not hold the lock: each worker needs it first, and would have to sleep again.
     */
    private void wakeWorkers(int count) {
        if (count > 0 && hasMessages.availablePermits() < inflight.workers) {
            hasMessages.release(count);
        }
        if (count > 0 && loop != null) {
            loop.requestTurn(this);
        }
    }

    /** A message was taken or handled. */
    void onCapacity() {
        Window open = window;
        if (open == null || !open.isSteady) {
            hasCapacity.set();
        }
    }

    /**
     * The broker may still count a message that the consumer has forgotten, so it would keep its
     * place in the window.
     */
    private void onDropped() {
        Window open = window;
        if (open != null) {
            open.end();
        }
    }

    /** Returns the prefetched messages, so that they do not start during the pause. */
    void onDeliveryPaused() {
        keeper.locked(() -> addUnhandled("release", inflight.clearBuffer()));
        try {
            returnUnhandled(Duration.ZERO);
        } catch (CancellationException interrupt) {
            // They stay unhandled, so the fetching thread returns them.
        }
        hasCapacity.set();
    }

    private static InflightMessages.Returned returned(Message message) {
        return new InflightMessages.Returned(message.fence(), message.msgId());
    }

    /**
     * Ends the consumer with an error that a retry cannot fix. A loop throws it, and so does {@code
     * join}.
     */
    void onFailure(Mq9Exception reason) {
        if (isStopping.isSet()) {
            return;
        }
        keeper.locked(() -> failure = reason);
        stopFetching();
        if (workers != null) {
            logFailure("the worker ends, because its mailbox cannot be read", reason);
            isFinished.set();
        }
    }

    /** The caller holds the lock. */
    private Void addUnhandled(String outcome, List<InflightMessages.Returned> messages) {
        for (InflightMessages.Returned each : messages) {
            Outcome key = new Outcome(outcome, each.fence());
            unhandled.computeIfAbsent(key, missing -> new ArrayList<>()).add(each.msgId());
        }
        return null;
    }

    /**
     * Returns messages to the group, so that other members do not have to wait until the leases
     * expire.
     */
    private void returnUnhandled(Duration delay) {
        while (true) {
            Map.Entry<Outcome, List<Long>> batch = keeper.locked(this::takeUnhandled);
            if (batch == null) {
                return;
            }
            Outcome outcome = batch.getKey();
            List<Long> ids = batch.getValue();
            AckOptions ack =
                    new AckOptions().outcome(outcome.name).fence(outcome.fence).delay(delay);
            try {
                client.settle(mailAddress, groupName, ids, ack);
            } catch (Mq9Exception problem) {
                log("the group gets messages when their lease expires", problem);
            } catch (CancellationException interrupt) { // closeWithClient repeats it
                keeper.locked(() ->
                        unhandled
                                .computeIfAbsent(outcome, missing -> new ArrayList<>())
                                .addAll(ids));
                throw interrupt;
            }
        }
    }

    /** One batch, or null. The caller holds the lock. */
    private Map.Entry<Outcome, List<Long>> takeUnhandled() {
        Iterator<Map.Entry<Outcome, List<Long>>> batches = unhandled.entrySet().iterator();
        if (!batches.hasNext()) {
            return null;
        }
        Map.Entry<Outcome, List<Long>> first = Map.Entry.copyOf(batches.next());
        batches.remove();
        return first;
    }

    // --- Handling
    // ---------------------------------------------------------------------------------------------------

    /** The next message, or null at the end. */
    Message next() {
        while (!isStopping.isSet()) {
            Message message = nextBuffered();
            if (message != null) {
                return message;
            }
            if (!isStopping.isSet()) { // it may have happened before hasMessages was emptied
                try {
                    hasMessages.acquire();
                } catch (InterruptedException interrupt) {
                    throw Event.interrupted();
                }
            }
        }
        hasMessages.release();
        throwFailure();
        return null;
    }

    /** The turn of this member in a loop over a pattern. Null if it has no message. */
    Message takeTurn() {
        reader = Thread.currentThread();
        Message message = nextBuffered();
        if (message == null && isStopping.isSet()) {
            isFinished.set();
        }
        return message;
    }

    private Message nextBuffered() {
        while (!isStopping.isSet()) {
            Message message =
                    keeper.locked(() -> {
                        Message buffered = inflight.next(System.nanoTime());
                        while (buffered != null && inflight.isFinished(buffered)) {
                            inflight.onHandled(buffered, System.nanoTime());
                            acks.wake();
                            buffered = inflight.next(System.nanoTime());
                        }
                        if (buffered == null) {
                            hasMessages.drainPermits();
                        }
                        return buffered;
                    });
            onCapacity();
            String refusal = message == null ? "" : Sealer.refusal(message, isSealedOnly);
            if (refusal.isEmpty()) {
                return message;
            }
            refuse(message, refusal);
        }
        return null;
    }

    /** What the run for a message needs of this consumer. */
    Workplace workplace(Message message) {
        boolean isLimit = options.fields.containsKey("concurrency");
        return new Workplace(
                client,
                mailAddress,
                () -> leaseOf(message),
                this::addWorker,
                !isLimit,
                Waits.LINGER,
                StepStore.INLINE_BYTES_MAX,
                options.get("batch_output", true),
                release,
                this::drainLeft);
    }

    /** See {@link Workplace}. A drain without a deadline plans with the default one. */
    private Duration drainLeft() {
        if (!isStopping()) {
            return null;
        }
        Long clientEndNs = client.drainEndNs;
        long endNs =
                clientEndNs == null ? stoppingNs + Client.DRAIN_TIMEOUT.toNanos() : clientEndNs;
        return isFinished.isSet() ? Duration.ZERO : Duration.ofNanos(endNs - System.nanoTime());
    }

    /** A run waits for a subtask that needs a worker here, or that is blocked. */
    private void addWorker() {
        countWorkers(1);
        workers.add();
    }

    void countWorkers(int change) {
        keeper.locked(() -> inflight.workers += change);
        onDropped(); // the window has the size for the earlier number
        hasCapacity.set();
    }

    /** Makes a message a dead letter before the program sees it. */
    void refuse(Message message, String reason) {
        Sealer.refuse(this, message, mailAddress, reason);
    }

    /** The lease of this attempt, or null if its message is lost or acknowledged. */
    Lease leaseOf(Message message) {
        return keeper.locked(
                () -> inflight.isReplaced(message) ? null : inflight.leases.get(message.msgId()));
    }

    /**
     * The attempt has reached its time limit: its lease needs no more renewals, also if the
     * function ends late.
     */
    void stopRenewals(Message message) {
        keeper.locked(() -> {
            Lease lease =
                    inflight.isReplaced(message) ? null : inflight.leases.get(message.msgId());
            return lease != null && lease.unfinished.remove(message.msgId());
        });
    }

    /** The program has finished with a message. */
    void onHandled(Message message) {
        if (isAutoAck) {
            acks.onHandled(message);
        } else {
            keeper.locked(() -> {
                if (!inflight.isReplaced(message)) {
                    inflight.onKept(message.msgId(), System.nanoTime());
                }
                return null;
            });
        }
        onCapacity();
    }

    /**
     * The broker knows the outcome of a message, so it needs no acknowledgement. With {@code
     * isDropped}, the program has only stopped its work, and the broker may deliver the message
     * again.
     */
    void onReported(Message message, boolean isDropped) {
        Lease lease =
                keeper.locked(() -> {
                    if (inflight.isReplaced(message)) {
                        return null;
                    }
                    Lease ended = inflight.onReturned(message.msgId(), System.nanoTime());
                    if (!isDropped) {
                        inflight.onAcknowledged(message.msgId());
                    }
                    return ended;
                });
        if (isDropped) {
            onDropped();
        }
        onCapacity();
        if (isDropped && lease != null && !lease.fence.equals(message.fence())) {
            // The next attempt has arrived meanwhile, and no worker has got it.
            keeper.locked(() ->
                    addUnhandled(
                            "release",
                            List.of(new InflightMessages.Returned(lease.fence, message.msgId()))));
            client.connection.executor.execute(() -> returnUnhandled(Duration.ZERO));
        }
    }

    /** Another worker has the message, or will get it, or its task has ended. */
    private void onLost(long msgId, Mq9Exception reason) {
        if (workers != null && workers.isReporting(msgId)) {
            return; // the report may have ended the lease itself, and otherwise gets this error too
        }
        if (keeper.locked(() -> inflight.onLost(msgId))) {
            log("the program should stop its work on message " + msgId, reason);
        }
        if (workers != null) {
            workers.stopFunction(msgId, reason);
        }
    }

    /** Acknowledges a message; see {@link Message#ack}. */
    @Override
    boolean ack(Message message) {
        if (ended.isSet()) {
            try {
                AckOptions done = new AckOptions().fence(message.fence());
                client.settle(mailAddress, groupName, List.of(message.msgId()), done);
                return true;
            } catch (Mq9Exception.DeliveryLost lost) {
                return false;
            }
        }
        CompletableFuture<Boolean> waiter =
                keeper.locked(() ->
                        inflight.onHandled(message, System.nanoTime())
                                ? acks.waiter(message.msgId())
                                : CompletableFuture.completedFuture(false));
        acks.wake();
        onCapacity();
        try {
            if (waiter.get()) {
                message.source = Message.ACKNOWLEDGED;
                return true;
            }
            return false;
        } catch (InterruptedException interrupt) {
            throw Event.interrupted();
        } catch (ExecutionException problem) {
            throw (Mq9Exception) problem.getCause();
        }
    }

    /** Returns a message to the group; see {@link Message#nack()}. */
    @Override
    void nack(Message message, AckOptions given) {
        Lease lease =
                keeper.locked(() ->
                        inflight.isReplaced(message)
                                ? null
                                : inflight.onReturned(message.msgId(), System.nanoTime()));
        onCapacity();
        if (lease == null && (message.fence().isEmpty() || ended.isSet())) {
            return;
        }
        // Without a lease, an earlier call may have failed.
        AckOptions ack =
                new AckOptions()
                        .outcome("retry")
                        .fence(lease == null ? message.fence() : lease.fence);
        ack.fields.putAll(given.fields);
        try {
            client.settle(mailAddress, groupName, List.of(message.msgId()), ack);
        } catch (RuntimeException failure) {
            if (lease == null && failure instanceof Mq9Exception.RequestError) {
                return; // the group has the message already
            }
            onDropped();
            throw failure;
        }
    }
}
