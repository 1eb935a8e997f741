package mq9;

import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Collections;
import java.util.Comparator;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Supplier;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import mq9.FrameReader.Frame;

/**
 * One NATS connection: requests, their replies, and what happens to them when the connection
 * breaks.
 *
 * <p>All replies arrive in one wildcard inbox; a random token in the subject identifies the
 * request. When the connection breaks, every waiting request fails at once, and the {@link Dialer}
 * opens the next {@link Link}.
 *
 * <p>A broker of a cluster can suggest another one, which has the mailboxes of this connection. If
 * a login there succeeds, new requests wait, the broker closes the connection after its last reply,
 * and the client continues at the suggested one.
 */
sealed class Connection implements Link.Events permits SimulatedBroker {
    static final System.Logger LOGGER = System.getLogger("mq9");

    /**
     * Between two attempts to end a FETCH: it may not wait yet, or be repeated after a reconnect.
     */
    private static final long END_PAUSE_MS = 250;

    /** The subjects of the requests that can wait, with their address. */
    private static final Pattern WAITS =
            Pattern.compile(
                    "\\$mq9\\.AI\\.(?:MSG\\.FETCH\\.(.+)|(?:TASK\\.GET|TASK\\.STREAM|TASK\\.SIGNALS|TASKGROUP\\.GET)\\.(.+)\\.[^.]+)");

    /** The token of the subject that gets the address of a better broker. */
    private static final String SUGGESTION = "move";

    /**
     * The end of the name of the inbox. It tells the broker that the client can move, and stays on
     * its path.
     */
    private static final String INBOX_SUFFIX = "-p-move";

    /** Between two suggestions that the client follows. */
    private static final Duration MOVE_PAUSE = Duration.ofMinutes(1);

    /** A broker closes a connection that wants to move after one second at the latest. */
    private static final Duration LEAVE_TIMEOUT = Duration.ofSeconds(2);

    private static final long LATE_S =
            10; // in a cluster, a message of a window can follow the last reply
    private static final int SUBJECT_BYTES_MAX = 1024; // four times the longest address
    private static final int HEADERS_BYTES_MAX = 16 * 1024;
    private static final int PAYLOAD_BYTES_MAX = 1024 * 1024; // of a server that does not say it
    // Daemon threads, because a client must not keep a program alive.
    private static final ThreadFactory THREADS =
            task -> {
                Thread thread = new Thread(task, "mq9");
                thread.setDaemon(true);
                return thread;
            };
    static final ExecutorService EXECUTOR = Executors.newCachedThreadPool(THREADS);
    static final ScheduledExecutorService TIMER = Executors.newScheduledThreadPool(1, THREADS);

    /** Gets all replies to a request that stays open, on the thread that delivers replies. */
    interface Listener {
        /** A reply that has a reply subject itself. The data begins with the header block. */
        void onMessage(byte[] data, String replyTo);

        void onReply(byte[] data);

        /** The connection has broken, or has lost its inbox. */
        void onLost();
    }

    private record Pending(String subject, long startNs, CompletableFuture<Frame> reply) {}

    final Executor executor;
    final Spans spans;
    final HealthTracker tracker;

    /** How long the links have been congested, in total: see {@link LinkWatcher}. */
    final AtomicLong congestedNs = new AtomicLong();

    /** The number of connections so far. */
    final AtomicInteger generation = new AtomicInteger(1);

    /** See {@link Transfers#inTurn}. */
    final Semaphore partPlaces = new Semaphore(Transfers.CLIENT_PARTS_MAX, true);

    private final Servers servers;
    private final Dialer dialer;
    private volatile Link link; // while the client reconnects, the lost one
    private Link successor; // during a move; the monitor of this object protects it
    private long nextMoveNs = System.nanoTime(); // the monitor protects it too
    private final String inbox;
    final String where; // the servers, for messages
    private final Duration silence;
    private final Map<String, Pending> pending = new ConcurrentHashMap<>();
    private final Map<String, Listener> listeners = new ConcurrentHashMap<>();
    private final Event connected = new Event(); // also set when the connection is closed
    private final Event ended = new Event();
    private final ReentrantLock suspects = new ReentrantLock();
    private volatile boolean hasGivenUp; // after the last reconnect attempt

    Connection(String urls, ConnectOptions options) {
        List<Server> configured = Server.list(urls);
        where = String.join(", ", configured.stream().map(Server::toString).toList());
        inbox = Environment.inboxPrefix(options) + "." + Wire.randomHex(11) + INBOX_SUFFIX + ".";
        silence = options.get("silence", ConnectOptions.SILENCE);
        executor = options.get("executor", EXECUTOR);
        servers = new Servers(configured, Environment.announcedServers(options));
        Mq9Tracing tracing = options.get("tracing", null);
        spans = new Spans(tracing == null ? Mq9Tracing.detected() : tracing);
        tracker = new HealthTracker(where, options.get("onConnection", null));
        try {
            dialer = new Dialer(servers, inbox, options);
            use(dialer.connect(servers.configured()));
        } catch (IOException failure) {
            throw connectError(failure);
        }
        EXECUTOR.execute(this::run);
    }

    /** Creates a connection for a subclass that answers the requests itself. */
    Connection(String where) {
        this.where = where;
        inbox = "";
        silence = Duration.ZERO;
        executor = EXECUTOR;
        servers = null;
        dialer = null;
        spans = new Spans(Mq9Tracing.OFF);
        tracker = null;
    }

    private Mq9Exception connectError(IOException failure) {
        if (failure instanceof Link.Rejected rejected && rejected.isForCredentials()) {
            return forbidden("the server rejected these credentials", failure);
        }
        if (failure instanceof ReleaseCheck.Refused refused) {
            return refused.error;
        }
        String cause = DialFailures.describe(failure);
        Mq9Exception error =
                failure instanceof Credentials.Unreadable
                        ? Mq9Exception.invalidRequest(cause)
                        : Mq9Exception.unavailable("cannot connect to " + where + ": " + cause);
        error.initCause(failure instanceof Credentials.Unreadable ? failure.getCause() : failure);
        return error;
    }

    private static Mq9Exception forbidden(String reason, Exception cause) {
        Mq9Exception error = new Mq9Exception.Forbidden("FORBIDDEN", "not allowed: " + reason);
        error.initCause(cause);
        return error;
    }

    /** Waits until every running request has its reply. A FETCH waits for no more messages. */
    void awaitIdle(Duration timeout) {
        long endNs = System.nanoTime() + timeout.toNanos();
        do {
            pending.forEach((token, request) -> {
                if (request.subject.startsWith(Wire.PREFIX + "MSG.FETCH.")) {
                    endWait(token, request.subject);
                }
            });
        } while (!awaitReplies() && endNs - System.nanoTime() > 0);
    }

    /**
     * Ends the wait of a request at the broker, so that it gets its reply at once and frees its
     * place.
     */
    private void endWait(String token, String subject) {
        Matcher found = WAITS.matcher(subject);
        if (found.matches()) {
            String address = found.group(found.group(1) == null ? 2 : 1);
            publish(
                    Wire.PREFIX + "WAIT.END." + address,
                    null,
                    (inbox + token).getBytes(StandardCharsets.UTF_8));
        }
    }

    /** Returns false if a request has no reply after END_PAUSE_MS. */
    private boolean awaitReplies() {
        CompletableFuture<?>[] running =
                pending.values().stream()
                        .map(each -> each.reply.handle((reply, failure) -> null))
                        .toArray(CompletableFuture[]::new);
        return CompletableFuture.allOf(running)
                .thenApply(all -> true)
                .completeOnTimeout(false, END_PAUSE_MS, TimeUnit.MILLISECONDS)
                .join();
    }

    /** Closes after this time, unless the connection is closed by then. */
    void closeAfter(Duration time) {
        executor.execute(() -> {
            if (!ended.await(time)) {
                close();
            }
        });
    }

    void awaitClosed(Duration timeout) {
        ended.await(timeout);
    }

    /** Whether the server checks who its clients are. */
    boolean needsCredentials() {
        return link.info().flag("auth_required");
    }

    /** The size limit of a request, with its headers. */
    long maxPayload() {
        long limit = link.info().number("max_payload");
        return limit > 0 ? limit : PAYLOAD_BYTES_MAX;
    }

    boolean isConnected() {
        return connected.isSet() && !isClosed();
    }

    boolean isCongested() {
        return link.isCongested;
    }

    /** Whether a request waits, or a window is open. */
    boolean expectsReplies() {
        return !(pending.isEmpty() && listeners.isEmpty());
    }

    boolean hasRequestOlderThan(Duration age) {
        long limitNs = System.nanoTime() - age.toNanos();
        return pending.values().stream().anyMatch(request -> limitNs - request.startNs >= 0);
    }

    boolean isClosed() {
        return ended.isSet();
    }

    /** Closes now. Waiting requests fail. Further calls have no effect. */
    void close() {
        tracker.onClosed();
        ended.set();
        dialer.close();
        link.abort();
        connected.set(); // wakes the callers that wait for a connection
        failAll(this::closedError);
    }

    static void log(String text, Throwable reason) {
        LOGGER.log(
                System.Logger.Level.WARNING,
                text + (reason == null ? "" : ": " + Wire.describe(reason)));
    }

    /** An error in the code of the program, with its stack trace. */
    static void logFailure(String text, Throwable failure) {
        try {
            LOGGER.log(System.Logger.Level.ERROR, text, failure);
        } catch (
                RuntimeException
                        withoutText) { // loggers call methods of the exception, which belongs to
            // the program
            log(text, failure);
        }
    }

    // --- Links
    // ------------------------------------------------------------------------------------------------------

    private void use(Link next) {
        servers.onLogin(next);
        next.write(Frames.line("SUB " + inbox + "* 1"));
        link = next;
        tracker.onConnected(next.server);
        connected.set();
        EXECUTOR.execute(new LinkWatcher(this, next, silence)::run);
    }

    /** Delivers the replies, and reconnects whenever the link is lost. */
    private void run() {
        try {
            while (!isClosed()) {
                link.run(this);
                Link moved = takeSuccessor();
                if (moved == null) {
                    reportLoss();
                }
                failAll(() -> lostError(link, false));
                Link next = moved == null ? dialer.reconnect(tracker::onFailure) : moved;
                generation.incrementAndGet();
                use(next);
            }
        } catch (IOException failure) {
            if (!isClosed()) {
                hasGivenUp = true;
                log("cannot reconnect to " + where + ": " + tracker.health().lastError(), null);
            }
        } finally {
            close();
        }
    }

    private void reportLoss() {
        if (link.hasFailed()) {
            tracker.onFailure(link.endCause());
        } else {
            tracker.onDisconnected(link.endCause());
        }
    }

    @Override
    public void onInfo() {
        servers.onInfo(link);
    }

    /**
     * Fails the requests that the server has rejected. If it rejects the inbox, no reply can
     * arrive.
     */
    @Override
    public void onServerError(String error) {
        String text = error.toLowerCase(Locale.ROOT);
        if (!text.contains("permissions violation")) {
            return; // the server usually closes the connection now
        }
        boolean isForInbox = text.contains(inbox.toLowerCase(Locale.ROOT));
        for (Pending request : pending.values()) {
            if (isForInbox || text.contains('"' + request.subject.toLowerCase(Locale.ROOT) + '"')) {
                request.reply.completeExceptionally(
                        forbidden("permissions violation for " + request.subject, null));
            }
        }
        if (isForInbox) {
            listeners.values().forEach(Listener::onLost);
        }
    }

    @Override
    public void onMessage(Frame message) {
        String token = message.argument().substring(inbox.length());
        if (token.equals(SUGGESTION)) {
            onSuggestion(new String(message.payload(), StandardCharsets.UTF_8));
        }
        Listener listener = listeners.get(token);
        if (listener != null && message.replyTo() != null) {
            listener.onMessage(message.content(), message.replyTo());
            return;
        }
        if (listener != null) {
            listener.onReply(message.payload());
        }
        Pending request = pending.get(token);
        if (request != null) {
            request.reply.complete(message);
        }
    }

    private void failAll(Supplier<Mq9Exception> error) {
        pending.values().forEach(request -> request.reply.completeExceptionally(error.get()));
        listeners.values().forEach(Listener::onLost);
    }

    private Mq9Exception lostError(Link broken, boolean wasSuspect) {
        String error = broken.rejection;
        String reason = "the connection broke" + (error == null ? "" : ": " + error);
        return isClosed()
                ? closedError()
                : new Mq9Exception.ResponseLost(reason, wasSuspect || broken.wasRejected());
    }

    private Mq9Exception closedError() {
        String cause = hasGivenUp ? ": " + tracker.health().lastError() : "";
        return new Mq9Exception.Closed("the connection to " + where + " is closed" + cause);
    }

    // --- Moving to another broker
    // -----------------------------------------------------------------------------------

    /** Other clients can publish to the inbox too, so only an announced address counts. */
    private void onSuggestion(String address) {
        Link from = link;
        servers.announced()
                .thenAccept(announced -> {
                    for (Server server : announced) {
                        if (server.address().equalsIgnoreCase(address) && claimMove()) {
                            EXECUTOR.execute(() -> move(from, server));
                        }
                    }
                });
    }

    private synchronized boolean claimMove() {
        if (System.nanoTime() - nextMoveNs < 0) {
            return false;
        }
        nextMoveNs = System.nanoTime() + MOVE_PAUSE.toNanos();
        return true;
    }

    /**
     * Moves the connection to another broker. Until the other broker has accepted the login,
     * nothing changes for the program.
     */
    private void move(Link from, Server server) {
        Link next;
        try {
            next = dialer.connect(List.of(server));
        } catch (IOException failure) {
            LOGGER.log(
                    System.Logger.Level.DEBUG,
                    "cannot move to " + server + ": " + failure.getMessage());
            return;
        }
        synchronized (this) {
            if (from.lost.isSet()) {
                next.abort();
                return;
            }
            successor = next;
            connected.clear();
        }
        from.write(
                Frames.publish(Wire.PREFIX + "CONNECTION.MOVE", null, Frames.EMPTY, Frames.EMPTY));
        from.lost.await(LEAVE_TIMEOUT);
        from.abort();
    }

    /** The present link has ended. Returns the one to which the client moves, or null. */
    private synchronized Link takeSuccessor() {
        connected.clear();
        Link next = successor;
        successor = null;
        return next;
    }

    // --- Requests
    // ---------------------------------------------------------------------------------------------------

    /** The listener gets the replies to the requests with this token. */
    void listen(String token, Listener listener) {
        listeners.put(token, listener);
    }

    /** The listener still gets late replies. */
    void stopListening(String token) {
        TIMER.schedule(() -> listeners.remove(token), LATE_S, TimeUnit.SECONDS);
    }

    /**
     * Publishes without waiting. Without a token, there is no reply. Returns false if the client is
     * not connected.
     */
    boolean publish(String subject, String token, byte[] payload) {
        String replyTo = token == null ? null : inbox + token;
        return isConnected() && link.write(Frames.publish(subject, replyTo, Frames.EMPTY, payload));
    }

    /** Publishes a request and waits for the reply. */
    byte[] request(Attempts attempts, String subject, byte[] payload, Map<String, String> headers) {
        attempts.await(connected, tracker::notConnected);
        if (isClosed()) {
            throw closedError();
        }
        Link current = link;
        byte[] block = Frames.headerBlock(headers);
        checkSizes(subject, headers, block);
        long size = (long) payload.length + block.length;
        if (size > maxPayload()) {
            boolean isSend = subject.startsWith(Wire.PREFIX + "MSG.SEND.");
            String hint =
                    isSend ? "; send larger content as a file, with sendFile or submitFile" : "";
            throw Mq9Exception.tooLarge(size + " bytes, limit " + maxPayload() + hint);
        }
        String token = attempts.token;
        Pending request = new Pending(subject, System.nanoTime(), new CompletableFuture<>());
        Outgoing frame = new Outgoing(() -> Frames.publish(subject, inbox + token, block, payload));
        pending.put(token, request);
        try {
            boolean isSent =
                    attempts.isSuspect
                            ? writeAlone(attempts, current, frame)
                            : current.write(frame);
            if (!isSent) {
                throw lostError(current, attempts.isSuspect);
            }
            Frame reply = attempts.await(request.reply);
            if (reply.hasNoResponders()) {
                throw Mq9Exception.unavailable(
                        where + " has no mq9 broker that answers on " + subject);
            }
            return reply.payload();
        } finally {
            pending.remove(token);
            boolean isUnanswered = request.reply.cancel(false); // or awaitIdle would wait for it
            if (!frame.withdraw() && isUnanswered) {
                endWait(token, subject);
            }
        }
    }

    /**
     * Sends a request that may have ended the last connection. A server closes it after some
     * errors, for example if a request exceeds a limit that the client does not know. All requests
     * that were waiting are repeated, each of them alone. So only the one fails that ends the
     * connection again.
     */
    private boolean writeAlone(Attempts attempts, Link current, Outgoing frame) {
        suspects.lock();
        try {
            // The first PING shows that the server has accepted everything that other calls have
            // sent before.
            if (!attempts.await(current.ping()) || !current.write(frame)) {
                return false;
            }
            if (!attempts.await(current.ping()) && current.wasRejected()) {
                throw Mq9Exception.invalidRequest(
                        "the server has closed the connection because of it: " + current.rejection);
            }
            return true;
        } finally {
            suspects.unlock();
        }
    }

    /** A server closes the connection of a client that exceeds its limits. */
    private static void checkSizes(String subject, Map<String, String> headers, byte[] block) {
        int length = subject.getBytes(StandardCharsets.UTF_8).length;
        if (length > SUBJECT_BYTES_MAX) {
            String text =
                    "the subject has " + length + " bytes, and the limit is " + SUBJECT_BYTES_MAX;
            throw new Mq9Exception.RequestError("INVALID_ADDRESS", "invalid mail_address: " + text);
        }
        if (block.length > HEADERS_BYTES_MAX) {
            String name =
                    Collections.max(
                            headers.keySet(),
                            Comparator.comparing(each -> headers.get(each).length()));
            String text =
                    "all headers together have "
                            + block.length
                            + " bytes, and the limit is "
                            + HEADERS_BYTES_MAX;
            throw new Mq9Exception.RequestError(
                    "INVALID_HEADER", "invalid header " + name + ": " + text);
        }
    }
}
