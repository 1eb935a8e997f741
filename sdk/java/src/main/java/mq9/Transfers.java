package mq9;

import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Queue;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.Semaphore;
import java.util.function.Supplier;

/**
 * The parts of one object that are in flight, in the order of their numbers.
 *
 * <p>Lease renewals and heartbeats queue behind the parts. So only one part is in flight until the
 * link has shown that it is quick, and again while it is congested.
 */
final class Transfers<T> {
    /**
     * The most parts in flight for all objects of a client together, so that its other requests,
     * for example to renew a lease, wait only briefly.
     */
    static final int CLIENT_PARTS_MAX = 8;

    static final int PARTS_MAX = 4;

    /** A part that takes longer shows a slow link. A long round trip alone takes less. */
    private static final Duration QUICK = Duration.ofSeconds(1);

    private final Connection connection;
    private final Queue<FutureTask<T>> running = new ArrayDeque<>();
    private volatile boolean wasLastPartQuick;

    Transfers(Connection connection) {
        this.connection = connection;
    }

    /**
     * Sends the request for a part when the client has capacity for it. Its deadline begins then.
     */
    static Fields inTurn(Commands client, Supplier<Fields> request) {
        Semaphore places = client.connection.partPlaces;
        try {
            places.acquire();
        } catch (InterruptedException interrupt) {
            throw Event.interrupted();
        }
        try {
            return request.get();
        } finally {
            places.release();
        }
    }

    boolean isFull() {
        boolean isQuick = wasLastPartQuick && !connection.isCongested();
        return running.size() >= (isQuick ? PARTS_MAX : 1);
    }

    boolean isEmpty() {
        return running.isEmpty();
    }

    void start(Callable<T> transfer) {
        FutureTask<T> call = new FutureTask<>(() -> timed(transfer));
        running.add(call);
        connection.executor.execute(call);
    }

    private T timed(Callable<T> transfer) throws Exception {
        long startNs = System.nanoTime();
        T result = transfer.call();
        wasLastPartQuick = System.nanoTime() - startNs < QUICK.toNanos();
        return result;
    }

    /** Waits for the oldest part, and throws its error. */
    T take() {
        try {
            return running.remove().get();
        } catch (ExecutionException failure) {
            throw failure.getCause() instanceof RuntimeException cause
                    ? cause
                    : new CompletionException(failure.getCause());
        } catch (InterruptedException interrupt) {
            throw Event.interrupted();
        }
    }

    /** Forgets all parts. Requests that have begun end by their deadline. */
    void cancel() {
        running.forEach(call -> call.cancel(false));
        running.clear();
    }
}
