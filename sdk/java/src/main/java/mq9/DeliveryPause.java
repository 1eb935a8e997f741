package mq9;

import java.time.Instant;

/**
 * A time in which a mailbox delivers nothing.
 *
 * @param since its start
 * @param until its end, or null
 * @param reason its reason, or an empty text
 */
public record DeliveryPause(Instant since, Instant until, String reason) {
    static DeliveryPause in(Fields reply) {
        if (!reply.has("delivery_pause")) {
            return null;
        }
        Fields pause = reply.object("delivery_pause");
        return new DeliveryPause(
                pause.timeMs("since_ms"), pause.timeMs("until_ms"), pause.text("reason"));
    }
}
