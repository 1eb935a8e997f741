package mq9;

import java.nio.charset.StandardCharsets;
import java.time.Instant;
import java.util.Arrays;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;

/** A message in a reply, with the field names of the protocol. */
record WireMessage(
        Long msg_id,
        String payload,
        String payload_encoding,
        String priority,
        double create_time,
        long create_time_ms,
        Map<String, String> headers,
        String key,
        List<String> tags,
        int deliveries,
        long expires_at,
        String fence,
        String task) {

    // Headers that became fields of a message, or were instructions for the broker. The sender set
    // all other headers.
    private static final Set<String> MQ9_HEADERS =
            Set.of(
                    ("mq9-msg-id mq9-priority mq9-create-time mq9-deliveries mq9-expires-at "
                                    + "mq9-key mq9-tags mq9-delay mq9-ttl mq9-count mq9-reply mq9-fence mq9-task mq9-task-group mq9-attempt")
                            .split(" "));

    /** A message of a window: its header block, and then its payload. */
    static Message pushed(byte[] data) {
        int end = 0;
        while (data[end] != '\r'
                || data[end + 1] != '\n'
                || data[end + 2] != '\r'
                || data[end + 3] != '\n') {
            end++;
        }
        Map<String, String> headers =
                headersIn(new String(data, 0, end + "\r\n".length(), StandardCharsets.UTF_8));
        WireMessage fields =
                new WireMessage(
                        number(headers, "mq9-msg-id"),
                        null,
                        null,
                        headers.get("mq9-priority"),
                        0,
                        number(headers, "mq9-create-time"),
                        headers,
                        Wire.header(headers, "mq9-key", null),
                        tagsIn(Wire.header(headers, "mq9-tags", "")),
                        (int) number(headers, "mq9-deliveries"),
                        number(headers, "mq9-expires-at"),
                        headers.get("mq9-fence"),
                        headers.get("mq9-task"));
        return fields.message(Arrays.copyOfRange(data, end + "\r\n\r\n".length(), data.length));
    }

    /** Each line of the block ends with CR LF. The first one has the version. */
    private static Map<String, String> headersIn(String block) {
        Map<String, String> headers = new HashMap<>();
        int start = block.indexOf('\n') + 1;
        while (start < block.length()) {
            int end = block.indexOf('\n', start);
            int colon = block.indexOf(':', start);
            if (colon >= 0 && colon < end) {
                headers.put(block.substring(start, colon), block.substring(colon + 1, end).trim());
            }
            start = end + 1;
        }
        return headers;
    }

    private static List<String> tagsIn(String header) {
        if (header.isEmpty()) {
            return List.of();
        }
        return Arrays.stream(header.split(","))
                .map(String::trim)
                .filter(tag -> !tag.isEmpty())
                .toList();
    }

    private static long number(Map<String, String> headers, String name) {
        return Long.parseLong(headers.getOrDefault(name, "0"));
    }

    Message message() {
        return message(data());
    }

    private Message message(byte[] data) {
        if (msg_id == null) {
            throw Mq9Exception.invalidRequest("the reply contains a message without an id");
        }
        Map<String, String> all = headers == null ? Map.of() : headers;
        Map<String, String> own = new HashMap<>();
        all.forEach((name, value) -> {
            if (!MQ9_HEADERS.contains(name)
                    && !MQ9_HEADERS.contains(name.toLowerCase(Locale.ROOT))) {
                own.put(name, value);
            }
        });
        String attempt = text(all.get("mq9-attempt"));
        return new Message(
                msg_id,
                data,
                Priority.from(priority),
                Instant.ofEpochMilli(
                        create_time_ms == 0 ? (long) create_time * 1000 : create_time_ms),
                own,
                text(key),
                tags == null ? List.of() : tags,
                deliveries,
                expires_at == 0 ? null : Instant.ofEpochSecond(expires_at),
                text(fence),
                text(task),
                attempt.length() <= 9 && Wire.isDigits(attempt, 0) ? Integer.parseInt(attempt) : 0);
    }

    /** The payload. Without an encoding, it is base64, as in the published SDK. */
    byte[] data() {
        if ("text".equals(payload_encoding)) {
            return payload.getBytes(StandardCharsets.UTF_8);
        }
        try {
            return Base64.getDecoder().decode(text(payload));
        } catch (IllegalArgumentException notBase64) {
            throw Mq9Exception.invalidRequest("the reply contains a message of an unknown form");
        }
    }

    private static String text(String optional) {
        return optional == null ? "" : optional;
    }
}
