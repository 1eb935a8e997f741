package mq9;

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/**
 * A FETCH that stays open, so that each message arrives at once and needs no request of its own.
 *
 * <p>A window saves requests while messages arrive one by one. For many messages at once, ordinary
 * FETCHes are cheaper. So a consumer opens a window after a FETCH that has found all messages. It
 * grows while it is full and the workers are fast, and shrinks when they become slow. If it is full
 * and cannot grow, it ends, and the consumer fetches batches.
 *
 * <p>A consumer whose messages must not arrive unasked has a window only while it is idle.
 *
 * <p>Each object opens once. Only the thread that fetches sends its requests. The lock of the
 * keeper protects its size.
 */
final class Window implements Connection.Listener {
    /**
     * Messages that the window holds while all workers are busy, so that they never wait for the
     * network.
     */
    private static final int BEYOND_WORKERS = 16;

    final int generation; // of the connection
    volatile boolean isOver; // it must be closed
    volatile boolean isBroken; // with the connection, so messages may have been lost on their way
    volatile boolean isClosed;

    /**
     * Whether it is open, and has a place for each worker. Then the end of a message changes
     * nothing.
     */
    volatile boolean isSteady;

    /**
     * No message has been in flight since it opened. Then it stays open, without a request or a
     * timer.
     */
    volatile boolean isIdle;

    private final Consumer consumer;
    private final Client client;
    private final String token = Wire.randomHex(16);
    private final String address;
    private final int workers;
    private final int sizeMax;
    private final long endNs;
    private int size;
    private boolean isFull; // since the last call of fit
    private String fence = ""; // of the latest message
    private boolean isFenceShared;
    private int batched; // messages that have arrived in batches since the last single one

    /**
     * Creates a window. After {@code lifetime}, an ordinary FETCH shows that the broker still
     * serves the consumer. The caller holds the lock.
     */
    Window(Consumer consumer, int workers, Duration lifetime) {
        this.consumer = consumer;
        this.client = consumer.client;
        this.generation = client.connection.generation.get();
        this.address = client.names.known(consumer.mailAddress);
        this.workers = workers;
        this.sizeMax = Math.min(workers + BEYOND_WORKERS, Consumer.FETCH_MESSAGES_MAX);
        this.endNs = System.nanoTime() + lifetime.toNanos();
        this.isIdle = consumer.inflight.isIdle();
    }

    /**
     * The size that the broker must get, or 0 if it stays or the window is over. The caller holds
     * the lock.
     */
    int fit() {
        int soon = consumer.inflight.window();
        int others = consumer.inflight.countOutside(this);
        int total = size + others;
        int wanted = Math.max(workers, Math.min(soon, sizeMax));
        boolean mustGrow =
                total < workers
                        || (isFull && total < wanted && (2 * total <= wanted || wanted == sizeMax));
        boolean mustShrink = total > Math.max(workers, 2 * soon);
        boolean isResized = size == 0 || mustGrow || mustShrink;
        boolean needsBatches = isFull && total >= sizeMax && soon > sizeMax;
        boolean isOld = !isIdle && System.nanoTime() - endNs > 0;
        boolean isWanted = isIdle || consumer.takesUnasked();
        if (needsBatches || (isResized && wanted <= others) || isOld || !isWanted) {
            isOver = true;
        }
        isFull = false;
        size = isResized && !isOver ? wanted - others : size;
        isSteady = !isOver && size >= workers;
        return isResized && !isOver ? size : 0;
    }

    /**
     * A message is in flight. Returns whether {@code fit} may change the window now. The caller
     * holds the lock.
     */
    boolean onTaken(Message message) {
        // Fast workers empty the window although many messages wait. The broker then sends several
        // with one token.
        boolean isShared = message.fence().equals(fence);
        batched = isShared ? batched + 1 : isFenceShared ? batched : 0;
        isFenceShared = isShared;
        fence = message.fence();
        isFull = isFull || batched >= size || consumer.inflight.count() >= size;
        boolean wasIdle = isIdle;
        isIdle = false;
        return wasIdle || (isFull && consumer.inflight.window() > size);
    }

    /** Opens the window, or changes its size. */
    void send(int newSize) {
        client.connection.listen(token, this);
        if (!client.connection.publish(subject(), token, request(newSize))) {
            onLost();
        }
    }

    /**
     * Gets no more messages: those that were on their way have arrived when this returns. Throws an
     * error if a retry may help. A broken window needs this too, because its last request can have
     * used the next connection.
     */
    void close() {
        Attempts attempts = new Attempts(client.connection, client.timeout, token);
        try {
            attempts.run(() -> {
                byte[] reply = client.connection.request(attempts, subject(), request(0), Map.of());
                return reply.length == 0 ? null : Wire.decode(reply);
            });
        } catch (Mq9Exception failure) {
            if (failure.isRetryable()) {
                throw failure;
            } // otherwise the next FETCH gets the same error
        }
        forget();
    }

    /** Messages that arrive after this are late. */
    void forget() {
        isClosed = true;
        client.connection.stopListening(token);
    }

    private String subject() {
        return Wire.subject("MSG.FETCH", client.ownAgents.complete(address));
    }

    /** Returns the request for a window of this size. */
    private byte[] request(int newSize) {
        Map<String, Object> config =
                new HashMap<>(
                        Map.of(
                                "window",
                                newSize,
                                "num_msgs",
                                Math.max(1, newSize),
                                "ack_wait_ms",
                                consumer.ackWait.toMillis(),
                                "fence",
                                true,
                                "hold",
                                true));
        config.putAll(consumer.identity());
        Map<String, Object> body =
                new HashMap<>(
                        Map.of(
                                "group_name",
                                consumer.groupName,
                                "deliver",
                                "earliest",
                                "encoding",
                                "base64",
                                "config",
                                config));
        consumer.putTags(body);
        return Wire.body(body);
    }

    @Override
    public void onMessage(byte[] data, String outcome) {
        Message message = WireMessage.pushed(data);
        client.onFetched(List.of(message), address, consumer.groupName);
        consumer.onPushed(this, message, outcome);
    }

    /** The last reply is empty, or an error. If that stays, the next FETCH gets it too. */
    @Override
    public void onReply(byte[] data) {
        end();
    }

    @Override
    public void onLost() {
        isBroken = true;
        end();
    }

    /** Lets the thread that fetches close the window. */
    void end() {
        isOver = true;
        consumer.hasCapacity.set();
    }
}
