package mq9;

import java.time.Instant;
import java.util.List;

/** The filters of a query. A message must match all of them. */
public final class QueryOptions extends Options<QueryOptions> {
    /** Only the message with this key. */
    public QueryOptions key(String key) {
        return set("key", key);
    }

    /** The maximum number of messages. */
    public QueryOptions limit(int count) {
        return set("limit", count);
    }

    /** Only messages since this time. */
    public QueryOptions since(Instant time) {
        return set("since", time.toEpochMilli());
    }

    /** Only messages with this id or a higher one. */
    public QueryOptions fromId(long msgId) {
        return set("from_id", msgId);
    }

    /** Only messages that have all these tags. */
    public QueryOptions tags(String... tags) {
        return set("tags", List.of(tags));
    }
}
