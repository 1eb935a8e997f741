package mq9;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicBoolean;

/** Keeps all agents of a client online with one timer and one KEEPALIVE. docs/design/liveness.md has the protocol. */
final class Heartbeats {
    /** After three missing heartbeats, DISCOVER omits the agent. */
    static final Duration INTERVAL = Duration.ofSeconds(10);

    private static final Duration CHECK = Duration.ofSeconds(1); // a heartbeat follows so soon after a reconnect
    private static final int REPORTS_AT_ONCE = 32; // enough to share commits and writes

    final Set<Agent> agents = ConcurrentHashMap.newKeySet(); // those that run
    volatile String leaseId = Wire.randomHex(16);

    private final Client client;
    private final Set<Agent> reporting = ConcurrentHashMap.newKeySet(); // their REPORT waits, or is in progress
    private final Semaphore turns = new Semaphore(REPORTS_AT_ONCE, true);
    private final AtomicBoolean isStarted = new AtomicBoolean();

    Heartbeats(Client client) {
        this.client = client;
    }

    void add(Agent agent) {
        agents.add(agent);
        if (isStarted.compareAndSet(false, true)) {
            int generation = client.connection.generation.get();
            client.connection.executor.execute(() -> run(generation));
        }
    }

    /** The lease may hold an instance that does not run. It lapses, and the others move with the next heartbeat. */
    void replaceLease() {
        leaseId = Wire.randomHex(16);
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
        List<Agent> leased =
                agents.stream().filter(agent -> agent.leaseId.equals(lease)).toList();
        if (leased.isEmpty()) {
            return;
        }
        long count = 0; // with an older broker
        try {
            Fields reply = client.withTimeout(INTERVAL).call("AGENT.KEEPALIVE", Map.of("lease", lease));
            if (!reply.has("agents")) {
                return; // a shard has not replied
            }
            count = reply.number("agents");
        } catch (Mq9Exception failure) {
            if (!failure.code().equals("UNKNOWN_COMMAND")) {
                Connection.log("cannot send the heartbeat of " + leased.size() + " agents; retrying", failure);
                return;
            }
        }
        if (count < leased.stream().filter(agents::contains).count()) {
            leased.forEach(agent -> agent.leaseId = "");
        }
    }

    /** Starts a REPORT for each agent that the lease does not cover. */
    private void startReports() {
        List<Agent> due = agents.stream()
                .filter(agent -> agent.isReportDue || !agent.leaseId.equals(leaseId))
                .filter(reporting::add)
                .toList();
        for (Agent agent : due) {
            turns.acquireUninterruptibly();
            client.connection.executor.execute(() -> report(agent));
        }
    }

    private void report(Agent agent) {
        try {
            if (agents.contains(agent)) {
                agent.report(Map.of());
            }
        } catch (Mq9Exception failure) {
            if (agents.contains(agent)) {
                Connection.log("cannot send a heartbeat of " + agent.name() + "; retrying", failure);
            }
        } finally {
            reporting.remove(agent);
            turns.release();
        }
    }
}
