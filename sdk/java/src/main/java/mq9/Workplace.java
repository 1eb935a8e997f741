package mq9;

import java.time.Duration;
import java.util.function.Supplier;

/**
 * What a run gets from its worker.
 *
 * @param mailAddress as the program has named the mailbox
 * @param lease returns the lease of the message, or null if it has ended
 * @param makeRoom provides another worker, for example for a subtask in the same mailbox
 * @param yieldsPlace whether a parent also makes room when its subtasks are blocked
 * @param linger how long a run waits before it gives its task back to the broker
 * @param inlineBytesMax a larger value of a row becomes an object
 */
record Workplace(
        Commands client,
        String mailAddress,
        Supplier<Lease> lease,
        Runnable makeRoom,
        boolean yieldsPlace,
        Duration linger,
        int inlineBytesMax) {}
