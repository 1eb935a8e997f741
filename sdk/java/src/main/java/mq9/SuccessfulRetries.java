package mq9;

import java.util.HashMap;
import java.util.HashSet;
import java.util.Map;
import java.util.Set;

/**
 * Finds the outcomes that are older than the successful retry of an earlier call. No IO.
 *
 * <p>Such an outcome can belong to a fallback that no run enters again. A newer one cannot, even if
 * its call has taken the record of a fallback that had failed. Each retry counts in its scope, and
 * in scope 0.
 */
final class SuccessfulRetries {
    private final long lastRecorded;

    /** The records whose outcomes are older than a retry of an earlier run. */
    private final Set<Recorded> outdated = new HashSet<>();

    /** By scope: the first call among the retries of this run. */
    private final Map<Long, Long> firstIds = new HashMap<>();

    SuccessfulRetries(Journal journal) {
        lastRecorded = journal.last;
        Map<Long, Long> latestEnds = new HashMap<>();
        for (Recorded record : journal.records) {
            if (record.ended == null) {
                continue;
            }
            if (record.ended.at < latestEnds.getOrDefault(record.scope(), 0L)) {
                outdated.add(record);
            }
            if (record.wasVoided && record.hasSucceeded()) {
                // A canceled call can have an outcome from before its void.
                long end = Math.max(record.ended.at, record.voidedAt);
                latestEnds.merge(record.scope(), end, Math::max);
                latestEnds.merge(0L, end, Math::max);
            }
        }
    }

    /** Notes a success of this run. One of an earlier run changes nothing. */
    void onSucceeded(Recorded record) {
        if (record.wasVoided && record.ended != null && record.ended.at > lastRecorded) {
            firstIds.merge(record.scope(), record.began.id, Math::min);
            firstIds.merge(0L, record.began.id, Math::min);
        }
    }

    /** Whether a retry of an earlier call has succeeded after this unclaimed record's outcome. */
    boolean hasEndedBeforeRetry(Recorded record) {
        long firstId = firstIds.getOrDefault(record.scope(), record.began.id);
        return outdated.contains(record) || (record.ended != null && firstId < record.began.id);
    }
}
