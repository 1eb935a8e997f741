package mq9;

import com.google.gson.JsonElement;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.locks.ReentrantLock;

/**
 * Sends the live output of one attempt in its order. docs/build/web.md has the rules.
 *
 * <p>The function never waits for its parts. A request costs the broker far more than a part in it,
 * so the first part leaves at once, and those of the next {@link #BATCH_TIME} share one request.
 * The wait ends early for a full request, a restart, a subtask and a flush. Only one request is in
 * flight.
 *
 * <p>Parts are a preview of the result, and must not cost the work. So if the broker rejects parts,
 * or is not available at the end of the attempt, the client drops them and logs a warning.
 */
final class PartSender {
    private static final int PART_BYTES_MAX = 64 * 1024; // as JSON; the limit of the broker
    private static final int REQUEST_PARTS_MAX = 1000; // the limit of the broker
    private static final int REQUEST_BYTES_MAX = 128 * 1024; // well below the maximum payload
    static final int UNSENT_BYTES_MAX = 1024 * 1024; // with more, the client drops the oldest parts

    /** No part may wait for 100 ms, and timers are a little late. */
    private static final Duration BATCH_TIME = Duration.ofMillis(90);

    /** A part that the broker can accept. */
    record Unsent(JsonElement value, int sizeBytes) {
        /** Throws PAYLOAD_TOO_LARGE. */
        static Unsent of(JsonElement part) {
            int size = Bytes.utf8(Json.write(part)).length;
            if (size > PART_BYTES_MAX) {
                throw new Mq9Exception.RequestError(
                        "PAYLOAD_TOO_LARGE",
                        "the part has "
                                + size
                                + " bytes as JSON, and the limit is "
                                + PART_BYTES_MAX);
            }
            return new Unsent(part, size);
        }
    }

    private record Batch(long number, long first, List<JsonElement> parts) {}

    private final TaskLink link;
    private final Event idle = new Event(); // no request is in flight, and no part is unsent
    private final Event batchEnded = new Event();
    private final AtomicBoolean hasWarned = new AtomicBoolean();
    private final ReentrantLock lock = new ReentrantLock(); // protects the next six fields
    private final Queue<Unsent> unsent = new ArrayDeque<>();
    private int unsentBytes;
    private long number = 1; // of the first unsent part
    private long first; // the parts before this number are void
    private long batchEndNs = System.nanoTime(); // until then, parts wait for others
    private boolean isRestartUnsent;
    private volatile boolean isFlushing;
    private volatile boolean isClosed;

    PartSender(TaskLink link) {
        this.link = link;
        idle.set();
    }

    /** Sends a part. Any thread can call this. */
    void add(Unsent part) {
        change(() -> {
            unsent.add(part);
            unsentBytes += part.sizeBytes;
            while (unsentBytes > UNSENT_BYTES_MAX) {
                takeOldest();
                warn("the function emits them faster than the broker takes them");
            }
        });
    }

    /** Makes all earlier parts void. Any thread can call this. */
    void restart() {
        change(() -> {
            while (!unsent.isEmpty()) {
                takeOldest();
            }
            first = number;
            isRestartUnsent = true;
        });
    }

    /** A subtask's question goes straight to the readers, and would overtake waiting parts. */
    void sendNow() {
        lock.lock();
        try {
            if (!unsent.isEmpty()) {
                batchEndNs = System.nanoTime();
                batchEnded.set();
            }
        } finally {
            lock.unlock();
        }
    }

    /** Changes what is unsent, and begins to send it. */
    private void change(Runnable action) {
        boolean wasIdle;
        lock.lock();
        try {
            if (isClosed) {
                return;
            }
            action.run();
            if (!mayWait()) {
                batchEnded.set();
            }
            wasIdle = idle.isSet();
            idle.clear();
        } finally {
            lock.unlock();
        }
        if (wasIdle) {
            link.executor.execute(this::sendAll);
        }
    }

    /** Waits until the broker has all parts, or has not answered within the deadline of a call. */
    void flush(Duration timeout) {
        isFlushing = true;
        batchEnded.set();
        try {
            if (!idle.await(timeout)) {
                warn("the attempt is near its time limit");
            }
        } finally {
            isFlushing = false;
        }
    }

    /** The attempt has ended: drops all parts. */
    void close() {
        isClosed = true;
    }

    private void sendAll() {
        try {
            while (!becomeIdle()) {
                waitForMoreParts();
                if (!isClosed) {
                    send(nextBatch());
                }
            }
        } catch (RuntimeException
                | Error failure) { // for example an interrupt; the result must not wait for ever
            close();
            idle.set();
            throw failure;
        }
    }

    /** Whether the unsent parts may wait for others. The caller holds the lock. */
    private boolean mayWait() {
        boolean hasFullRequest =
                unsent.size() >= REQUEST_PARTS_MAX || unsentBytes >= REQUEST_BYTES_MAX;
        boolean isUrgent = isFlushing || isRestartUnsent || hasFullRequest;
        return link.place.batchesOutput() && !isUrgent && !unsent.isEmpty();
    }

    private void waitForMoreParts() {
        long leftNs;
        lock.lock();
        try {
            batchEnded.clear();
            leftNs = mayWait() ? batchEndNs - System.nanoTime() : 0;
        } finally {
            lock.unlock();
        }
        batchEnded.await(Duration.ofNanos(leftNs));
    }

    /** Becomes idle if nothing is left to send, and returns whether that is so. */
    private boolean becomeIdle() {
        lock.lock();
        try {
            boolean isDone = isClosed || (unsent.isEmpty() && !isRestartUnsent);
            if (isDone) {
                idle.set();
            }
            return isDone;
        } finally {
            lock.unlock();
        }
    }

    /** Takes the parts of the next request. */
    private Batch nextBatch() {
        lock.lock();
        try {
            isRestartUnsent = false;
            Batch batch = new Batch(number, first, new ArrayList<>());
            int bytesLeft = REQUEST_BYTES_MAX;
            while (!unsent.isEmpty()
                    && batch.parts.size() < REQUEST_PARTS_MAX
                    && unsent.element().sizeBytes <= bytesLeft) {
                Unsent part = takeOldest();
                batch.parts.add(part.value);
                bytesLeft -= part.sizeBytes;
            }
            // Parts that did not fit have waited already. The part after a restart is a first one.
            boolean beginsBatch = !batch.parts.isEmpty() && unsent.isEmpty();
            batchEndNs = System.nanoTime() + (beginsBatch ? BATCH_TIME.toNanos() : 0);
            return batch;
        } finally {
            lock.unlock();
        }
    }

    private Unsent takeOldest() {
        Unsent part = unsent.remove();
        unsentBytes -= part.sizeBytes;
        number++;
        return part;
    }

    /**
     * Repeats the request while the function runs and no broker is available: the broker ignores
     * known numbers.
     */
    private void send(Batch batch) {
        while (true) {
            Lease lease = link.place.lease().get();
            if (isClosed || lease == null) {
                break;
            }
            try {
                Map<String, Object> body =
                        new HashMap<>(Map.of("number", batch.number, "first", batch.first));
                body.remove("first", 0L);
                body.putAll(Map.of("fence", lease.fence, "parts", batch.parts));
                link.client.call("TASK.EMIT", body, lease.mailAddress, link.name());
                return;
            } catch (Mq9Exception.Closed
                    | Mq9Exception.DeliveryLost
                    | Mq9Exception.TaskEnded ended) {
                break;
            } catch (Mq9Exception.UnavailableError unavailable) {
                if (isFlushing) {
                    warn(unavailable.getMessage());
                    break;
                }
            } catch (Mq9Exception rejection) { // the next parts may be accepted
                warn(rejection.getMessage());
                return;
            }
        }
        close();
    }

    private void warn(String reason) {
        if (hasWarned.compareAndSet(false, true)) {
            Connection.log("parts of the live output of a task are dropped: " + reason, null);
        }
    }
}
