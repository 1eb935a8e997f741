package mq9;

/**
 * A sent message, which is durable.
 *
 * @param msgId its id, or -1 if the message is delayed or quarantined: it gets its id later
 * @param duplicate whether the broker had already stored this message
 * @param delayed whether the broker delivers it later
 */
public record Receipt(long msgId, boolean duplicate, boolean delayed) {
    private static final AddedFields<Receipt, String> DELAY_IDS = new AddedFields<>("");
    private static final AddedFields<Receipt, String> ADDRESSES = new AddedFields<>("");

    static Receipt from(Fields reply) {
        long msgId = reply.number("msg_id");
        Receipt receipt =
                new Receipt(
                        msgId, reply.flag("duplicate"), msgId < 0 && !reply.flag("quarantined"));
        ADDRESSES.attach(receipt, reply.text("mail_address"));
        return DELAY_IDS.attach(receipt, reply.text("delay_id"));
    }

    /**
     * The id of a delayed message for {@link Commands#delayedCancel} and {@code delayedMove}, or an
     * empty text. It is a secret. A copy of the receipt, for example in JSON, does not have it:
     * store this text.
     */
    public String delayId() {
        return DELAY_IDS.of(this);
    }

    /** For a capability: the mailbox of the chosen agent. */
    public String mailAddress() {
        return ADDRESSES.of(this);
    }

    /** Whether the content policy holds the message back for a review. */
    public boolean quarantined() {
        return msgId < 0
                && !delayed; // another component would break the record patterns of programs
    }
}
