package mq9;

import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;

/**
 * The parts of a text from {@link Mq9#capability}. docs/design/routing.md#clients has the contract.
 *
 * @param filter JSON, or empty
 */
record Capability(String description, String filter) {
    static final String HEADER = "mq9-capability";
    static final String ROUTE_ID = "mq9-route-id";

    private static final int NAME_BYTES_MAX = 128; // of a description in the name of a row
    private static final int DIGEST_BYTES = 16;

    static boolean is(String recipient) {
        return recipient.startsWith(Mq9.CAPABILITY);
    }

    static Capability of(String recipient) {
        String[] lines = recipient.substring(Mq9.CAPABILITY.length()).split("\n", 2);
        if (lines[0].isEmpty()) {
            throw Mq9Exception.invalidRequest("a capability needs a description");
        }
        return new Capability(lines[0], lines.length > 1 ? lines[1] : "");
    }

    /** The headers that replace the address. None if the recipient is an address. */
    static Map<String, String> headers(String recipient) {
        if (!is(recipient)) {
            return Map.of();
        }
        Capability parts = of(recipient);
        return parts.filter.isEmpty()
                ? Map.of(HEADER, parts.description)
                : Map.of(HEADER, parts.description, "mq9-agent-filter", parts.filter);
    }

    static String sendSubject(String recipient) {
        return is(recipient) ? Wire.subject("AGENT.SEND") : Wire.subject("MSG.SEND", recipient);
    }

    /** A message for the field {@code sends}. */
    static Map<String, Object> sendItem(
            String recipient, byte[] data, Map<String, String> headers) {
        headers.putAll(headers(recipient));
        Map<String, Object> item = new HashMap<>(Wire.messageFields(data, headers));
        item.put("to", is(recipient) ? "" : recipient);
        return item;
    }

    /** An address or a capability as rows and keys name it: short, and without a secret. */
    static String rowName(String recipient) {
        if (!is(recipient)) {
            return Wire.publicAddress(recipient);
        }
        String description = of(recipient).description;
        return Bytes.utf8(description).length <= NAME_BYTES_MAX ? description : digest(description);
    }

    /**
     * What distinguishes capabilities with the same description, because it selects other agents.
     * Usually empty.
     */
    static String selection(String recipient) {
        if (!is(recipient) || of(recipient).filter.isEmpty()) {
            return "";
        }
        Map<String, Object> fields =
                new TreeMap<>(Fields.of(Json.parse(of(recipient).filter)).map());
        fields.keySet().retainAll(List.of("tags", "owner", "verified"));
        fields.computeIfPresent(
                "tags", (name, tags) -> ((List<?>) tags).stream().sorted().toList());
        return fields.isEmpty() ? "" : "." + digest(Json.write(fields));
    }

    private static String digest(String text) {
        return HexFormat.of().formatHex(Bytes.sha256(Bytes.utf8(text)), 0, DIGEST_BYTES);
    }
}
