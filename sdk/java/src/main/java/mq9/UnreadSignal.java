package mq9;

import java.time.Instant;

/**
 * A signal that the broker has accepted, and that the function has not read.
 *
 * @param number its position among the signals of the task
 * @param name of a sealed task, a hash
 * @param time when it has arrived
 */
public record UnreadSignal(long number, String name, Instant time) {
    static UnreadSignal from(Fields item) {
        return new UnreadSignal(item.number("number"), item.text("name"), item.timeMs("time_ms"));
    }
}
