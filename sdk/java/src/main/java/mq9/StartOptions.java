package mq9;

import java.time.Instant;
import java.util.List;

/** Where a reader or a new group starts, and which messages it gets. */
abstract class StartOptions<T extends StartOptions<T>> extends Options<T> {
    /**
     * Where to start: {@code earliest} (the default), {@code latest}, {@code from_id} or {@code
     * from_time}.
     */
    public T deliver(String start) {
        return set("deliver", start);
    }

    /** The first message, with {@code from_id}. */
    public T fromId(long msgId) {
        return set("from_id", msgId);
    }

    /** The time of the first message, with {@code from_time}. */
    public T fromTime(Instant time) {
        return set("from_time", time.toEpochMilli());
    }

    /** Only messages that have all these tags. */
    public T tags(String... tags) {
        return set("tags", List.of(tags));
    }
}
