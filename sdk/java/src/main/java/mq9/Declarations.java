package mq9;

import java.util.HashMap;
import java.util.Map;

/** What a registration declares for routing: docs/design/routing.md#declarations. */
final class Declarations {
    private final boolean isTemporary;
    private volatile String replaces;

    Declarations(AgentOptions options) {
        this.isTemporary = options.get("temporary", false);
        this.replaces = options.get("replaces", "");
    }

    /** The headers for the REGISTER. */
    Map<String, String> headers(Client client, AgentMailbox own) {
        Map<String, String> headers = new HashMap<>();
        if (isTemporary) {
            headers.put("mq9-temporary", "1");
        }
        if (!replaces.isEmpty()) {
            Map<String, String> old = Map.of("name", replaces, "mailbox", oldMailbox(client, own));
            headers.put("mq9-replaces", Json.writeAscii(old));
        }
        return headers;
    }

    /** The old agent's address with the token that shows its owner; empty without one. */
    private String oldMailbox(Client client, AgentMailbox own) {
        try {
            Fields found = client.call("AGENT.RESOLVE", Map.of("name", replaces));
            return own.withToken(found.text("mail_address"));
        } catch (Mq9Exception.NotFound unknown) {
            return "";
        }
    }

    /** Warns if the reply does not confirm the replacement. */
    void onRegistered(Fields reply) {
        if (!replaces.isEmpty() && !reply.flag("replaced")) {
            Connection.log(
                    "the agent " + replaces + " is not replaced: an exclusion prevents it", null);
        }
        replaces = ""; // A later registration must not undo a rollback.
    }
}
