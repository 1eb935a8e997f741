package mq9;

import io.nats.client.AuthenticationException;
import io.nats.client.ConnectionListener;
import io.nats.client.Dispatcher;
import io.nats.client.ErrorListener;
import io.nats.client.ForceReconnectOptions;
import io.nats.client.Message;
import io.nats.client.Nats;
import io.nats.client.Options.HostnameResolveMode;
import io.nats.client.impl.Headers;
import io.nats.client.support.NatsUri;
import java.io.IOException;
import java.net.URI;
import java.net.URISyntaxException;
import java.nio.charset.StandardCharsets;
import java.security.NoSuchAlgorithmException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Supplier;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import javax.net.ssl.SSLContext;

/**
 * One NATS connection: requests, their replies, and what happens to them when the connection breaks.
 *
 * <p>All replies arrive in one wildcard inbox; a random token in the subject identifies the request. When the
 * connection breaks, every waiting request fails at once, and jnats reconnects.
 *
 * <p>A broker of a cluster can suggest another one, which has the mailboxes of this connection. If a login there
 * succeeds, new requests wait, the broker closes the connection after its last reply, and jnats reconnects to the
 * suggested one.
 */
sealed class Connection implements ConnectionListener, ErrorListener permits SimulatedBroker {
    private static final System.Logger LOGGER = System.getLogger("mq9");

    private static final Set<String> SCHEMES = Set.of("nats", "tls", "ws", "wss");
    private static final int NO_RESPONDERS = 503;
    private static final Duration SUSPECT_TIME = Duration.ofSeconds(1); // for an error of the server
    /** Between two attempts to end a FETCH: it may not wait yet, or be repeated after a reconnect. */
    private static final long END_PAUSE_MS = 250;
    /** The subjects of the requests that can wait, with their address. */
    private static final Pattern WAITS = Pattern.compile(
            "\\$mq9\\.AI\\.(?:MSG\\.FETCH\\.(.+)|(?:TASK\\.GET|TASK\\.STREAM|TASK\\.SIGNALS|TASKGROUP\\.GET)\\.(.+)\\.[^.]+)");

    /** The token of the subject that gets the address of a better broker, and the end of the name of the inbox. */
    private static final String SUGGESTION = "move";
    /** Between two suggestions that the client follows. */
    private static final Duration MOVE_PAUSE = Duration.ofMinutes(1);
    /** A broker closes a connection that wants to move after one second at the latest. */
    private static final Duration LEAVE_TIMEOUT = Duration.ofSeconds(2);

    private static final long LATE_S = 10; // in a cluster, a message of a window can follow the last reply
    private static final int SUBJECT_BYTES_MAX = 1024; // four times the longest address
    private static final int HEADERS_BYTES_MAX = 16 * 1024;
    private static final int HEADERS_BYTES = "NATS/1.0\r\n\r\n".length();
    // Daemon threads, because a client must not keep a program alive.
    private static final ThreadFactory THREADS = task -> {
        Thread thread = new Thread(task, "mq9");
        thread.setDaemon(true);
        return thread;
    };
    private static final ExecutorService EXECUTOR = Executors.newCachedThreadPool(THREADS);
    private static final ScheduledExecutorService TIMER = Executors.newScheduledThreadPool(1, THREADS);

    /** Gets all replies to a request that stays open, on the thread that delivers replies. */
    interface Listener {
        /** A reply that has a reply subject itself. The data begins with the header block: see {@link RawHeaders}. */
        void onMessage(byte[] data, String replyTo);

        void onReply(byte[] data);

        /** The connection has broken. */
        void onLost();
    }

    private record Pending(String subject, CompletableFuture<Message> reply) {}

    final Executor executor;
    /** The number of connections so far. */
    final AtomicInteger generation = new AtomicInteger(1);
    /** See {@link Transfers#inTurn}. */
    final Semaphore partPlaces = new Semaphore(Transfers.CLIENT_PARTS_MAX, true);

    private final io.nats.client.Connection nats;
    private final Servers pool = new Servers();
    private long nextMoveNs = System.nanoTime(); // only the thread for replies uses it
    private final String inbox;
    final String where; // the servers, for messages
    private final Duration silence;
    private final AtomicLong replies = new AtomicLong();
    private final Map<String, Pending> pending = new ConcurrentHashMap<>();
    private final Map<String, Listener> listeners = new ConcurrentHashMap<>();
    private final Event connected = new Event(); // also set when the connection is closed
    private final Event ended = new Event();
    private volatile String serverError; // the latest one of this connection
    private final ReentrantLock suspects = new ReentrantLock();
    private volatile String problem; // the latest one of jnats

    Connection(String servers, ConnectOptions options) {
        List<String> urls = serverList(servers);
        where = String.join(", ", urls.stream().map(Connection::redacted).toList());
        inbox = Environment.inboxPrefix(options) + "." + Wire.randomHex(11) + "-" + SUGGESTION + ".";
        silence = options.get("silence", Duration.ofSeconds(2));
        executor = options.get("executor", EXECUTOR);
        nats = connect(urls, options);
        Dispatcher dispatcher = nats.createDispatcher(this::onReply);
        // No limits: only requested data arrives, and a dropped reply would only cause a timeout.
        dispatcher.setPendingLimits(-1, -1);
        dispatcher.subscribe(inbox + "*");
        connected.set();
        executor.execute(this::watch);
    }

    /** For a subclass that answers the requests itself. */
    Connection(String where) {
        this.where = where;
        inbox = "";
        silence = Duration.ZERO;
        executor = EXECUTOR;
        nats = null;
    }

    private io.nats.client.Connection connect(List<String> urls, ConnectOptions options) {
        // Random by 10 %, so that the clients of a restarted broker do not all reconnect at the same time.
        double factor = ThreadLocalRandom.current().nextDouble(0.9, 1.1);
        long delayNs =
                (long) (options.get("reconnectDelay", Duration.ofMillis(250)).toNanos() * factor);
        io.nats.client.Options.Builder settings = new io.nats.client.Options.Builder()
                .servers(urls.toArray(String[]::new))
                .connectionName(options.get("name", "mq9-java"))
                .connectionTimeout(options.get("connectTimeout", Duration.ofSeconds(5)))
                .maxReconnects(options.get("reconnectAttempts", -1))
                .reconnectDelayHandler(round -> Duration.ofNanos(delayNs))
                .reconnectBufferSize(0)
                // Keeps the host name, which a certificate must contain.
                .hostnameResolveMode(HostnameResolveMode.HappyEyeballs)
                .dataPortType(RawHeaders.IS_AVAILABLE ? RawHeaders.Port.class.getName() : null)
                .supportUTF8Subjects() // the reply subject of a message of a window contains its address
                .executor(EXECUTOR)
                .scheduledExecutor(TIMER)
                .connectThreadFactory(THREADS)
                .callbackThreadFactory(THREADS)
                .serverPool(pool)
                .connectionListener(this)
                .errorListener(this);
        if (options.fields.containsKey("user")) {
            settings.userInfo(options.get("user", ""), options.get("password", ""));
        }
        if (options.fields.containsKey("token")) {
            settings.token(options.get("token", "").toCharArray());
        }
        if (options.fields.containsKey("credentials")) {
            settings.authHandler(Credentials.handler(options.get("credentials", "")));
        }
        try {
            if (options.fields.containsKey("tls") || urls.stream().anyMatch(url -> url.matches("(tls|wss):.*"))) {
                SSLContext context = options.get("tls", null);
                settings.sslContext(VerifiedTls.of(context == null ? SSLContext.getDefault() : context));
            }
            return Nats.connect(settings.build());
        } catch (AuthenticationException rejected) {
            throw forbidden("the server rejected these credentials", rejected);
        } catch (IOException | IllegalArgumentException | NoSuchAlgorithmException failure) {
            // Not the text of jnats, which contains the credentials.
            throw Mq9Exception.unavailable("cannot connect to " + where + (problem == null ? "" : ": " + problem));
        } catch (InterruptedException interrupt) {
            throw Event.interrupted();
        }
    }

    private static Mq9Exception forbidden(String reason, Exception cause) {
        Mq9Exception error = new Mq9Exception.Forbidden("FORBIDDEN", "not allowed: " + reason);
        error.initCause(cause);
        return error;
    }

    /** The URLs, separated by commas. Errors do not contain the credentials. */
    static List<String> serverList(String servers) {
        List<String> urls = new ArrayList<>();
        for (String part : servers.split(",")) {
            if (part.isBlank()) {
                continue;
            }
            String url = part.contains("://") ? part.trim() : "nats://" + part.trim();
            try {
                URI parsed = new URI(url);
                if (parsed.getHost() == null || parsed.getPort() == 0 || !SCHEMES.contains(parsed.getScheme())) {
                    throw new URISyntaxException("", "not a server");
                }
            } catch (URISyntaxException invalid) {
                throw Mq9Exception.invalidRequest("not a server URL: " + redacted(url));
            }
            urls.add(url);
        }
        if (urls.isEmpty()) {
            throw Mq9Exception.invalidRequest("no server URL");
        }
        return urls;
    }

    private static String redacted(String url) {
        int start = url.indexOf("://") + 3;
        return url.substring(0, start) + url.substring(Math.max(start, url.lastIndexOf('@') + 1));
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

    /** If this request waits at the broker, it gets its reply at once, and its place there is free. */
    private void endWait(String token, String subject) {
        Matcher found = WAITS.matcher(subject);
        if (found.matches()) {
            String address = found.group(found.group(1) == null ? 2 : 1);
            publish(Wire.PREFIX + "WAIT.END." + address, null, (inbox + token).getBytes(StandardCharsets.UTF_8));
        }
    }

    /** Returns false if a request has no reply after END_PAUSE_MS. */
    private boolean awaitReplies() {
        CompletableFuture<?>[] running = pending.values().stream()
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
        return nats.getServerInfo().isAuthRequired();
    }

    /** The size limit of a request, with its headers. */
    long maxPayload() {
        return nats.getMaxPayload();
    }

    boolean isConnected() {
        return connected.isSet() && !isClosed();
    }

    boolean isClosed() {
        return ended.isSet();
    }

    /** Closes now. Waiting requests fail. Further calls have no effect. */
    void close() {
        try {
            nats.close();
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        }
        onClosed();
    }

    static void log(String text, Throwable reason) {
        LOGGER.log(System.Logger.Level.WARNING, text + (reason == null ? "" : ": " + Wire.describe(reason)));
    }

    /** An error in the code of the program, with its stack trace. */
    static void logFailure(String text, Throwable failure) {
        try {
            LOGGER.log(System.Logger.Level.ERROR, text, failure);
        } catch (RuntimeException withoutText) { // loggers call methods of the exception, which belongs to the program
            log(text, failure);
        }
    }

    // --- Events of jnats --------------------------------------------------------------------------------------------

    @Override
    @SuppressWarnings("deprecation") // jnats requires this method
    public void connectionEvent(io.nats.client.Connection source, Events event) {
        switch (event) {
            case DISCONNECTED -> {
                // A late event can concern a server that did not answer before another one did.
                if (!isClosed() && source.getStatus() != io.nats.client.Connection.Status.CONNECTED) {
                    connected.clear();
                }
                String error = serverError;
                serverError = null;
                String reason = "the connection broke" + (error == null ? "" : ": " + error);
                failAll(() -> new Mq9Exception.ResponseLost(reason, error != null));
            }
            case RECONNECTED -> {
                generation.incrementAndGet();
                connected.set();
            }
            case CLOSED -> onClosed();
            default -> {}
        }
    }

    private void onClosed() {
        ended.set();
        connected.set(); // wakes the callers that wait for a connection
        failAll(this::closedError);
    }

    /** Fails the requests that the server has rejected. If it rejects the inbox, no reply can arrive. */
    @Override
    public void errorOccurred(io.nats.client.Connection source, String error) {
        String text = error.toLowerCase(Locale.ROOT);
        if (!text.contains("permissions violation")) {
            serverError = error; // the server usually closes the connection now
            return;
        }
        boolean isForInbox = text.contains(inbox.toLowerCase(Locale.ROOT));
        for (Pending request : pending.values()) {
            if (isForInbox || text.contains('"' + request.subject.toLowerCase(Locale.ROOT) + '"')) {
                request.reply.completeExceptionally(forbidden("permissions violation for " + request.subject, null));
            }
        }
    }

    @Override
    public void exceptionOccurred(io.nats.client.Connection source, Exception failure) {
        problem = failure.getMessage() == null ? null : failure.getMessage().replaceAll("//[^/@]*@", "//");
    }

    private void onReply(Message message) {
        replies.incrementAndGet();
        String token = message.getSubject().substring(inbox.length());
        if (token.equals(SUGGESTION)) {
            onSuggestion(new String(message.getData(), StandardCharsets.UTF_8));
        }
        Listener listener = listeners.get(token);
        if (listener != null && message.getReplyTo() != null) {
            listener.onMessage(message.getData(), message.getReplyTo());
            return;
        }
        if (listener != null) {
            listener.onReply(message.getData());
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

    private Mq9Exception closedError() {
        return new Mq9Exception.Closed("the connection to " + where + " is closed");
    }

    /**
     * Detects a broker that disappeared without closing the connection, which TCP reports only after minutes.
     *
     * <p>While requests wait and no data arrives, it sends a PING. Without a PONG, it replaces the connection, and the
     * client retries the requests.
     */
    private void watch() {
        long before = 0;
        while (!ended.await(silence)) {
            boolean isSilent = replies.get() == before;
            before = replies.get();
            if (!isSilent || (pending.isEmpty() && listeners.isEmpty()) || !connected.isSet() || isAlive()) {
                continue;
            }
            LOGGER.log(System.Logger.Level.WARNING, "no response from " + where + "; reconnecting");
            reconnect();
        }
    }

    private void reconnect() {
        try {
            nats.forceReconnect(ForceReconnectOptions.FORCE_CLOSE_INSTANCE);
        } catch (IOException | InterruptedException failure) {
            log("cannot reconnect", failure);
        }
    }

    private boolean isAlive() {
        CompletableFuture<Void> pong = CompletableFuture.runAsync(
                () -> {
                    try {
                        nats.RTT();
                    } catch (IOException broken) {
                        // jnats knows it, and reconnects.
                    }
                },
                executor);
        try {
            pong.get(silence.toNanos(), TimeUnit.NANOSECONDS);
            return true;
        } catch (TimeoutException silent) {
            return false;
        } catch (Exception failure) {
            return true;
        }
    }

    // --- Moving to another broker -----------------------------------------------------------------------------------

    private void onSuggestion(String address) {
        NatsUri server = pool.find(address); // other clients can publish to the inbox too
        if (server != null && System.nanoTime() - nextMoveNs >= 0) {
            nextMoveNs = System.nanoTime() + MOVE_PAUSE.toNanos();
            EXECUTOR.execute(() -> move(server));
        }
    }

    private void move(NatsUri server) {
        int before = generation.get();
        if (!isInCluster(server) || before != generation.get() || !isConnected()) {
            return;
        }
        pool.target.set(server);
        connected.clear();
        try {
            nats.publish(Wire.PREFIX + "CONNECTION.MOVE", null);
        } catch (IllegalStateException notConnected) {
            // jnats reconnects already, or is closed.
        }
        if (ended.await(LEAVE_TIMEOUT)) {
            connected.set(); // wakes the callers that wait for a connection
        } else if (pool.target.get() != null) {
            reconnect();
        }
    }

    /** Whether the client can log in at this server, and finds its cluster there. */
    private boolean isInCluster(NatsUri server) {
        io.nats.client.Options settings = new io.nats.client.Options.Builder(nats.getOptions())
                .serverPool(new Servers(server))
                .ignoreDiscoveredServers()
                .noReconnect()
                .connectionListener(null)
                .errorListener(new ErrorListener() {})
                .build();
        try {
            io.nats.client.Connection other = Nats.connect(settings);
            String cluster = other.getServerInfo().getCluster();
            other.close();
            return cluster != null && cluster.equals(nats.getServerInfo().getCluster());
        } catch (IOException | InterruptedException unreachable) {
            return false;
        }
    }

    // --- Requests ---------------------------------------------------------------------------------------------------

    /** The listener gets the replies to the requests with this token. */
    void listen(String token, Listener listener) {
        listeners.put(token, listener);
    }

    /** The listener still gets late replies. */
    void stopListening(String token) {
        TIMER.schedule(() -> listeners.remove(token), LATE_S, TimeUnit.SECONDS);
    }

    /** Publishes without waiting. Without a token, there is no reply. Returns false if the client is not connected. */
    boolean publish(String subject, String token, byte[] payload) {
        try {
            if (!isConnected()) {
                return false;
            }
            nats.publish(subject, token == null ? null : inbox + token, payload);
            return true;
        } catch (IllegalStateException notConnected) {
            return false;
        }
    }

    /** Publishes a request and waits for the reply. */
    byte[] request(Attempts attempts, String subject, byte[] payload, Map<String, String> headers) {
        attempts.await(connected, "not connected to " + where);
        if (isClosed()) {
            throw closedError();
        }
        Utf8Headers block = new Utf8Headers(headers);
        checkSizes(subject, headers, block);
        long size = payload.length + (headers.isEmpty() ? 0L : block.serializedLength());
        if (size > nats.getMaxPayload()) {
            boolean isSend = subject.startsWith(Wire.PREFIX + "MSG.SEND.");
            String hint = isSend ? "; send larger content as a file, with sendFile or submitFile" : "";
            throw Mq9Exception.tooLarge(size + " bytes, limit " + nats.getMaxPayload() + hint);
        }
        String token = attempts.token;
        Pending request = new Pending(subject, new CompletableFuture<>());
        pending.put(token, request);
        try {
            if (attempts.isSuspect) {
                publishAlone(request, inbox + token, headers.isEmpty() ? null : block, payload);
            } else {
                nats.publish(subject, inbox + token, headers.isEmpty() ? null : block, payload);
            }
            Message reply = attempts.await(request.reply);
            if (reply.isStatusMessage() && reply.getStatus().getCode() == NO_RESPONDERS) {
                throw Mq9Exception.unavailable(where + " has no mq9 broker that answers on " + subject);
            }
            return reply.getData();
        } catch (IllegalStateException notConnected) {
            throw new Mq9Exception.ResponseLost(String.valueOf(notConnected.getMessage()), attempts.isSuspect);
        } finally {
            pending.remove(token);
            if (request.reply.cancel(false)) { // otherwise awaitIdle would wait for it
                executor.execute(() -> endWait(token, subject)); // this thread may be interrupted
            }
        }
    }

    /**
     * Sends a request that may have ended the last connection. A server closes it after some errors, for example if a
     * request exceeds a limit that the client does not know. All requests that were waiting are repeated, each of them alone.
     * So only the one fails that ends the connection again.
     */
    private void publishAlone(Pending request, String replyTo, Utf8Headers headers, byte[] payload) {
        suspects.lock();
        try {
            if (request.reply.isDone()) {
                return; // the suspect before it has ended the connection
            }
            nats.publish(request.subject, replyTo, headers, payload);
            request.reply.get(SUSPECT_TIME.toMillis(), TimeUnit.MILLISECONDS);
        } catch (ExecutionException failure) {
            if (failure.getCause() instanceof Mq9Exception.ResponseLost lost && lost.isSuspect) {
                throw Mq9Exception.invalidRequest("the server has closed the connection because of it: " + lost.text());
            }
        } catch (TimeoutException accepted) {
            // The server would have closed the connection already.
        } catch (InterruptedException interrupt) {
            throw Event.interrupted();
        } finally {
            suspects.unlock();
        }
    }

    /** A server closes the connection of a client that exceeds its limits. */
    private static void checkSizes(String subject, Map<String, String> headers, Utf8Headers block) {
        int length = subject.getBytes(StandardCharsets.UTF_8).length;
        if (length > SUBJECT_BYTES_MAX) {
            String text = "the subject has " + length + " bytes, and the limit is " + SUBJECT_BYTES_MAX;
            throw new Mq9Exception.RequestError("INVALID_ADDRESS", "invalid mail_address: " + text);
        }
        if (block.serializedLength() > HEADERS_BYTES_MAX) {
            String name = Collections.max(headers.keySet(), Comparator.comparing(each -> headers.get(each)
                    .length()));
            String text = "all headers together have " + block.serializedLength() + " bytes, and the limit is "
                    + HEADERS_BYTES_MAX;
            throw new Mq9Exception.RequestError("INVALID_HEADER", "invalid header " + name + ": " + text);
        }
    }

    /** The headers of a request as UTF-8. jnats accepts only ASCII. */
    private static final class Utf8Headers extends Headers {
        private final byte[] block;

        Utf8Headers(Map<String, String> headers) {
            StringBuilder lines = new StringBuilder("NATS/1.0\r\n");
            headers.forEach((name, value) ->
                    lines.append(name).append(": ").append(value).append("\r\n"));
            block = lines.append("\r\n").toString().getBytes(StandardCharsets.UTF_8);
        }

        @Override
        public boolean isEmpty() {
            return block.length == HEADERS_BYTES;
        }

        @Override
        public boolean isReadOnly() {
            return true; // so jnats makes no copy
        }

        @Override
        public int serializedLength() {
            return block.length;
        }

        @Override
        public int serializeToArray(int position, byte[] target) {
            System.arraycopy(block, 0, target, position, block.length);
            return block.length;
        }
    }
}
