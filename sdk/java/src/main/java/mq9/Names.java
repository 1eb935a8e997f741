package mq9;

import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;

/**
 * Turns the names of agents into addresses. The broker decides, and the client remembers its
 * replies.
 */
final class Names {
    private static final int KNOWN_MAX = 1024;
    private static final Set<String> MISSING = Set.of("MAILBOX_NOT_FOUND", "FORBIDDEN");
    private static final List<String> FIELDS = List.of("mail_address", "dead_letter", "session");

    private final Commands client;
    private final Map<String, String> addresses;
    private final Set<String> confirmedByPeers;

    /** Creates names that share what they know with {@code other}, which can be null. */
    Names(Commands client, Names other) {
        this.client = client;
        this.addresses = other == null ? new ConcurrentHashMap<>() : other.addresses;
        this.confirmedByPeers =
                other == null ? ConcurrentHashMap.newKeySet() : other.confirmedByPeers;
    }

    /** The address that the latest request for this text has used. */
    String known(String text) {
        return addresses.getOrDefault(text, text);
    }

    /** The text means a mailbox of this client, unless the client has used it for an agent. */
    void useAsAddress(String text) {
        addresses.putIfAbsent(text, text);
    }

    /** The address for a text. A text that looks like an address costs no request. */
    String resolve(String text) {
        return isPlain(text) ? known(text) : verify(text);
    }

    /**
     * Resolves a name for a request that cannot be repeated with another address: this asks about
     * each new text.
     */
    String verify(String text) {
        String address = addresses.get(text);
        return address == null ? lookUp(text) : address;
    }

    /**
     * Resolves the name of a subtask, whose address must never change. For a name in another
     * cluster, throws UNAVAILABLE while the broker can neither ask that cluster, nor knows its last
     * reply.
     */
    String verifyForSubtask(String text) {
        boolean isRemoteName = text.contains("@") && !isPlain(text);
        boolean isConfirmed = addresses.containsKey(text) && confirmedByPeers.contains(text);
        if (!isRemoteName || isConfirmed || !known(text).equals(text)) {
            return verify(text);
        }
        String address = lookUp(text, Map.of("name", text, "wait", true));
        confirmedByPeers.add(text);
        confirmedByPeers.retainAll(addresses.keySet());
        return address;
    }

    /**
     * Runs a request for a mailbox. If that seems to be missing, repeats the request for the agent
     * with this name.
     */
    <T> T with(String text, Function<String, T> request) {
        boolean isFresh = !isPlain(text) && !addresses.containsKey(text);
        String address = resolve(text);
        try {
            return request.apply(address);
        } catch (Mq9Exception.RequestError failure) {
            boolean seemsMissing = MISSING.contains(failure.code()) && !failure.isRetryable();
            String other = !isFresh && seemsMissing ? lookUp(text) : text;
            if (other.equals(address) || other.equals(text)) {
                throw failure;
            }
            return request.apply(other);
        }
    }

    /** The fields of a request, with addresses instead of names. */
    Map<String, Object> inFields(Map<String, ?> fields) {
        Map<String, Object> resolved = new LinkedHashMap<>(fields);
        for (String name : FIELDS) {
            resolved.computeIfPresent(
                    name, (key, value) -> value instanceof String text ? resolve(text) : value);
        }
        resolved.computeIfPresent(
                "to", (key, value) -> value instanceof String text ? verify(text) : value);
        if (fields.get("sends") instanceof List<?> items) {
            resolved.put(
                    "sends",
                    items.stream()
                            .map(item ->
                                    item instanceof Map ? inFields(Fields.of(item).map()) : item)
                            .toList());
        }
        return resolved;
    }

    /** Resolves the names in the headers of a message, which it changes. */
    Map<String, String> inHeaders(Map<String, String> headers) {
        headers.computeIfPresent("mq9-session", (name, text) -> resolve(text));
        return headers;
    }

    /**
     * A mailbox of this request is missing. The agent of one of its messages may have another one.
     */
    void forgetRecipients(Map<String, ?> fields) {
        if (fields.get("sends") instanceof List<?> items) {
            items.forEach(item -> addresses.values().removeIf(Fields.of(item).text("to")::equals));
        }
    }

    private static boolean isPlain(String text) {
        for (int index = 0; index < text.length(); index++) {
            char each = text.charAt(index);
            boolean isSeparator = each == '.' || each == '@';
            if (!isSeparator && (each < 'a' || each > 'z') && (each < '0' || each > '9')) {
                return false;
            }
        }
        return true;
    }

    private String lookUp(String text) {
        return lookUp(text, Map.of("name", text));
    }

    private String lookUp(String text, Map<String, Object> request) {
        if (text.isEmpty()
                || text.contains("~")
                || text.startsWith("$")
                || text.startsWith(Mq9.CAPABILITY)) {
            return text;
        }
        String address;
        try {
            Fields reply = client.call("AGENT.RESOLVE", request);
            address = reply.has("mail_address") ? reply.text("mail_address") : text;
        } catch (Mq9Exception.RequestError unknown) {
            // The request with the text gets the error that the program expects.
            addresses.remove(text);
            return text;
        }
        if (addresses.size() >= KNOWN_MAX
                && !addresses.entrySet().removeIf(each -> each.getKey().equals(each.getValue()))) {
            addresses.clear();
        }
        addresses.put(text, address);
        return address;
    }
}
