package mq9;

import java.time.Duration;

/**
 * For how long the waiting calls of a client have been failing at their limits. The state of the
 * connection does not show that a broker refuses requests, or loses each new link.
 */
final class Outage {
    private boolean hasFailed;
    private long firstNs;
    private long lastNs;

    /**
     * Takes the failure of a call with this start, and returns the age of the outage. That has
     * ended if no call has failed in the gap before the start.
     */
    synchronized Duration onFailure(long startNs, Duration gap) {
        long nowNs = System.nanoTime();
        if (!hasFailed || Duration.ofNanos(startNs - lastNs).compareTo(gap) >= 0) {
            firstNs = nowNs;
        }
        hasFailed = true;
        lastNs = nowNs;
        return Commands.LAST_REPLY.plusNanos(nowNs - firstNs);
    }
}
