package mq9;

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * Keeps all agents of a client online with one timer and one KEEPALIVE. docs/design/liveness.md has
 * the protocol.
 */
final class Heartbeats {
    /**
     * The time between two heartbeats. After three missing heartbeats, DISCOVER omits the agent.
     */
    static final Duration INTERVAL = Duration.ofSeconds(10);

    private static final Duration CHECK =
            Duration.ofSeconds(1); // a heartbeat follows so soon after a reconnect
    private static final int REPORTS_AT_ONCE = 32; // enough to share commits and writes

    final Set<Agent> agents = ConcurrentHashMap.newKeySet(); // those that run
    volatile String leaseId = Wire.randomHex(16);

    private final Client client;
    private final Set<Agent> reporting =
            ConcurrentHashMap.newKeySet(); // their REPORT waits, or is in progress
    private final Semaphore turns = new Semaphore(REPORTS_AT_ONCE, true);
    private final AtomicBoolean isStarted = new AtomicBoolean();

    /** How many workers run, by public address. The monitor of this object protects it. */
    private final Map<String, Integer> workers = new HashMap<>();

    /** Own mailboxes whose last worker has ended with an error. */
    private final Set<String> unserved = ConcurrentHashMap.newKeySet();

    Heartbeats(Client client) {
        this.client = client;
    }

    void add(Agent agent) {
        unserved.remove(agent.address());
        agents.add(agent);
        if (isStarted.compareAndSet(false, true)) {
            int generation = client.connection.generation.get();
            client.connection.executor.execute(() -> run(generation));
        }
    }

    /**
     * The lease may hold an instance that does not run. It lapses, and the others move with the
     * next heartbeat.
     */
    void replaceLease() {
        leaseId = Wire.randomHex(16);
    }

    /** Returns the address for {@link #onWorkerEnded}. */
    synchronized String onWorkerStarted(String mailAddress) {
        String address = client.ownAgents.addressFor(mailAddress);
        workers.merge(address, 1, Integer::sum);
        unserved.remove(address);
        return address;
    }

    /** The error of a worker does not end the program, so its agent continues. */
    synchronized void onWorkerEnded(String address, boolean hasFailed) {
        if (workers.merge(address, -1, Integer::sum) > 0) {
            return;
        }
        workers.remove(address);
        if (hasFailed && client.ownAgents.has(address)) {
            unserved.add(address);
            unserved.retainAll(agents.stream().map(Agent::address).toList());
        }
    }

    /** Whether the agent must report that it is unavailable. */
    boolean hasLostWorkers(Agent agent) {
        return unserved.contains(agent.address());
    }

    /** Sends heartbeats until the connection is closed, also after each reconnect. */
    private void run(int generation) {
        Connection connection = client.connection;
        long sentNs = System.nanoTime();
        while (!connection.isClosed()) {
            boolean isDue = System.nanoTime() - sentNs >= INTERVAL.toNanos();
            if (isDue || generation != connection.generation.get()) {
                generation = connection.generation.get();
                sentNs = System.nanoTime();
                renew();
                connection.executor.execute(this::startReports);
            }
            connection.awaitClosed(CHECK);
        }
    }

    private void renew() {
        String lease = leaseId;
        List<Agent> leased = agents.stream().filter(agent -> agent.leaseId.equals(lease)).toList();
        if (leased.isEmpty()) {
            return;
        }
        long count;
        try {
            Fields reply =
                    client.withTimeout(INTERVAL).call("AGENT.KEEPALIVE", Map.of("lease", lease));
            if (!reply.has("agents")) {
                return; // a shard has not replied
            }
            count = reply.number("agents");
        } catch (Mq9Exception failure) {
            Connection.log(
                    "cannot send the heartbeat of " + leased.size() + " agents; retrying", failure);
            return;
        }
        if (count < leased.stream().filter(agents::contains).count()) {
            leased.forEach(agent -> agent.leaseId = "");
        }
    }

    /** Starts a REPORT for each agent that the lease does not cover. */
    private void startReports() {
        List<Agent> due =
                agents.stream()
                        .filter(agent -> !isReported(agent) || !agent.leaseId.equals(leaseId))
                        .filter(reporting::add)
                        .toList();
        for (Agent agent : due) {
            turns.acquireUninterruptibly();
            client.connection.executor.execute(() -> report(agent));
        }
    }

    private boolean isReported(Agent agent) {
        return !agent.isReportDue && agent.isUnavailable == hasLostWorkers(agent);
    }

    private void report(Agent agent) {
        try {
            if (agents.contains(agent)) {
                agent.report(Map.of());
            }
        } catch (Mq9Exception failure) {
            if (agents.contains(agent)) {
                Connection.log(
                        "cannot send a heartbeat of " + agent.name() + "; retrying", failure);
            }
        } finally {
            reporting.remove(agent);
            turns.release();
        }
    }
}
