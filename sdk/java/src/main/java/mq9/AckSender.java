package mq9;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicReference;

/**
 * Acknowledges the handled messages of one consumer, in batches, and wakes the callers of {@link
 * Message#ack}.
 *
 * <p>The messages that are handled within DELAY share a request and an fsync. While the broker is
 * not available, the acknowledgements wait, and the consumer stops fetching when too many of them
 * wait.
 *
 * <p>A message of a window has a subject of its own for this, so its acknowledgement is sent at
 * once, and has no reply. The sender <i>confirms</i> such acknowledgements together: after
 * CONFIRM_AFTER, or when there are many. If the connection breaks before, it sends them again as
 * ordinary ones.
 */
final class AckSender {
    private static final Duration DELAY = Duration.ofMillis(10);
    private static final Duration CONFIRM_AFTER = Duration.ofMillis(500);
    private static final int REPORTED_MAX = 200; // acknowledgements that are not confirmed
    private static final byte[] DONE = {};

    private final Consumer consumer;
    private final Event hasWork = new Event();
    private final Event isUrgent = new Event(); // the work is not only a confirmation
    private final Event isFinishing = new Event();
    private final Event ended = new Event(); // of run
    private final Map<Long, CompletableFuture<Boolean>> waiters =
            new HashMap<>(); // the lock of the keeper protects it
    // The broker recognizes only the same batch again. The lock of the keeper protects it.
    private final Map<Lease, List<Message>> unanswered = new HashMap<>();

    AckSender(Consumer consumer) {
        this.consumer = consumer;
    }

    /** Completes when the message is acknowledged, or lost. The caller holds the lock. */
    CompletableFuture<Boolean> waiter(long msgId) {
        return waiters.computeIfAbsent(msgId, id -> new CompletableFuture<>());
    }

    /** There is a handled message. */
    void wake() {
        isUrgent.set();
        hasWork.set();
    }

    /** The program has handled a message, and does not wait for its acknowledgement. */
    void onHandled(Message message) {
        Connection connection = consumer.client.connection;
        String outcome =
                consumer.keeper.locked(() -> {
                    long now = System.nanoTime();
                    String subject =
                            consumer.inflight.report(message, connection.generation.get(), now);
                    if (subject.isEmpty()
                            ? consumer.inflight.onHandled(message, now)
                            : consumer.inflight.reportedCount() >= REPORTED_MAX) {
                        wake();
                    }
                    return subject;
                });
        if (!outcome.isEmpty()) {
            connection.publish(
                    outcome, null,
                    DONE); // if this fails, the confirmation acknowledges the message
            hasWork.set();
        }
    }

    /** Sends acknowledgements until {@code finish} is called. */
    void run() {
        Backoff pauses = new Backoff();
        while (!isFinishing.isSet()) {
            hasWork.await();
            isUrgent.await(CONFIRM_AFTER);
            isFinishing.await(DELAY);
            hasWork.clear();
            isUrgent.clear();
            boolean hasMore = true;
            while (hasMore && !isFinishing.isSet()) {
                try {
                    hasMore = sendBatch(consumer.client);
                    pauses.reset();
                } catch (Mq9Exception failure) {
                    consumer.log("cannot acknowledge messages; retrying", failure);
                    isFinishing.await(pauses.next());
                }
            }
        }
        ended.set();
    }

    /**
     * Acknowledges what is handled. If the broker does not respond, it delivers these messages
     * again.
     */
    void finish() {
        isFinishing.set();
        wake();
        // Two acknowledgements of one message would look like a lost message.
        boolean hasMore = ended.await(consumer.client.timeout);
        try {
            if (!hasMore) {
                throw Mq9Exception.unavailable("the broker does not reply");
            }
            while (hasMore) {
                hasMore = sendBatch(consumer.client);
            }
        } catch (Mq9Exception failure) {
            consumer.log(
                    "the last acknowledgements have no reply, so messages may come again", failure);
        }
        List<CompletableFuture<Boolean>> remaining =
                consumer.keeper.locked(() -> new ArrayList<>(waiters.values()));
        Mq9Exception reason =
                Mq9Exception.unavailable("the consumer ended before the acknowledgement");
        remaining.forEach(waiter -> waiter.completeExceptionally(reason));
    }

    /**
     * Waits until the acknowledgements without a reply are durable. If this is not sure, they are
     * pending again.
     */
    private void confirm(Commands client) {
        Map<Long, Lease> messages = consumer.keeper.locked(consumer.inflight::confirmable);
        if (messages.isEmpty()) {
            return;
        }
        try {
            client.settle(
                    consumer.mailAddress, consumer.groupName, knownIds(messages), new AckOptions());
            consumer.keeper.locked(() -> settle(knownIds(messages), null));
        } catch (
                Mq9Exception
                        failure) { // otherwise the ordinary acknowledgements find the messages that
            // it concerns
            if (failure.isRetryable()) {
                throw failure;
            }
        } finally {
            consumer.keeper.locked(() -> {
                messages.keySet().forEach(consumer.inflight::repeat);
                return null;
            });
        }
    }

    /**
     * Returns the ids of the messages that are still leased to this connection. A broker that was
     * restarted replies too, but knows nothing of others.
     */
    private List<Long> knownIds(Map<Long, Lease> messages) {
        int generation = consumer.client.connection.generation.get();
        return consumer.keeper.locked(() ->
                messages.entrySet().stream()
                        .filter(each ->
                                each.getValue().generation == generation
                                        && consumer.inflight.leases.get(each.getKey())
                                                == each.getValue())
                        .map(Map.Entry::getKey)
                        .toList());
    }

    /**
     * Acknowledges what is handled. Returns false if that is nothing. Throws an error if a retry
     * may help.
     */
    private boolean sendBatch(Commands client) {
        confirm(client);
        Map<Lease, List<Message>> batches =
                consumer.keeper.locked(() -> {
                    Map<Lease, List<Message>> repeated = new HashMap<>(unanswered);
                    unanswered.clear();
                    return repeated.isEmpty() ? consumer.inflight.pendingAcks() : repeated;
                });
        AtomicReference<Mq9Exception> failure = new AtomicReference<>();
        Parallel.each(
                client.connection.executor,
                batches.entrySet(),
                batch -> {
                    try {
                        acknowledge(client, batch.getKey(), batch.getValue());
                    } catch (Mq9Exception temporary) {
                        failure.set(temporary);
                    }
                });
        consumer.onCapacity();
        if (failure.get() != null) {
            throw failure.get();
        }
        return !batches.isEmpty();
    }

    /** Acknowledges messages of one lease. Throws an error if a retry may help. */
    private void acknowledge(Commands client, Lease lease, List<Message> messages) {
        List<Long> ids = messages.stream().map(Message::msgId).toList();
        Mq9Exception rejection = null;
        try {
            client.settle(
                    lease.mailAddress, lease.groupName, ids, new AckOptions().fence(lease.fence));
        } catch (Mq9Exception.DeliveryLost lost) {
            if (messages.size() > 1) { // some of them may still be leased
                messages.forEach(message -> acknowledge(client, lease, List.of(message)));
                return;
            }
            consumer.keeper.locked(() -> {
                if (hasOtherLease(ids.get(0), lease)) {
                    return false;
                }
                consumer.inflight.onAckRejected(messages.get(0), !waiters.containsKey(ids.get(0)));
                return waiter(ids.get(0)).complete(false) && waiters.remove(ids.get(0)) != null;
            });
            return;
        } catch (Mq9Exception failure) {
            if (failure.isRetryable()) {
                consumer.keeper.locked(() -> unanswered.put(lease, messages));
                throw failure;
            }
            rejection = failure;
        }
        Mq9Exception reason = rejection;
        consumer.keeper.locked(() ->
                settle(ids.stream().filter(id -> !hasOtherLease(id, lease)).toList(), reason));
    }

    /**
     * Whether the message has arrived again, and needs an acknowledgement for its new lease. The
     * caller holds the lock.
     */
    private boolean hasOtherLease(long id, Lease lease) {
        return consumer.inflight.leases.getOrDefault(id, lease) != lease;
    }

    /** The broker has acknowledged the messages, or finally rejected that. */
    private Void settle(List<Long> ids, Mq9Exception rejection) {
        return consumer.keeper.locked(() -> {
            for (long id : ids) {
                consumer.inflight.onAcknowledged(id);
                CompletableFuture<Boolean> waiter = waiters.remove(id);
                if (waiter != null && rejection == null) {
                    waiter.complete(true);
                } else if (waiter != null) {
                    waiter.completeExceptionally(rejection);
                }
            }
            return null;
        });
    }
}
