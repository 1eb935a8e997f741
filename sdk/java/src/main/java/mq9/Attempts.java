package mq9;

import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Supplier;

/**
 * The attempts of one call.
 *
 * <p>A call has one deadline. Until then, the client retries an attempt that fails because the
 * broker cannot answer at the moment. Retries are safe: SEND has an mq9-msg-id, and repeating
 * another command changes nothing.
 *
 * <p>The deadline moves by the time for which the link is congested: see {@link LinkWatcher}. For a
 * request of a run, it begins again as long as the run lasts.
 */
final class Attempts {
    /** The deadline has passed during an attempt. */
    private static final class Expired extends RuntimeException {
        private static final long serialVersionUID = 1;

        Expired() {
            super(null, null, false, false);
        }
    }

    /** A retry needs a tenth of the time of the call for its reply, or this much. */
    private static final long REPLY_NANOS_MAX = TimeUnit.SECONDS.toNanos(1);

    /** An attempt that fails after this time was no quick retry, so the pauses begin anew. */
    private static final long LONG_ATTEMPT_NANOS = TimeUnit.SECONDS.toNanos(1);

    private final Connection connection;
    private final Duration timeout;
    private final long startNs = System.nanoTime();
    private long countedFromNs = startNs; // the deadline
    private long congestedAtStartNs;

    /** The run whose request this is, or null. */
    TaskLink owner;

    /** Attempts that were sent and got no response: the caller cannot know their effect. */
    int responsesLost;

    /** The latest attempt may have ended the connection. */
    boolean isSuspect;

    /**
     * The end of the reply subject. It is the same for all attempts, so that the broker recognizes
     * a repeated FETCH.
     */
    final String token;

    /** The caller gets UnavailableError at once, because the same request would fail again. */
    boolean isRejectionFinal;

    private boolean isRetry;
    private Supplier<String> blockedBy; // why the current attempt cannot be sent yet

    Attempts(Connection connection, Duration timeout) {
        this(connection, timeout, Wire.randomHex(16));
    }

    Attempts(Connection connection, Duration timeout, String token) {
        this.connection = connection;
        this.token = token;
        this.timeout = timeout;
        this.congestedAtStartNs = connection.congestedNs.get();
    }

    private Duration remaining() {
        long congestedNs = connection.congestedNs.get() - congestedAtStartNs;
        long usedNs = Math.max(0, System.nanoTime() - countedFromNs - congestedNs);
        return Duration.ofNanos(Math.max(0, timeout.toNanos() - usedNs));
    }

    /**
     * The fields of a request that waits at the broker, for the next attempt. A retry waits only
     * for the rest of its time, or its reply would miss the deadline.
     */
    Map<String, ?> withRestOfWait(Map<String, ?> fields) {
        if (!isRetry || !(fields.get("max_wait_ms") instanceof Number waitMs)) {
            return fields;
        }
        long restMs =
                waitMs.longValue() - TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - startNs);
        Map<String, Object> shortened = new LinkedHashMap<>(fields);
        shortened.put("max_wait_ms", Math.max(restMs, 0));
        return shortened;
    }

    /**
     * Returns the result of the first successful attempt, or throws the first error that a retry
     * cannot fix. At the deadline, throws RequestTimeout if the client waited for a response,
     * otherwise the error that prevented the request.
     */
    <T> T run(Supplier<T> attempt) {
        while (true) {
            try {
                return runUntilDeadline(attempt);
            } catch (Mq9Exception.UnavailableError outage) {
                if (owner == null || !owner.outlasts(outage)) {
                    throw outage;
                }
                responsesLost += outage instanceof Mq9Exception.RequestTimeout ? 1 : 0;
                isRetry = true;
                countedFromNs = System.nanoTime();
                congestedAtStartNs = connection.congestedNs.get();
            }
        }
    }

    private <T> T runUntilDeadline(Supplier<T> attempt) {
        Backoff pauses = new Backoff();
        while (true) {
            Mq9Exception failure;
            long attemptStartNs = System.nanoTime();
            try {
                return attempt.get();
            } catch (Expired expired) {
                throw blockedBy == null ? timedOut() : Mq9Exception.unavailable(blockedBy.get());
            } catch (Mq9Exception.UnavailableError unavailable) {
                if (isRejectionFinal || unavailable instanceof Mq9Exception.Closed) {
                    throw unavailable;
                }
                failure = unavailable;
            }
            boolean isLost = failure instanceof Mq9Exception.ResponseLost;
            isSuspect = failure instanceof Mq9Exception.ResponseLost lost && lost.isSuspect;
            boolean isLostByBroker = failure.text().contains("it is not known whether");
            responsesLost += isLost || isLostByBroker ? 1 : 0;
            isRetry = true;
            if (System.nanoTime() - attemptStartNs > LONG_ATTEMPT_NANOS) {
                pauses.reset();
            }
            Duration pause = pauses.next();
            boolean isLast = pause.compareTo(remaining()) >= 0;
            if (!isLast) {
                Event.sleep(pause);
                // The reply would be late, and RequestTimeout would hide why the attempts have
                // failed.
                isLast =
                        !isLost
                                && remaining().toNanos()
                                        < Math.min(timeout.toNanos() / 10, REPLY_NANOS_MAX);
            }
            if (isLast) {
                Event.sleep(remaining());
                throw isLost ? timedOut() : failure;
            }
        }
    }

    private Mq9Exception timedOut() {
        String seconds =
                String.format(Locale.ROOT, "%.2f", timeout.toMillis() / 1000.0)
                        .replaceAll("\\.?0+$", "");
        return new Mq9Exception.RequestTimeout("TIMEOUT", "no reply within " + seconds + " s");
    }

    /** Waits until the request can be sent. */
    void await(Event event, Supplier<String> reason) {
        if (!event.isSet()) {
            blockedBy = reason;
            if (!event.await(remaining())) {
                throw new Expired();
            }
        }
        blockedBy = null;
    }

    /** Whether this work ends before the deadline, with or without an error. */
    boolean endsInTime(CompletableFuture<?> work) {
        try {
            return await(work.handle((result, failure) -> true));
        } catch (Expired expired) {
            return false;
        }
    }

    /** Waits for a reply. */
    <T> T await(CompletableFuture<T> reply) {
        do {
            try {
                return reply.get(nextWaitNs(), TimeUnit.NANOSECONDS);
            } catch (TimeoutException timeout) {
                // The deadline may have moved meanwhile.
            } catch (InterruptedException interrupt) {
                throw Event.interrupted();
            } catch (ExecutionException failure) {
                throw (Mq9Exception) failure.getCause();
            }
        } while (connection.isCongested() || !remaining().isZero());
        throw new Expired();
    }

    /** The watcher adds congested time only at its next tick, so no deadline ends before that. */
    private long nextWaitNs() {
        long remainingNs = remaining().toNanos();
        return remainingNs == 0 && connection.isCongested()
                ? LinkWatcher.TICK.toNanos()
                : remainingNs;
    }
}
