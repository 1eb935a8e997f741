package mq9;

import java.time.Instant;

/**
 * The webhook of a mailbox: the broker calls it when the mailbox has work.
 *
 * @param url what the broker calls
 * @param secret the key with which the broker signs its calls
 * @param calls the number of calls
 * @param failures the number of calls that have failed
 * @param last the time of the last call, or null
 * @param problem why the last call has failed, or an empty text
 */
public record Webhook(
        String url, String secret, long calls, long failures, Instant last, String problem) {
    static Webhook from(Fields fields) {
        return new Webhook(
                fields.text("url"),
                fields.text("secret"),
                fields.number("calls"),
                fields.number("failures"),
                fields.timeMs("last_ms"),
                fields.text("problem"));
    }

    /** Shows the fields without the secret, because programs write records to their logs. */
    @Override
    public String toString() {
        return "Webhook[url=%s, calls=%s, failures=%s, last=%s, problem=%s]"
                .formatted(url, calls, failures, last, problem);
    }
}
