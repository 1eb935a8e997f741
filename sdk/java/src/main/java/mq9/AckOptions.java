package mq9;

import java.time.Duration;
import java.time.Instant;
import java.util.stream.Stream;

/** What happened to the messages of an acknowledgement, as in docs/protocol/messages.md. */
public final class AckOptions extends Options<AckOptions> {
    /**
     * What happened to the messages: {@code done} (the default), {@code retry}, {@code release},
     * {@code dead} or {@code working}.
     */
    public AckOptions outcome(String outcome) {
        return set("outcome", outcome.equals("done") ? null : outcome);
    }

    /** Why the work failed. The dead letter contains the last reason. */
    public AckOptions reason(String text) {
        return set("reason", Wire.shortReason(text));
    }

    /** The pause before the next delivery; by default, the pause of the mailbox. */
    public AckOptions delay(Duration pause) {
        return set("delay", Wire.seconds(pause));
    }

    /** The time of the next delivery, instead of a {@code delay}. A time in the past means now. */
    public AckOptions at(Instant time) {
        return set("at", Wire.epochSeconds(time));
    }

    /** The fencing token of the messages. */
    public AckOptions fence(String token) {
        return set("fence", token);
    }

    /** The new time of the lease, for the outcome {@code working}. */
    public AckOptions ackWait(Duration time) {
        return set("ack_wait_ms", Wire.millis(time));
    }

    /** Messages that the broker stores in the same commit. */
    public AckOptions sends(SendItem... messages) {
        return set("sends", Stream.of(messages).map(SendItem::fields).toList());
    }
}
