package mq9;

import java.time.Duration;
import java.util.LinkedHashSet;
import java.util.Set;
import java.util.function.BiConsumer;

/**
 * The messages of one FETCH: they share a fencing token, and an end. The lock of the keeper
 * protects the fields.
 */
final class Lease {
    final String mailAddress;
    final String groupName;
    final Duration length;
    final String fence;

    /** Called for each message that the program must not process any more, with the reason. */
    final BiConsumer<Long, Mq9Exception> onLost;

    /** The messages that the program still works on. */
    final Set<Long> unfinished = new LinkedHashSet<>();

    final long arrivedNs;

    /**
     * The window in which the only message has arrived, if any, and the subject that acknowledges
     * the message.
     */
    Window window;

    String outcome = "";
    long endNs;
    int generation; // the connection that holds the lease

    Lease(
            String mailAddress,
            String groupName,
            Duration length,
            String fence,
            BiConsumer<Long, Mq9Exception> onLost,
            long startNs,
            int generation) {
        this.mailAddress = mailAddress;
        this.groupName = groupName;
        this.length = length;
        this.fence = fence;
        this.onLost = onLost;
        this.arrivedNs = startNs;
        renew(startNs, generation);
    }

    Lease renew(long startNs, int generation) {
        this.endNs = startNs + length.toNanos();
        this.generation = generation;
        return this;
    }
}
