package mq9;

import java.util.LinkedHashMap;
import java.util.Map;
import java.util.function.Function;

/**
 * The idempotency keys of the ACKs with a fencing token that have no final reply.
 *
 * <p>An ACK ends its lease. So the token alone cannot tell the broker whether a repeated ACK has
 * ended the lease itself, or another worker has got the messages. With the id of the first attempt,
 * the reply is a success in the first case, and DELIVERY_LOST in the second one. An ACK keeps its
 * id until it has a final reply, also if the program repeats the call after a timeout.
 */
final class AckIds {
    private static final int UNANSWERED_MAX =
            4096; // bounds the memory for calls that the program does not repeat

    private final Map<String, String> unanswered =
            new LinkedHashMap<>(); // by the body, the oldest first

    /**
     * Calls {@code send} with the id for this request. {@code newId} is for a request that has
     * none.
     */
    void withId(Map<String, ?> body, String newId, Function<String, Fields> send) {
        String key = Json.write(body);
        try {
            send.apply(idOf(key, newId));
        } catch (Mq9Exception.RequestError rejection) {
            forget(key);
            throw rejection;
        }
        forget(key);
    }

    private synchronized String idOf(String key, String newId) {
        String id = unanswered.computeIfAbsent(key, missing -> newId);
        if (unanswered.size() > UNANSWERED_MAX) {
            unanswered.remove(unanswered.keySet().iterator().next());
        }
        return id;
    }

    private synchronized void forget(String key) {
        unanswered.remove(key);
    }
}
