package mq9;

import io.nats.client.support.WebSocket;
import java.io.BufferedOutputStream;
import java.io.EOFException;
import java.io.IOException;
import java.io.OutputStream;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.net.SocketException;
import java.security.cert.CertificateException;
import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Queue;
import java.util.concurrent.BlockingDeque;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.LinkedBlockingDeque;
import javax.net.ssl.SSLContext;
import mq9.FrameReader.Frame;

/**
 * One connection to one server: the socket, TLS, the handshake, and frames in both directions.
 *
 * <p>A link never reconnects. Its steps are {@link #greet}, {@link #logIn} and {@link #run}. They
 * block, and {@link #abort} ends each of them.
 */
final class Link {
    private static final Duration TLS_FIRST_WAIT = Duration.ofMillis(250);
    private static final Duration SLOW_TLS = Duration.ofSeconds(1);
    private static final Duration LAST_ERROR_WAIT = Duration.ofSeconds(1);

    /** A longer write contains only one frame, because servers limit WebSocket messages. */
    private static final int WRITE_BYTES = 64 * 1024;

    /** Wakes the writer of a lost link. */
    private static final Outgoing END = new Outgoing(Frames.EMPTY);

    /** What a link reports, on the thread that reads its socket. */
    interface Events {
        void onMessage(Frame message);

        void onInfo();

        void onServerError(String text);
    }

    /** The server has ended the handshake with -ERR. */
    static final class Rejected extends IOException {
        Rejected(String text) {
            super(text);
        }

        boolean isForCredentials() {
            String text = getMessage().toLowerCase(Locale.ROOT);
            return text.matches(".*(authorization|(user|account) authentication).*");
        }
    }

    /** The server has answered the first TLS record with clear text. */
    static final class NotTlsFirst extends IOException {
        NotTlsFirst() {
            super("the server does not expect TLS first");
        }
    }

    final Server server;
    final InetAddress ip;
    final Event lost = new Event();

    /** The text of the last frame, if this was -ERR. */
    volatile String rejection;

    /** See {@link LinkWatcher}. */
    volatile boolean isCongested;

    private final TlsSettings tls;
    private final SniffingSocket tcp = new SniffingSocket();
    private final BlockingDeque<Outgoing> outbox = new LinkedBlockingDeque<>();
    private final Queue<CompletableFuture<Boolean>> pongs = new ConcurrentLinkedQueue<>();
    private Socket socket = tcp; // with TLS and WebSocket
    private FrameReader reader;
    private SSLContext tlsFiles; // or null
    private boolean wasTlsSlow;
    private volatile boolean isTls;
    private volatile Fields info;
    private volatile boolean isSilent;
    private volatile boolean hasWrittenSincePing;
    private volatile long readsAtPong;
    private Exception readFailure; // that has ended `run`

    Link(Server server, InetAddress ip, TlsSettings tls) {
        this.server = server;
        this.ip = ip;
        this.tls = tls;
    }

    /** The latest INFO. */
    Fields info() {
        return info;
    }

    boolean isTls() {
        return isTls;
    }

    /** How often data has arrived. */
    long reads() {
        return tcp.reads;
    }

    /** Whether data may be on its way in either direction, since the last PING has found none. */
    boolean hasTraffic() {
        return hasWrittenSincePing || reads() != readsAtPong;
    }

    /** Whether the server sees the same ends of the socket as the client. */
    boolean isUnrelayed() {
        return info.number("client_port") == tcp.getLocalPort()
                && info.number("port") == server.port()
                && Servers.resolvesTo(info.text("server_ip"), ip);
    }

    /** Connects, and reads the first INFO. Sends no NATS frame. */
    void greet(TlsSettings.Start start) throws IOException {
        if (server.isWebSocket() && !server.hasTlsScheme() && tls.isRequired(server)) {
            throw new IOException("the server has no TLS: its URL must begin with wss");
        }
        tlsFiles = tls.loadFiles();
        tcp.setTcpNoDelay(true);
        tcp.connect(new InetSocketAddress(ip, server.port()));
        boolean isLate = false;
        if (server.isWebSocket()) {
            startWebSocket();
        } else if (start == TlsSettings.Start.FIRST || tcp.staysSilent(TLS_FIRST_WAIT)) {
            isLate = start == TlsSettings.Start.AFTER_GREETING;
            if (!isLate) {
                startTlsFirst();
            }
        }
        reader = new FrameReader(socket.getInputStream());
        try {
            readUntil("INFO");
        } catch (IOException failure) {
            throw isLate && reads() == 0 ? noAnswer() : failure;
        }
        tls.onGreeting(server, isTls);
        if (server.origin() != null && !server.origin().isSameCluster(info)) {
            throw new IOException("the server belongs to another cluster");
        }
    }

    /** The error if the handshake gets no further. */
    IOException noAnswer() {
        if (!tcp.isConnected() || info != null) {
            return new IOException("no answer in time");
        }
        boolean mayNeedTls = !server.isWebSocket() && !tls.isRequired(server);
        String hint =
                ": if it expects TLS first, use tls://"
                        + "; if this is its monitoring port, use its NATS port (4222 by default)";
        return new IOException("the server sent no greeting" + (mayNeedTls ? hint : ""));
    }

    /** A load balancer does this while it marks a broker as down. */
    boolean wasClosedBeforeGreeting(IOException failure) {
        boolean isClosed =
                tcp.hasEnded
                        || Failures.chain(failure).stream()
                                .anyMatch(each ->
                                        each instanceof EOFException
                                                || each instanceof SocketException);
        return tcp.isConnected() && info == null && isClosed;
    }

    /**
     * The first TLS handshake of a JVM can take longer than the server allows. The next one is
     * faster.
     */
    boolean mayHaveBeenTooSlow(IOException failure) {
        return wasTlsSlow
                && !(failure instanceof Rejected)
                && !(failure instanceof ReleaseCheck.Refused)
                && !(failure instanceof Credentials.Unreadable)
                && !(failure.getCause() instanceof CertificateException);
    }

    /** Starts TLS if one side requires it, sends CONNECT and PING, and reads PONG. */
    void logIn(Map<String, Object> fields) throws IOException {
        if (!isTls
                && !server.isWebSocket()
                && (tls.isRequired(server) || info.flag("tls_required"))) {
            if (!info.flag("tls_required") && !info.flag("tls_available")) {
                throw new IOException("the server has no TLS");
            }
            startTls();
            reader =
                    new FrameReader(
                            socket.getInputStream()); // data from before the handshake is not
            // protected
        }
        try {
            socket.getOutputStream()
                    .write(Frames.line("CONNECT " + Json.write(fields) + "\r\nPING"));
        } catch (SocketException closed) {
            // The server may have said why, with -ERR or a TLS alert. Otherwise the read fails too.
        }
        readUntil("PONG");
    }

    /** Sends one request between {@link #logIn} and {@link #run}, and reads its reply. */
    Frame request(String subject, String replyTo, byte[] payload) throws IOException {
        OutputStream output = new BufferedOutputStream(socket.getOutputStream());
        // The subscription ends after one message. That of the connection has the id 1.
        output.write(Frames.line("SUB " + replyTo + " 0\r\nUNSUB 0 1"));
        output.write(Frames.publish(subject, replyTo, Frames.EMPTY, payload));
        output.flush();
        return readUntil("MSG");
    }

    private void startWebSocket() throws IOException {
        if (server.hasTlsScheme()) {
            startTls();
        }
        socket = new WebSocket(socket, server.host(), List.of(), server.url().getPath());
    }

    private void startTlsFirst() throws IOException {
        try {
            startTls();
        } catch (IOException failure) {
            throw tcp.beganWithClearText() ? new NotTlsFirst() : failure;
        }
    }

    private void startTls() throws IOException {
        long startNs = System.nanoTime();
        try {
            socket = tls.secure(tcp, server, tlsFiles);
            isTls = true;
        } finally {
            wasTlsSlow = System.nanoTime() - startNs > SLOW_TLS.toNanos();
        }
    }

    private Frame readUntil(String verb) throws IOException {
        while (true) {
            Frame frame = read();
            if (frame.verb().equals(verb)) {
                return frame;
            }
            if (rejection != null) {
                throw new Rejected(rejection);
            }
        }
    }

    /** The next frame, after the link has done its own part. */
    private Frame read() throws IOException {
        Frame frame = reader.read();
        rejection = frame.verb().equals("-ERR") ? frame.argument().replaceAll("^'|'$", "") : null;
        switch (frame.verb()) {
            case "INFO" -> info = Fields.of(Json.parse(frame.argument()));
            case "PING" -> outbox.addFirst(new Outgoing(Frames.PONG));
            case "PONG" -> {
                readsAtPong = reads();
                CompletableFuture<Boolean> pong = pongs.poll();
                if (pong != null) {
                    pong.complete(true);
                }
            }
            default -> {}
        }
        return frame;
    }

    /** Reads and writes until the link is lost. */
    void run(Events events) {
        Connection.EXECUTOR.execute(this::writeFrames);
        try {
            while (true) {
                report(read(), events);
            }
        } catch (IOException | RuntimeException broken) {
            readFailure = broken; // also an INFO that is no JSON object ends the link
        } finally {
            abort();
        }
    }

    /** Why {@link #run} has returned. */
    String endCause() {
        if (isSilent) {
            return "no response from " + server;
        }
        return rejection == null ? DialFailures.describe(readFailure) : rejection;
    }

    /** Whether the server has ended the link with -ERR, for another reason than an old token. */
    boolean wasRejected() {
        String text = rejection;
        return text != null && !text.toLowerCase(Locale.ROOT).contains("authentication expired");
    }

    /** Whether the end of the link shows a problem, even if the next dial succeeds. */
    boolean hasFailed() {
        return isSilent || wasRejected();
    }

    private void report(Frame frame, Events events) {
        try {
            switch (frame.verb()) {
                case "MSG" -> events.onMessage(frame);
                case "INFO" -> events.onInfo();
                case "-ERR" -> events.onServerError(rejection);
                default -> {}
            }
        } catch (RuntimeException failure) {
            Connection.log("cannot process a frame of " + server, failure);
        }
    }

    /** Sends a frame in the background. Returns false if the link is lost. */
    boolean write(byte[] frame) {
        return write(new Outgoing(frame));
    }

    boolean write(Outgoing frame) {
        hasWrittenSincePing = true;
        return !lost.isSet() && outbox.add(frame);
    }

    /** Whether the server responds after everything that was sent, and before the link is lost. */
    synchronized CompletableFuture<Boolean> ping() {
        CompletableFuture<Boolean> pong = new CompletableFuture<>();
        pongs.add(pong);
        hasWrittenSincePing = false;
        if (lost.isSet() || !outbox.add(new Outgoing(Frames.PING))) {
            pong.complete(false);
        }
        return pong;
    }

    /** Writes the frames that wait, several of them with one system call. */
    private void writeFrames() {
        try {
            OutputStream output = new BufferedOutputStream(socket.getOutputStream(), WRITE_BYTES);
            for (Outgoing frame = outbox.take(); frame != END; frame = outbox.take()) {
                output.write(frame.take());
                if (outbox.isEmpty()) {
                    output.flush();
                }
            }
        } catch (IOException | InterruptedException broken) {
            lost.await(
                    LAST_ERROR_WAIT); // the reader must get the -ERR that says why the server has
            // closed the connection
            abort();
        }
    }

    void abortAsSilent() {
        isSilent = true;
        abort();
    }

    /** Closes now, and discards the data that the socket has not accepted. */
    void abort() {
        lost.set();
        try {
            tcp.close(); // closing TLS would wait for a server that does not read
        } catch (IOException failure) {
            Connection.log("cannot close the connection to " + server, failure);
        }
        outbox.clear();
        outbox.add(END);
        pongs.forEach(pong -> pong.complete(false));
    }
}
