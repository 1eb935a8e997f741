package mq9;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.Executor;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;

/**
 * How to connect. The client reads all files with credentials again for each connection, so they
 * can be replaced while the program runs.
 */
public final class ConnectOptions extends Options<ConnectOptions> {
    static final Duration TIMEOUT = Duration.ofSeconds(5);
    static final Duration CONNECT_TIMEOUT = Duration.ofSeconds(5);
    static final int RECONNECT_ATTEMPTS = -1; // unlimited
    static final Duration RECONNECT_DELAY = Duration.ofMillis(250);
    static final Duration SILENCE = Duration.ofSeconds(2);

    /** Throws INVALID_REQUEST if several of these options are set. */
    void checkExclusive(String... names) {
        List<String> given = Stream.of(names).filter(fields::containsKey).toList();
        if (given.size() > 1) {
            throw Mq9Exception.invalidRequest(
                    "`" + String.join("` and `", given) + "` exclude each other");
        }
    }

    /**
     * The deadline of calls; 5 s by default. {@link Commands#withTimeout} changes it for single
     * calls. The time does not count while a slow link is busy with data.
     */
    public ConnectOptions timeout(Duration time) {
        return set("timeout", time);
    }

    /** The deadline for the first connection; 5 s by default. */
    public ConnectOptions connectTimeout(Duration time) {
        return set("connectTimeout", time);
    }

    /**
     * The number of attempts for each address after the connection is lost; unlimited by default.
     */
    public ConnectOptions reconnectAttempts(int count) {
        return set("reconnectAttempts", count);
    }

    /** The pause between these attempts; 250 ms by default. */
    public ConnectOptions reconnectDelay(Duration pause) {
        return set("reconnectDelay", pause);
    }

    /**
     * If calls wait and no data arrives for this time, the client checks whether the broker still
     * responds; 2 s by default.
     */
    public ConnectOptions silence(Duration time) {
        return set("silence", time);
    }

    /** The name of the user. */
    public ConnectOptions user(String name) {
        return set("user", name);
    }

    /** The password of the user. */
    public ConnectOptions password(String text) {
        return set("password", text);
    }

    /** A file with the password of the user. A final line end does not belong to the password. */
    public ConnectOptions passwordFile(String path) {
        return set("passwordFile", path);
    }

    /** A token instead of a user and a password. */
    public ConnectOptions token(String text) {
        return set("token", text);
    }

    /** A file with the token, for example a mounted Kubernetes Secret. */
    public ConnectOptions tokenFile(String path) {
        return set("tokenFile", path);
    }

    /**
     * A function that returns a valid token. The client calls it before each login, in another
     * thread, and interrupts it after the {@link #connectTimeout}.
     */
    public ConnectOptions tokenSupplier(Callable<String> supplier) {
        return set("tokenSupplier", supplier);
    }

    /** A {@code .creds} file of a NATS user, or a file with the seed of an nkey. */
    public ConnectOptions credentials(String path) {
        return set("credentials", path);
    }

    /**
     * The key file of this program for sealed messages, or its content; the environment variable
     * {@code MQ9_KEY} by default.
     */
    public ConnectOptions key(String pathOrContent) {
        return set("key", pathOrContent);
    }

    /**
     * The list of the public keys of other agents, or its content; the environment variable {@code
     * MQ9_AGENTS} by default.
     */
    public ConnectOptions agents(String pathOrContent) {
        return set("agents", pathOrContent);
    }

    /** With this, or with a tls URL, the client sends nothing to a server without TLS. */
    public ConnectOptions tls(SSLContext context) {
        return set("tls", context);
    }

    /** A PEM file with the certificate authorities to trust, instead of those of the JVM. */
    public ConnectOptions tlsCa(String path) {
        return set("tlsCa", path);
    }

    /** A PEM file with the certificate of the client, followed by its chain. */
    public ConnectOptions tlsCert(String path) {
        return set("tlsCert", path);
    }

    /**
     * A PEM file with the key of the certificate, as PKCS #8, PKCS #1 or SEC 1; by default, the
     * file of the certificate.
     */
    public ConnectOptions tlsKey(String path) {
        return set("tlsKey", path);
    }

    /**
     * Gets the health for the first connection, and whenever its state or its last error changes.
     * The calls run in order, in another thread. An exception is only logged.
     */
    public ConnectOptions onConnection(java.util.function.Consumer<ConnectionHealth> listener) {
        return set("onConnection", listener);
    }

    /**
     * Where spans go: {@code Mq9OpenTelemetry.of(openTelemetry)} or {@link Mq9Tracing#OFF}. By
     * default, to the global instance of OpenTelemetry, if the program has one.
     */
    public ConnectOptions tracing(Mq9Tracing tracing) {
        return set("tracing", tracing);
    }

    /**
     * Requires TLS, and begins its handshake at once. Without this, the client first waits 250 ms
     * for a greeting.
     */
    public ConnectOptions tlsFirst(boolean isFirst) {
        return set("tlsFirst", isFirst);
    }

    /**
     * Whether the client uses the addresses that brokers announce; {@code MQ9_ANNOUNCED_SERVERS} or
     * {@code AUTO} by default.
     */
    public ConnectOptions announcedServers(AnnouncedServers policy) {
        return set("announcedServers", policy);
    }

    /** The name of the connection in the monitoring; {@code mq9-java} by default. */
    public ConnectOptions name(String name) {
        return set("name", name);
    }

    /**
     * The broker adds this prefix to all addresses and names; {@code MQ9_TENANT} by default. It
     * replaces the inbox prefix.
     */
    public ConnectOptions tenant(String name) {
        return setAlsoEmpty("tenant", name);
    }

    /** {@code _INBOX} by default. */
    public ConnectOptions inboxPrefix(String prefix) {
        return set("inboxPrefix", prefix);
    }

    /**
     * Runs the functions of workers, and the background work of the client: many tasks that block.
     * By default, these are daemon threads. {@code Executors.newVirtualThreadPerTaskExecutor()} is
     * a good choice.
     */
    public ConnectOptions executor(Executor executor) {
        return set("executor", executor);
    }
}
