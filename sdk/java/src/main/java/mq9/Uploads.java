package mq9;

import java.util.HashMap;
import java.util.Map;
import java.util.function.Supplier;

/**
 * Starts the uploads of one message. For a capability, the broker chooses the agent before the
 * first one.
 */
final class Uploads implements Supplier<Upload> {
    /** The headers that lead the message to its files. */
    final Map<String, String> headers = new HashMap<>();

    private final Commands client;
    private final String recipient;
    private final SendOptions options;
    private final TaskLink parent;
    private String mailbox;

    /** {@code parent} is null unless the message is a subtask. */
    Uploads(Commands client, String recipient, SendOptions options, TaskLink parent) {
        this.client = client;
        this.recipient = recipient;
        this.options = options;
        this.parent = parent;
    }

    @Override
    public Upload get() {
        if (mailbox == null) {
            checkOptions();
            mailbox = selectMailbox();
        }
        return new Upload(client, mailbox, options.recipient != null, parent);
    }

    /** Wrong options must fail before the upload. */
    private void checkOptions() {
        Map<String, String> given = Wire.sendHeaders(options, null);
        if (options.recipient != null) {
            client.sealer.recipientOf(options.recipient, Head.ofMessage(recipient, options), given);
        }
    }

    private String selectMailbox() {
        if (!Capability.is(recipient)) {
            return recipient;
        }
        if (parent
                != null) { // the broker chooses the agent of a subtask when it stores the subtask
            return parent.address();
        }
        String routeId = options.get("mq9-msg-id", client.ids.next());
        headers.put(Capability.ROUTE_ID, routeId);
        return client.route(recipient, options.get("mq9-session", null), routeId).mailAddress();
    }
}
