package mq9;

import java.time.Duration;
import java.time.Instant;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.Stream;

/**
 * The messages that one consumer has fetched and not acknowledged yet: a state machine with
 * explicit time.
 *
 * <p>A message is <i>in flight</i> from the FETCH that delivered it until its acknowledgement is
 * durable or the consumer returned it to the group. It passes three states: buffered, in progress
 * (the program handles it), handled. Without autoAck, it is <i>kept</i> instead of handled, until
 * the program acknowledges it. A message of a {@link Window} is <i>reported</i> instead: its
 * acknowledgement is sent, and has no reply.
 *
 * <p>The consumer holds only messages that its workers can start soon, because other members of the
 * group could start them now. The <i>window</i> is the number of messages that the workers handle
 * in that time, calculated from the slowest of the latest messages. So slow work is fetched one by
 * one, and fast work in batches. From the first message with a time limit or a rate limit on, the
 * window is one message for each worker. mq9/client/consumers/inflight.py explains all rules.
 */
final class InflightMessages {
    static final double STALLED_S = 1;

    private static final double SOON_S =
            0.25; // a person does not notice this delay, and a fetch takes about 1 % of it
    private static final double DECAY =
            0.8; // after a slow message, the window grows by a quarter with each fast one
    private static final int PENDING_ACKS_MAX = 2000; // of messages, except those of the window
    private static final double NS = 1e9;

    /** A message that goes back to the group. */
    record Returned(String fence, long msgId) {}

    final Deque<Message> buffer = new ArrayDeque<>();
    final Map<Long, Lease> leases = new HashMap<>(); // of every message in flight
    long waitingSinceNs; // when the workers last kept up, or when the buffer was last empty
    boolean isUnbuffered; // since a message that must not wait
    private final int limit;
    volatile int workers; // one more for each run that waits for a subtask in the same mailbox
    private final Map<Long, String> firstFences =
            new HashMap<>(); // of the messages that continue under a new lease
    private final Map<Long, Long> started =
            new HashMap<>(); // the messages in progress, with their starts
    private final Map<Long, Message> handled = new LinkedHashMap<>(); // not acknowledged yet
    private final Map<Long, Message> reported =
            new LinkedHashMap<>(); // acknowledged, but not confirmed
    private final Set<Long> kept =
            new HashSet<>(); // the program will acknowledge these messages itself
    private final Map<Long, Instant> finished =
            new HashMap<>(); // the create times of messages; see onAckRejected
    private final Set<Long> acknowledged =
            new HashSet<>(); // since the last FETCH, whose reply may still contain them
    private double slowestS =
            SOON_S; // for one message; until the first one is handled, assume slow work

    /**
     * {@code limit} is the largest window, and {@code workers} handle messages at the same time.
     */
    InflightMessages(int limit, int workers) {
        this.limit = Math.max(limit, workers);
        this.workers = workers;
    }

    /** How many messages may be buffered or in progress. */
    int window() {
        if (isUnbuffered) {
            return workers;
        }
        double window = slowestS > 0 ? Math.min(limit, workers * SOON_S / slowestS) : limit;
        return Math.max(workers, (int) window);
    }

    /**
     * How many messages to fetch: if the consumer fetches ahead, none until half of the window is
     * free.
     */
    int fetchSize() {
        int window = window();
        int free = window - buffer.size() - started.size();
        boolean isWorthIt = free > 0 && (window == workers || 2 * free >= window);
        return isWorthIt && handled.size() + kept.size() < PENDING_ACKS_MAX ? free : 0;
    }

    /** The messages in flight that the broker counts too. */
    int count() {
        return leases.size() - reported.size();
    }

    /** The buffered messages and those in progress that have not arrived in this window. */
    int countOutside(Window window) {
        return (int)
                Stream.concat(buffer.stream().map(Message::msgId), started.keySet().stream())
                        .map(leases::get)
                        .filter(lease -> lease != null && lease.window != window)
                        .count();
    }

    /** The reply to this FETCH cannot contain messages that were acknowledged before. */
    void onFetchSent() {
        acknowledged.clear();
    }

    /**
     * Buffers the new messages of a FETCH reply and returns them. The others continue under the new
     * lease.
     */
    List<Message> add(List<Message> messages, Lease lease, long nowNs) {
        List<Message> added = new ArrayList<>();
        for (Message message : messages) {
            long id = message.msgId();
            isUnbuffered = isUnbuffered || TimeLimits.mustNotWait(message);
            if (lease.outcome.isEmpty()
                    && acknowledged.contains(
                            id)) { // a window gets it again only if the ACK was lost
                continue;
            }
            repeat(id); // if it was reported, its acknowledgement was lost
            Lease old = leases.put(id, lease);
            if (old != null) {
                old.unfinished.remove(id);
                firstFences.putIfAbsent(id, old.fence);
            }
            if (kept.remove(id) || old == null) {
                added.add(message);
            }
            if (!handled.containsKey(id)) {
                lease.unfinished.add(id);
            }
        }
        if (buffer.isEmpty()) {
            waitingSinceNs = nowNs;
        }
        buffer.addAll(added);
        return added;
    }

    /**
     * Whether a message has arrived again because of its time limit, while the program still has
     * the earlier attempt.
     */
    boolean isNextAttempt(Message message, long nowNs) {
        Lease lease = started.containsKey(message.msgId()) ? leases.get(message.msgId()) : null;
        Duration timeLimit = lease == null ? null : TimeLimits.of(message);
        return timeLimit != null
                && nowNs - lease.arrivedNs >= timeLimit.minus(TimeLimits.EARLIER).toNanos();
    }

    /**
     * Whether the lease of this message belongs to a later attempt, which the end of this one must
     * not change.
     */
    boolean isReplaced(Message message) {
        Lease lease = leases.get(message.msgId());
        String fence = message.fence();
        return lease != null
                && !fence.isEmpty()
                && !fence.equals(lease.fence)
                && !fence.equals(firstFences.get(message.msgId()));
    }

    /** The next buffered message whose lease is valid, or null. It is now in progress. */
    Message next(long nowNs) {
        while (!buffer.isEmpty()) {
            Message message = buffer.remove();
            Lease lease = leases.get(message.msgId());
            if (lease != null && lease.endNs - nowNs > 0) {
                started.put(message.msgId(), nowNs);
                if (buffer.size() < 2 * window()) { // the workers keep up
                    waitingSinceNs = nowNs;
                }
                return message;
            }
            remove(message.msgId());
        }
        return null;
    }

    /** Whether buffered messages wait for workers that have not kept up for too long. */
    boolean isStalled(long nowNs) {
        return !buffer.isEmpty() && (nowNs - waitingSinceNs) / NS >= STALLED_S;
    }

    /** Forgets the buffered messages if they are stalled. */
    List<Returned> stopWaiting(long nowNs) {
        if (!isStalled(nowNs)) {
            return List.of();
        }
        slowestS = Math.max(slowestS, (nowNs - waitingSinceNs) / NS);
        return clearBuffer();
    }

    /** The program has handled a message. Returns false if the message was lost meanwhile. */
    boolean onHandled(Message message, long nowNs) {
        if (isReplaced(message)) {
            return false;
        }
        long id = message.msgId();
        measure(id, nowNs);
        Lease lease = leases.get(id);
        if (lease == null) {
            return false;
        }
        lease.unfinished.remove(id);
        kept.remove(id);
        if (!reported.containsKey(id)) {
            handled.put(id, message);
        }
        return true;
    }

    /**
     * Like {@code onHandled} for a message that can be acknowledged without a reply: it is in
     * progress, and has arrived in a window of this connection. Returns the subject for this. For
     * other messages, changes nothing and returns "".
     */
    String report(Message message, int generation, long nowNs) {
        long id = message.msgId();
        Lease lease = started.containsKey(id) && !isReplaced(message) ? leases.get(id) : null;
        if (lease == null
                || lease.outcome.isEmpty()
                || lease.generation != generation
                || reported.size() >= PENDING_ACKS_MAX) {
            return "";
        }
        onHandled(message, nowNs);
        reported.put(id, handled.remove(id));
        return lease.outcome;
    }

    int reportedCount() {
        return reported.size();
    }

    /** The reported messages with their leases. */
    Map<Long, Lease> confirmable() {
        Map<Long, Lease> messages = new LinkedHashMap<>();
        reported.keySet().forEach(id -> messages.put(id, leases.get(id)));
        return messages;
    }

    /** Lets a message that is already reported get an ordinary acknowledgement. */
    void repeat(long id) {
        Message message = reported.remove(id);
        if (message != null) {
            handled.put(id, message);
        }
    }

    boolean isIdle() {
        return buffer.isEmpty() && started.isEmpty();
    }

    boolean hasPendingAcks() {
        return !handled.isEmpty();
    }

    /** The program has finished with a message, and will acknowledge it itself. */
    void onKept(long id, long nowNs) {
        measure(id, nowNs);
        if (leases.containsKey(id) && !handled.containsKey(id)) {
            kept.add(id);
        }
    }

    /**
     * The message goes back to the group. Returns its lease, or null if it was lost or acknowledged
     * before.
     */
    Lease onReturned(long id, long nowNs) {
        if (reported.containsKey(id)) {
            return null;
        }
        measure(id, nowNs);
        Lease lease = leases.get(id);
        remove(id);
        return lease;
    }

    /** A worker is free again. */
    private void measure(long id, long nowNs) {
        Long start = started.remove(id);
        if (start != null) {
            slowestS = Math.max((nowNs - start) / NS, slowestS * DECAY);
        }
    }

    /** The messages that are handled and not acknowledged, by their leases. */
    Map<Lease, List<Message>> pendingAcks() {
        Map<Lease, List<Message>> batches = new LinkedHashMap<>();
        for (Message message : handled.values()) {
            Lease lease = leases.get(message.msgId());
            batches.computeIfAbsent(lease, key -> new ArrayList<>()).add(message);
        }
        return batches;
    }

    /** The acknowledgement is durable, or the broker has finally rejected it. */
    void onAcknowledged(long id) {
        remove(id);
        acknowledged.add(id);
    }

    /**
     * The lease had ended, for example because the broker crashed shortly after the delivery. If
     * the broker delivers the message again, a worker must get it, unless {@code isFinished}.
     */
    void onAckRejected(Message message, boolean isFinished) {
        remove(message.msgId());
        if (isFinished) {
            if (finished.size() >= PENDING_ACKS_MAX) {
                finished.clear();
            }
            finished.put(message.msgId(), message.createTime());
        }
    }

    /**
     * Whether this consumer has handled the message before, and needs only to acknowledge it again.
     */
    boolean isFinished(Message message) {
        return message.createTime().equals(finished.remove(message.msgId()));
    }

    /** Forgets a message, for example because it is lost. The broker may deliver it again. */
    void remove(long id) {
        Lease lease = leases.remove(id);
        if (lease != null) {
            lease.unfinished.remove(id);
        }
        firstFences.remove(id);
        started.remove(id);
        handled.remove(id);
        reported.remove(id);
        kept.remove(id);
    }

    /**
     * Another worker has the message, or will get it. Returns whether the message is in progress
     * here.
     */
    boolean onLost(long id) {
        boolean isInProgress = started.containsKey(id);
        buffer.removeIf(message -> message.msgId() == id);
        remove(id);
        return isInProgress;
    }

    /** Forgets the buffered messages. */
    List<Returned> clearBuffer() {
        List<Long> ids = buffer.stream().map(Message::msgId).toList();
        buffer.clear();
        return forget(ids);
    }

    /** If messages must not wait, forgets the buffered ones for which no worker is free. */
    List<Returned> clearSurplus() {
        Deque<Long> ids = new ArrayDeque<>();
        while (isUnbuffered && !buffer.isEmpty() && buffer.size() + started.size() > workers) {
            ids.addFirst(buffer.removeLast().msgId());
        }
        return forget(ids);
    }

    /** Forgets the messages that were handed out, and are neither handled nor returned. */
    List<Returned> clearUnfinished() {
        Set<Long> ids = new HashSet<>(started.keySet());
        ids.addAll(kept);
        return forget(ids);
    }

    private List<Returned> forget(Collection<Long> ids) {
        List<Returned> messages = new ArrayList<>();
        for (long id : ids) {
            // A message without a lease was delivered again after a failure of the broker, and
            // acknowledged meanwhile.
            if (leases.containsKey(id)) {
                messages.add(new Returned(leases.get(id).fence, id));
            }
            remove(id);
        }
        return messages;
    }
}
