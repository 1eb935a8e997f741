package mq9;

import java.time.Duration;
import java.util.concurrent.Executor;
import javax.net.ssl.SSLContext;

/** How to connect. */
public final class ConnectOptions extends Options<ConnectOptions> {
    /**
     * The deadline of calls; 5 s by default. {@link Commands#withTimeout} changes it for single
     * calls.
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

    /** A token instead of a user and a password. */
    public ConnectOptions token(String text) {
        return set("token", text);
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
     * By default, these are daemon threads. On Java 21 and newer, {@code
     * Executors.newVirtualThreadPerTaskExecutor()} is a good choice.
     */
    public ConnectOptions executor(Executor executor) {
        return set("executor", executor);
    }
}
