package mq9;

import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;

/**
 * The state of one mailbox.
 *
 * @param mailAddress its address
 * @param ttl its lifetime, or zero
 * @param expiresAt its end, or null
 * @param createdAt its start
 * @param desc its description
 * @param isPublic whether everybody can see it
 * @param storage where its messages are
 * @param maxDeliver the maximum number of deliveries of a message to a group
 * @param deadLetter the mailbox for messages that were delivered too often
 * @param messages the number of readable messages
 * @param delayed the number of messages that are not due yet
 * @param bytes its size
 * @param lastMsgId the id of the latest message
 * @param groups its consumer groups
 * @param removedMsgId to make space, the broker has removed acknowledged messages up to this id
 * @param retention how long messages stay that all groups have acknowledged
 * @param groupKeep the broker removes a group that no client uses for this time, or zero
 * @param agent the name of the agent that the mailbox belongs to
 */
public record MailboxInfo(
        String mailAddress,
        Duration ttl,
        Instant expiresAt,
        Instant createdAt,
        String desc,
        boolean isPublic,
        String storage,
        int maxDeliver,
        String deadLetter,
        long messages,
        long delayed,
        long bytes,
        long lastMsgId,
        List<Group> groups,
        long removedMsgId,
        String retention,
        Duration groupKeep,
        String agent) {
    /**
     * One consumer group.
     *
     * @param name its name
     * @param lag the number of unacknowledged messages
     * @param unacked the number of those that are delivered
     * @param usedAt when a client last used it, or null
     */
    public record Group(String name, long lag, long unacked, Instant usedAt) {
        static Group from(Fields group) {
            return new Group(
                    group.text("name"),
                    group.number("lag"),
                    group.number("unacked"),
                    group.time("used_at"));
        }
    }

    private record Settings(
            int keyLimit,
            boolean holdKey,
            double rateLimit,
            int overtakeLimit,
            Duration attemptTimeout,
            Duration ackWait,
            List<Duration> retryDelay,
            Duration taskKeep,
            DeliveryPause deliveryPause) {
        static Settings from(Fields reply) {
            return new Settings(
                    (int) reply.number("key_limit"),
                    reply.flag("hold_key"),
                    reply.decimal("rate_limit"),
                    (int) reply.number("overtake_limit"),
                    reply.duration("attempt_timeout"),
                    reply.duration("ack_wait"),
                    reply.durations("retry_delay"),
                    reply.duration("task_keep"),
                    DeliveryPause.in(reply));
        }
    }

    private static final AddedFields<MailboxInfo, Settings> SETTINGS =
            new AddedFields<>(Settings.from(new Fields(Map.of())));

    /** See {@link MailboxOptions#keyLimit}; zero without this setting. */
    public int keyLimit() {
        return SETTINGS.of(this).keyLimit;
    }

    /** See {@link MailboxOptions#holdKey}. */
    public boolean holdKey() {
        return SETTINGS.of(this).holdKey;
    }

    /** See {@link MailboxOptions#rateLimit}; zero without this setting. */
    public double rateLimit() {
        return SETTINGS.of(this).rateLimit;
    }

    /** See {@link MailboxOptions#overtakeLimit}; zero without this setting. */
    public int overtakeLimit() {
        return SETTINGS.of(this).overtakeLimit;
    }

    /** See {@link MailboxOptions#attemptTimeout}; zero without this setting. */
    public Duration attemptTimeout() {
        return SETTINGS.of(this).attemptTimeout;
    }

    /** See {@link MailboxOptions#ackWait}; zero without this setting. */
    public Duration ackWait() {
        return SETTINGS.of(this).ackWait;
    }

    /** See {@link MailboxOptions#retryDelay}; empty without this setting. */
    public List<Duration> retryDelay() {
        return SETTINGS.of(this).retryDelay;
    }

    /** See {@link MailboxOptions#taskKeep}; zero without this setting. */
    public Duration taskKeep() {
        return SETTINGS.of(this).taskKeep;
    }

    /** The pause of the mailbox, or null. */
    public DeliveryPause deliveryPause() {
        return SETTINGS.of(this).deliveryPause;
    }

    static MailboxInfo from(Fields reply) {
        MailboxInfo info =
                new MailboxInfo(
                        reply.text("mail_address"),
                        Duration.ofSeconds(reply.number("ttl")),
                        reply.time("expires_at"),
                        reply.time("created_at"),
                        reply.text("desc"),
                        reply.flag("public"),
                        reply.text("storage"),
                        (int) reply.number("max_deliver"),
                        reply.text("dead_letter"),
                        reply.number("messages"),
                        reply.number("delayed"),
                        reply.number("bytes"),
                        reply.number("last_msg_id"),
                        reply.list("groups").stream().map(Group::from).toList(),
                        reply.number("removed_msg_id"),
                        reply.text("retention"),
                        Duration.ofSeconds(reply.number("group_keep")),
                        reply.text("agent"));
        return SETTINGS.attach(info, Settings.from(reply));
    }
}
