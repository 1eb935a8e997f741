package mq9;

import java.util.Locale;

/** The urgency of a message. The broker delivers the messages of a mailbox in this order. */
public enum Priority {
    /** The first messages. */
    CRITICAL,
    /** Delivered before normal messages. */
    URGENT,
    /** The default. */
    NORMAL,
    /** The last messages. */
    LOW;

    @Override
    public String toString() {
        return name().toLowerCase(Locale.ROOT);
    }

    /** Accepts the priorities of other brokers too. */
    static Priority from(String word) {
        return switch (word == null ? "" : word) {
            case "critical", "high" -> CRITICAL;
            case "urgent" -> URGENT;
            case "low" -> LOW;
            default -> NORMAL;
        };
    }
}
