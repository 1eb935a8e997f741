package mq9;

import java.io.IOException;
import java.net.InetAddress;
import java.net.UnknownHostException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.function.BiConsumer;
import java.util.function.Consumer;

/**
 * Opens the links of one connection.
 *
 * <p>Each address has its own loop, so one that is dead or hangs does not delay the others. The
 * loops start in the order of preference, and the client logs in where an acceptable greeting
 * arrives first.
 */
final class Dialer {
    /** The next address starts when the previous one has failed, or after this time. */
    private static final Duration HEAD_START = Duration.ofMillis(250);

    /**
     * The part of the timeout for a greeting. With the next dial, a load balancer can select
     * another broker.
     */
    private static final int GREETING_PERCENT = 40;

    private final Servers servers;
    private final TlsSettings tls;
    private final Login login;
    private final String inbox; // of the connection; it ends with a dot
    private final Callable<String> tokenSupplier; // or null
    private final Duration timeout;
    private final Duration greetingTime;
    private final Duration delay;
    private final int reconnectAttempts; // unlimited if it is negative
    private final Set<Race> races = ConcurrentHashMap.newKeySet();
    private volatile boolean isClosed;

    Dialer(Servers servers, String inbox, ConnectOptions options) throws Credentials.Unreadable {
        this.servers = servers;
        this.inbox = inbox;
        tls = new TlsSettings(options, servers.configured());
        login = new Login(options);
        tokenSupplier = options.get("tokenSupplier", null);
        timeout = options.get("connectTimeout", ConnectOptions.CONNECT_TIMEOUT);
        greetingTime = timeout.dividedBy(100).multipliedBy(GREETING_PERCENT);
        delay = options.get("reconnectDelay", ConnectOptions.RECONNECT_DELAY);
        reconnectAttempts = options.get("reconnectAttempts", ConnectOptions.RECONNECT_ATTEMPTS);
    }

    /**
     * The first link of the client, or that of a move: one attempt for each server, within the
     * timeout.
     */
    Link connect(List<Server> candidates) throws IOException {
        Race race = new Race(false, cause -> {});
        Future<?> deadline = after(timeout, race::expire);
        try {
            return race.run(candidates, CompletableFuture.completedFuture(List.of()));
        } finally {
            deadline.cancel(false);
        }
    }

    /**
     * Reports the cause after each failed attempt. Throws after the last attempt, and after {@link
     * #close}.
     */
    Link reconnect(Consumer<String> onFailedAttempt) throws IOException {
        return new Race(true, onFailedAttempt).run(servers.configured(), servers.announced());
    }

    void close() {
        isClosed = true;
        races.forEach(Race::expire);
    }

    private static Future<?> after(Duration time, Runnable action) {
        return Connection.TIMER.schedule(action, time.toNanos(), TimeUnit.NANOSECONDS);
    }

    private static boolean endsWithin(CompletableFuture<?> work, Duration time) {
        return work.handle((nothing, error) -> true)
                .completeOnTimeout(false, time.toNanos(), TimeUnit.NANOSECONDS)
                .join();
    }

    /** The search for one link. */
    private final class Race {
        private final boolean isReconnect;
        private final Set<Link> links = ConcurrentHashMap.newKeySet(); // in their handshake
        private final Semaphore loginTurn = new Semaphore(1, true);
        private final Event ended = new Event();
        private Link winner;
        private final DialFailures failures = new DialFailures();
        private final Consumer<String> onFailedAttempt;

        /** The servers that have closed a first connection before its greeting. */
        private final Set<Server> redialed = ConcurrentHashMap.newKeySet();

        private final TokenCalls tokens = new TokenCalls(tokenSupplier, timeout);

        Race(boolean isReconnect, Consumer<String> onFailedAttempt) {
            this.isReconnect = isReconnect;
            this.onFailedAttempt = onFailedAttempt;
        }

        Link run(List<Server> preferred, CompletableFuture<List<Server>> others)
                throws IOException {
            races.add(this);
            try {
                if (!isClosed) {
                    CompletableFuture.runAsync(
                                    () -> runLoops(preferred, others), Connection.EXECUTOR)
                            .whenComplete((nothing, error) -> expire());
                    ended.await();
                }
                return result();
            } finally {
                expire();
                links.forEach(Link::abort);
                races.remove(this);
            }
        }

        private synchronized Link result() throws IOException {
            if (winner == null) {
                throw failures.end();
            }
            links.remove(winner);
            return winner;
        }

        private void runLoops(List<Server> preferred, CompletableFuture<List<Server>> others) {
            BiConsumer<Server, Event> loop =
                    isReconnect
                            ? this::dialAfterFailures
                            : (server, failed) -> dialWhileSilent(server);
            CompletableFuture<?> first = startInTurn(preferred, loop);
            List<String> started = preferred.stream().map(Server::address).toList();
            List<Server> rest =
                    others.join().stream()
                            .filter(server -> !started.contains(server.address()))
                            .toList();
            CompletableFuture.allOf(first, startInTurn(rest, loop)).join();
        }

        /**
         * The work sets its event after a failure. The result completes when all work has ended.
         */
        private <T> CompletableFuture<?> startInTurn(List<T> items, BiConsumer<T, Event> work) {
            List<CompletableFuture<?>> running = new ArrayList<>();
            for (T item : items) {
                if (ended.isSet()) {
                    break;
                }
                Event failed = new Event();
                running.add(
                        CompletableFuture.runAsync(
                                        () -> work.accept(item, failed), Connection.EXECUTOR)
                                .whenComplete((nothing, error) -> failed.set()));
                failed.await(HEAD_START);
            }
            return CompletableFuture.allOf(running.toArray(CompletableFuture[]::new));
        }

        /** The earlier sockets stay open, because the server may only be slow. */
        private void dialWhileSilent(Server server) {
            CompletableFuture<?> running = dialIps(server);
            while (!endsWithin(running, greetingTime) && !ended.isSet()) {
                if (loginTurn.availablePermits() > 0) {
                    running = CompletableFuture.allOf(running, dialIps(server));
                }
            }
        }

        private void dialAfterFailures(Server server, Event failed) {
            long attempts = reconnectAttempts < 0 ? Long.MAX_VALUE : reconnectAttempts;
            for (long attempt = 1; attempt <= attempts && !ended.isSet(); attempt++) {
                dialIps(server).join();
                onAttemptEnded(server);
                failed.set();
                if (attempt < attempts) {
                    // Random by 10 %, so that the clients of a restarted broker do not all
                    // reconnect at the same time.
                    double factor = ThreadLocalRandom.current().nextDouble(0.9, 1.1);
                    ended.await(Duration.ofNanos((long) (delay.toNanos() * factor)));
                }
            }
        }

        private CompletableFuture<?> dialIps(Server server) {
            try {
                List<InetAddress> ips = List.of(InetAddress.getAllByName(server.host()));
                return startInTurn(ips, (ip, failed) -> dial(server, ip, tls.start(server)));
            } catch (UnknownHostException unknown) {
                failures.add(server, new UnknownHostException("name not found: " + server.host()));
                return CompletableFuture.completedFuture(null);
            }
        }

        private void dial(Server server, InetAddress ip, TlsSettings.Start start) {
            Link link = new Link(server, ip, tls);
            links.add(link);
            try {
                if (!ended.isSet()) {
                    greet(link, start);
                    logIn(link);
                }
            } catch (IOException
                    | RuntimeException error) { // WebSocket and JSON have unchecked exceptions
                IOException cause =
                        error instanceof IOException checked
                                ? checked
                                : new IOException(error.getMessage(), error);
                boolean isLate = link.lost.isSet() && !(cause instanceof Credentials.Unreadable);
                link.abort();
                links.remove(link);
                if (error instanceof Link.NotTlsFirst && !tls.isAlwaysFirst) {
                    dial(server, ip, TlsSettings.Start.AFTER_GREETING); // the server was only slow
                } else if (!isLate && deservesRedial(link, cause)) {
                    dial(server, ip, start);
                } else {
                    failures.add(server, isLate ? link.noAnswer() : cause);
                }
            }
        }

        /** Whether the next dial follows at once, and this failure does not count. */
        private boolean deservesRedial(Link link, IOException failure) {
            if (tokens.hasDelayed(link)) {
                return true;
            }
            if (isReconnect) {
                return false; // its loop dials again
            }
            return link.mayHaveBeenTooSlow(failure)
                    || (link.wasClosedBeforeGreeting(failure) && redialed.add(link.server));
        }

        private void greet(Link link, TlsSettings.Start start) throws IOException {
            Future<?> deadline = after(isReconnect ? greetingTime : timeout, link::abort);
            try {
                link.greet(start);
            } finally {
                deadline.cancel(false);
            }
        }

        /** Logs in. Only one server at a time gets the credentials. */
        private void logIn(Link link) throws IOException {
            loginTurn.acquireUninterruptibly();
            try {
                if (!ended.isSet()) {
                    sendLogin(link, readCredentials(link));
                }
            } finally {
                loginTurn.release();
            }
        }

        /** A token in the URL replaces that of the function. */
        private Map<String, Object> readCredentials(Link link) throws Credentials.Unreadable {
            Map<String, Object> fields = login.fields(link.server, link.info());
            String token = fields.containsKey("auth_token") ? null : tokens.tokenFor(link);
            if (token != null) {
                fields.put("auth_token", token);
            }
            return fields;
        }

        private void sendLogin(Link link, Map<String, Object> fields) throws IOException {
            Future<?> deadline = after(timeout, link::abort);
            try {
                link.logIn(fields);
                ReleaseCheck.run(link, inbox);
                onLogin(link);
            } finally {
                deadline.cancel(false);
            }
        }

        private synchronized void onLogin(Link link) {
            winner = link;
            ended.set();
        }

        /** The monitor keeps a late report from following the login of another loop. */
        private synchronized void onAttemptEnded(Server server) {
            failures.endRound(server);
            if (!ended.isSet()) {
                onFailedAttempt.accept(failures.summary());
            }
        }

        synchronized void expire() {
            Link waiting = tokens.waiting();
            if (waiting != null) {
                failures.add(waiting.server, Credentials.Unreadable.ofSlowSupplier());
            }
            links.forEach(link -> failures.add(link.server, link.noAnswer()));
            ended.set();
        }
    }
}
