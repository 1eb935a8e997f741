package mq9;

import java.time.Duration;
import java.util.List;
import java.util.Map;

/** How to read as a member of a consumer group. */
abstract class GroupOptions<T extends GroupOptions<T>> extends StartOptions<T> {
    /** Each message goes to one member of this group. */
    public T groupName(String name) {
        return set("group_name", name);
    }

    /** The maximum number of messages in one FETCH; 100 by default, and 250 for a consumer. */
    public T numMsgs(int count) {
        return set("num_msgs", count);
    }

    /** How long a FETCH waits for the first message. */
    public T maxWait(Duration time) {
        return set("max_wait_ms", Wire.millis(time));
    }

    /** The tags apply to the whole group: other messages count neither for lag nor retention. */
    public T fixedTags(boolean value) {
        return set("fixed_tags", value);
    }

    /** The group starts again; false by default. */
    public T forceDeliver(boolean value) {
        return set("force_deliver", value);
    }

    /**
     * Another member gets the messages of a program that does not respond for this time; 30 s by
     * default.
     */
    public T ackWait(Duration time) {
        return set("ack_wait_ms", Wire.millis(time));
    }

    /** Puts the tags into the body of a FETCH, as an object if they are fixed. */
    final void putTags(Map<String, Object> body) {
        List<String> tags = get("tags", List.of());
        body.remove("fixed_tags");
        if (get("fixed_tags", false)) {
            body.put("tags", Map.of("fixed", tags));
        } else if (!tags.isEmpty()) {
            body.put("tags", tags);
        }
    }
}
