package mq9;

import java.time.Instant;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/** The header in which the broker delivers earlier messages of a session. */
final class ContextHeader {
    static final String NAME = "mq9-context";

    private ContextHeader() {}

    /**
     * Moves the header to the fields of the message. A SEND must not contain it in this form. A
     * message that the client cannot open stays as it is stored.
     */
    static void take(Message message) {
        String text = Wire.header(message.headers(), NAME, null);
        if (!message.sealError.isEmpty()
                || !message.headers().keySet().removeIf(NAME::equalsIgnoreCase)) {
            return;
        }
        try {
            Fields context = Fields.of(Json.parse(text));
            int omitted = (int) context.number("omitted");
            message.context =
                    context.list("messages").stream().map(ContextHeader::earlier).toList();
            message.contextOmitted = omitted;
        } catch (IllegalArgumentException | Mq9Exception unknownForm) {
            // A message that an earlier release has stored can have the number of its sender.
        }
    }

    private static ContextMessage earlier(Fields item) {
        Instant time = Instant.ofEpochMilli(item.number("time_ms"));
        return new ContextMessage(
                item.number("id"),
                time,
                item.text("to"),
                item.text("text"),
                item.flag("cut"),
                item.flag("summary"),
                item.text("role"));
    }

    /** The headers of a message, with the one that {@link #take} has taken. */
    static Map<String, String> restored(Message message) {
        Map<String, String> headers = new LinkedHashMap<>(message.headers());
        if (!message.context.isEmpty() || message.contextOmitted != 0) {
            headers.put(
                    NAME,
                    Json.write(
                            Map.of("messages", items(message), "omitted", message.contextOmitted)));
        }
        return headers;
    }

    /** The context of a message, with the field names of the protocol. */
    static List<Map<String, Object>> items(Message message) {
        return message.context.stream()
                .map(each ->
                        Map.<String, Object>of(
                                "id", each.id(),
                                "time_ms", each.time().toEpochMilli(),
                                "to", each.to(),
                                "role", each.role(),
                                "text", each.text(),
                                "cut", each.cut(),
                                "summary", each.summary()))
                .toList();
    }
}
