package mq9;

import java.math.BigDecimal;
import java.time.Duration;

/**
 * The time limit of an attempt. docs/build/tasks.md has the rules.
 *
 * <p>The broker enforces the limit, and names it in a header of the message. The client counts it
 * from the arrival of the message: {@link Workers} stops the function at the limit, and {@link
 * InflightMessages} fetches only for free workers, because time in the buffer would count too.
 */
final class TimeLimits {
    static final String HEADER = "mq9-attempt-timeout";

    /**
     * The broker counts from the delivery, so its limit ends up to this time before that of the
     * client.
     */
    static final Duration EARLIER = Duration.ofSeconds(1);

    private TimeLimits() {}

    /** How long this attempt may take, or null. */
    static Duration of(Message message) {
        String text = Wire.header(message.headers(), HEADER, null);
        try {
            double seconds = text == null ? 0 : Double.parseDouble(text);
            return seconds > 0 && seconds < Task.NO_LIMIT.toSeconds()
                    ? Wire.duration(seconds)
                    : null;
        } catch (NumberFormatException other) {
            // A message that an earlier release has stored can have any text in this header.
            return null;
        }
    }

    /**
     * Whether a message has a time limit, or a rate limit: messages that collect in a buffer would
     * start together.
     */
    static boolean mustNotWait(Message message) {
        return of(message) != null
                || Wire.header(message.headers(), "mq9-rate-limit", null) != null;
    }

    /** Why the function is stopped. */
    static Mq9Exception tooLong(Duration limit) {
        String seconds =
                BigDecimal.valueOf(limit.toMillis(), 3).stripTrailingZeros().toPlainString();
        return new Mq9Exception.DeliveryLost(
                "DELIVERY_LOST", "the attempt took longer than " + seconds + " s");
    }
}
