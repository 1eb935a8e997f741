package mq9;

import java.time.Duration;
import java.util.Collections;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Supplier;

/**
 * Renews leases while there are any. It belongs to one client.
 *
 * <p>The broker leases the messages of one FETCH together. Until the program has finished them, the
 * keeper renews the lease: after each third of its time, and at once after a reconnect, because the
 * broker waits only a few seconds for a worker without a connection. If the broker has given a
 * message to another worker meanwhile, the keeper reports it as lost.
 */
final class LeaseKeeper {
    private static final Duration TICK =
            Duration.ofMillis(500); // between two checks, or less for short leases
    private static final Duration TIMEOUT =
            Duration.ofSeconds(3); // the next check repeats a longer renewal

    /**
     * The lock for the leases. It also protects the messages in flight of all consumers, because
     * they change together with the leases.
     */
    private final ReentrantLock lock = new ReentrantLock();

    final Event ended = new Event();
    private final Commands client;
    private final Set<Lease> leases = new LinkedHashSet<>();
    private boolean isRunning;

    LeaseKeeper(Commands client) {
        this.client = client.withTimeout(TIMEOUT);
    }

    <T> T locked(Supplier<T> function) {
        lock.lock();
        try {
            return function.get();
        } finally {
            lock.unlock();
        }
    }

    /** Renews the lease until none of its messages is unfinished. The caller holds the lock. */
    Void keep(Lease lease) {
        leases.add(lease);
        if (!isRunning) {
            isRunning = true;
            client.connection.executor.execute(this::run);
        }
        return null;
    }

    private void run() {
        for (Duration pause = pause(); pause != null; pause = pause()) {
            ended.await(pause);
            Parallel.each(client.connection.executor, due(), this::renew);
        }
    }

    /** The time until the next check, or null at the end. */
    private Duration pause() {
        return locked(() -> {
            leases.removeIf(lease -> lease.unfinished.isEmpty());
            isRunning = !leases.isEmpty() && !ended.isSet();
            Duration shortest =
                    leases.stream()
                            .map(lease -> lease.length.dividedBy(6))
                            .min(Duration::compareTo)
                            .orElse(TICK);
            return isRunning ? Collections.min(List.of(TICK, shortest)) : null;
        });
    }

    private List<Lease> due() {
        int generation = client.connection.generation.get();
        long now = System.nanoTime();
        return locked(() ->
                leases.stream()
                        .filter(lease -> !lease.unfinished.isEmpty())
                        .filter(lease ->
                                lease.generation != generation
                                        || lease.endNs - now < lease.length.toNanos() * 2 / 3)
                        .toList());
    }

    /**
     * Renews a lease for one unfinished message, and reports each message that it does not hold any
     * more.
     */
    private void renew(Lease lease) {
        while (true) {
            Long msgId = locked(() -> lease.unfinished.stream().findFirst().orElse(null));
            if (msgId == null) {
                return;
            }
            int generation = client.connection.generation.get();
            long start = System.nanoTime();
            AckOptions options =
                    new AckOptions().outcome("working").fence(lease.fence).ackWait(lease.length);
            try {
                client.settle(lease.mailAddress, lease.groupName, List.of(msgId), options);
                locked(() -> lease.renew(start, generation));
                return;
            } catch (Mq9Exception.DeliveryLost
                    | Mq9Exception.NotFound
                    | Mq9Exception.TaskEnded lost) {
                if (locked(() -> lease.unfinished.remove(msgId))) {
                    lease.onLost.accept(msgId, lost);
                }
            } catch (Mq9Exception failure) {
                return; // the next check repeats it
            }
        }
    }
}
