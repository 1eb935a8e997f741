package mq9;

import java.time.Duration;
import java.util.function.Supplier;

/**
 * What a run gets from its worker.
 *
 * @param mailAddress as the program has named the mailbox
 * @param lease returns the lease of the message, or null if it has ended
 * @param addWorker provides another worker, for example for a subtask in the same mailbox
 * @param yieldsPlace whether a parent also adds a worker when its subtasks are blocked
 * @param linger how long a run waits before it gives its task back to the broker
 * @param inlineBytesMax a larger value of a row becomes an object
 * @param batchesOutput whether parts of live output wait to share a request
 * @param release the code of the worker
 * @param drainLeft returns the time until the worker stops its functions, or null unless it drains
 */
record Workplace(
        Commands client,
        String mailAddress,
        Supplier<Lease> lease,
        Runnable addWorker,
        boolean yieldsPlace,
        Duration linger,
        int inlineBytesMax,
        boolean batchesOutput,
        Release release,
        Supplier<Duration> drainLeft) {
    boolean isDraining() {
        return drainLeft.get() != null;
    }

    /** The version is as configured, or empty. */
    record Release(String version, boolean isStrict) {
        static Release of(ConsumeOptions options) {
            return new Release(
                    options.get("version", Environment.variable("MQ9_WORKER_VERSION", "")).strip(),
                    options.get("strict", false));
        }
    }

    /** Returns a workplace for a simulation or a replay check. */
    static Workplace withoutWorker(Commands client, String mailAddress, boolean isStrict) {
        Lease lease =
                new Lease(
                        mailAddress,
                        Client.DEFAULT_GROUP,
                        Consumer.LEASE,
                        "1",
                        (id, reason) -> {},
                        0,
                        0);
        return new Workplace(
                client,
                mailAddress,
                () -> lease,
                () -> {},
                false,
                Duration.ZERO,
                Integer.MAX_VALUE,
                false,
                new Release("", isStrict),
                () -> null);
    }
}
