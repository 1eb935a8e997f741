package mq9;

import java.time.Duration;

/** How to wait for one message. */
public final class ReceiveOptions extends Options<ReceiveOptions> {
    /** Each message goes to one member of this group; {@code default} by default. */
    public ReceiveOptions groupName(String name) {
        return set("group_name", name);
    }

    /**
     * The call throws {@link Mq9Exception.RequestTimeout} after this time; unlimited by default.
     */
    public ReceiveOptions timeout(Duration time) {
        return set("timeout", time);
    }

    /**
     * Messages that are not sealed become dead letters, like those that the client cannot open. It
     * needs a key.
     */
    public ReceiveOptions sealedOnly(boolean value) {
        return set("sealed_only", value);
    }
}
