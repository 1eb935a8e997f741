package mq9;

import java.time.Instant;
import java.util.List;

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
    private static final AddedFields<Webhook, List<String>> EVENTS =
            new AddedFields<>(List.of("mailbox.work_waiting"));
    private static final AddedFields<Webhook, String> CONSOLE_URL = new AddedFields<>("");

    /** The events for which the broker calls it. */
    public List<String> events() {
        return EVENTS.of(this);
    }

    /** Where the links to questions lead, or an empty text. */
    public String consoleUrl() {
        return CONSOLE_URL.of(this);
    }

    static Webhook from(Fields fields) {
        Webhook webhook =
                new Webhook(
                        fields.text("url"),
                        fields.text("secret"),
                        fields.number("calls"),
                        fields.number("failures"),
                        fields.timeMs("last_ms"),
                        fields.text("problem"));
        EVENTS.attach(
                webhook,
                fields.has("events") ? List.copyOf(fields.items("events", String.class)) : null);
        return CONSOLE_URL.attach(webhook, fields.text("console_url"));
    }

    /** Shows the fields without the secret, because programs write records to their logs. */
    @Override
    public String toString() {
        return "Webhook[url=%s, calls=%s, failures=%s, last=%s, problem=%s]"
                .formatted(url, calls, failures, last, problem);
    }
}
