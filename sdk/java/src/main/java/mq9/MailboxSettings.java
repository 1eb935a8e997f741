package mq9;

import java.time.Duration;
import java.util.stream.Stream;

/**
 * The settings that {@link Commands#mailboxUpdate} changes. Zero, no pauses or an empty text
 * removes a setting.
 */
public final class MailboxSettings extends Options<MailboxSettings> {
    /** The maximum number of deliveries of a message to a group. */
    public MailboxSettings maxDeliver(int count) {
        return set("max_deliver", count);
    }

    /** The mailbox for messages that were delivered too often. */
    public MailboxSettings deadLetter(String mailAddress) {
        return setAlsoEmpty("dead_letter", mailAddress);
    }

    /** Another member of a group gets a message after this time. */
    public MailboxSettings ackWait(Duration time) {
        return set("ack_wait", Wire.seconds(time));
    }

    /** The pauses before the second delivery of a message, the third, and so on. */
    public MailboxSettings retryDelay(Duration... pauses) {
        return setAlsoEmpty("retry_delay", Stream.of(pauses).map(Wire::seconds).toList());
    }

    /** See {@link MailboxOptions#attemptTimeout}. */
    public MailboxSettings attemptTimeout(Duration time) {
        return set("attempt_timeout", Wire.seconds(time));
    }

    /** See {@link MailboxOptions#keyLimit}. */
    public MailboxSettings keyLimit(int count) {
        return set("key_limit", count);
    }

    /** See {@link MailboxOptions#holdKey}. */
    public MailboxSettings holdKey(boolean value) {
        return set("hold_key", value);
    }

    /** See {@link MailboxOptions#rateLimit}. */
    public MailboxSettings rateLimit(double perSecond) {
        return set("rate_limit", perSecond);
    }

    /** See {@link MailboxOptions#overtakeLimit}. */
    public MailboxSettings overtakeLimit(int count) {
        return set("overtake_limit", count);
    }

    /** See {@link MailboxOptions#taskKeep}. */
    public MailboxSettings taskKeep(Duration time) {
        return set(
                "task_keep",
                time.isZero() ? -1 : Wire.wholeSeconds(time)); // in an UPDATE, 0 changes nothing
    }

    /** See {@link MailboxOptions#retention}. */
    public MailboxSettings retention(String retention) {
        return set("retention", retention);
    }
}
