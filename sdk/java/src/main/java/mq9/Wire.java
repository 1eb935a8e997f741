package mq9;

import java.io.PrintWriter;
import java.io.StringWriter;
import java.nio.charset.StandardCharsets;
import java.security.SecureRandom;
import java.time.Duration;
import java.time.Instant;
import java.util.Base64;
import java.util.HexFormat;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.atomic.AtomicInteger;

/** The form of requests, replies and messages. */
final class Wire {
    static final String PREFIX = "$mq9.AI.";

    private static final int REASON_BYTES_MAX = 1024;
    private static final int TRACEBACK_CHARS_MAX = 8000;
    private static final int TEXT_BYTES =
            1024; // up to this size, a text in a request is always readable
    private static final double SECONDS_MAX = 1e12;
    private static final SecureRandom RANDOM = new SecureRandom();
    private static final String HEADER_NAME_SIGNS = "-!#$%&'*+.^_`|~"; // besides letters and digits

    private record Messages(
            String error,
            List<WireMessage> messages,
            long ack_wait_ms,
            Long next,
            Long last_msg_id,
            Long end_id) {
        Messages {
            messages = messages == null ? List.of() : messages;
        }
    }

    /**
     * The messages of a reply.
     *
     * @param lease how long they are leased, or zero
     * @param next the first id of a query's next page, or null at the end of the mailbox
     * @param lastMsgId the newest id of the mailbox, for a paged query; for a FETCH, an id up to
     *     which no matching message is missing, or null
     * @param endId the end_id of a query, or a later id if a key would be missing; otherwise null
     */
    record Batch(List<Message> messages, Duration lease, Long next, Long lastMsgId, Long endId) {}

    private Wire() {}

    /**
     * The prefix, the command and its arguments, or INVALID_ADDRESS if a subject cannot contain an
     * argument.
     */
    static String subject(String command, String... tokens) {
        StringBuilder subject = new StringBuilder(PREFIX).append(command);
        for (String token : tokens) {
            if (!fitsSubject(token)) {
                checkMailbox(token, command);
                String reason =
                        "it is empty, or has a character or dot that is not allowed in a subject";
                throw new Mq9Exception.RequestError(
                        "INVALID_ADDRESS", "invalid mail_address: " + reason);
            }
            subject.append('.').append(token);
        }
        return subject.toString();
    }

    /**
     * A subject is one line of tokens. Some characters and dots would change its meaning, or that
     * of the whole line.
     */
    private static boolean fitsSubject(String text) {
        char before = '.';
        for (int index = 0; index < text.length(); index++) {
            char each = text.charAt(index);
            if (each <= ' '
                    || each == 0x7f
                    || each == '*'
                    || each == '>'
                    || (each == '.' && before == '.')) {
                return false;
            }
            before = each;
        }
        return before != '.';
    }

    /** The part of an address that permits only SEND. */
    static String publicAddress(String address) {
        int end = address.indexOf('~');
        return end < 0 ? address : address.substring(0, end);
    }

    /**
     * Throws INVALID_REQUEST for a capability. Otherwise the broker would take its words for an
     * address.
     */
    static void checkMailbox(String address, String call) {
        if (Capability.is(address)) {
            throw Mq9Exception.invalidRequest(
                    "`"
                            + call
                            + "` needs an address, not a capability: find one with `agentRoute`");
        }
    }

    /** A message in the body of a request. */
    static Map<String, Object> messageFields(byte[] data, Map<String, String> headers) {
        String text = Json.decode(data);
        // JSON needs up to six bytes for a character, so a large text could exceed the size of a
        // request.
        return text == null
                        || data.length > TEXT_BYTES
                                && Json.write(text).length() > data.length / 3 * 4
                ? Map.of(
                        "headers",
                        headers,
                        "payload",
                        Base64.getEncoder().encodeToString(data),
                        "encoding",
                        "base64")
                : Map.of("headers", headers, "payload", text);
    }

    /** The body of a cancellation. */
    static Map<String, String> reasonFields(String reason) {
        return reason.isEmpty() ? Map.of() : Map.of("reason", shortReason(reason));
    }

    /** The body of a request that makes something due after a pause. */
    static Map<String, Double> dueFields(Duration delay) {
        if (delay.isNegative()) {
            throw Mq9Exception.invalidRequest("the delay must not be negative; it is " + delay);
        }
        return Map.of("delay", seconds(delay));
    }

    /** Returns the field of a request that makes something due at a point in time. */
    static Map<String, Double> dueFields(Instant at) {
        return Map.of("at", epochSeconds(at));
    }

    /** The body of a request. */
    static byte[] body(Map<String, ?> fields) {
        return Json.write(fields).getBytes(StandardCharsets.UTF_8);
    }

    /**
     * The beginning of a text for people, up to the size that the broker stores. It ends with a
     * complete character.
     */
    static String shortReason(String text) {
        byte[] data = text.getBytes(StandardCharsets.UTF_8);
        int end = Math.min(data.length, REASON_BYTES_MAX);
        while (end < data.length && (data[end] & 0xC0) == 0x80) {
            end--;
        }
        return new String(data, 0, end, StandardCharsets.UTF_8);
    }

    /** The class and the text of an exception, also if the text itself throws one. */
    static String describe(Throwable failure) {
        try {
            return String.valueOf(failure);
        } catch (Throwable problem) {
            return failure.getClass().getName()
                    + ", whose text throws "
                    + problem.getClass().getName();
        }
    }

    /**
     * The stack trace of an exception with its causes; of a long one, the beginning and the end.
     */
    static String traceback(Throwable failure) {
        StringWriter trace = new StringWriter();
        try {
            failure.printStackTrace(new PrintWriter(trace));
        } catch (Throwable problem) { // the text of the exception is code of the program
            return describe(failure);
        }
        StringBuffer text = trace.getBuffer();
        if (text.length() > TRACEBACK_CHARS_MAX) {
            String gap = "\n...\n";
            text.replace(
                    TRACEBACK_CHARS_MAX / 2 - gap.length(),
                    text.length() - TRACEBACK_CHARS_MAX / 2,
                    gap);
        }
        return Json.decode(Bytes.utf8(text.toString())); // replaces half a character
    }

    /** Every duration above 0 is at least 1 ms, because 0 often means "never" or "the default". */
    static long millis(Duration time) {
        boolean isTiny = time.toMillis() == 0 && !time.isZero();
        return isTiny ? 1 : time.toMillis();
    }

    static long wholeSeconds(Duration time) {
        return time.plusNanos(999_999_999).toSeconds();
    }

    static double seconds(Duration time) {
        return millis(time) / 1000.0;
    }

    /** The inverse of {@code seconds}. */
    static Duration duration(double seconds) {
        return Duration.ofMillis(Math.round(seconds * 1000));
    }

    /**
     * A point in time in seconds since 1970. The broker would take a number from SECONDS_MAX on for
     * milliseconds.
     */
    static double epochSeconds(Instant time) {
        if (time.getEpochSecond() < 0 || time.getEpochSecond() >= SECONDS_MAX) {
            throw Mq9Exception.invalidRequest(
                    "the time " + time + " is before 1970, or too far in the future");
        }
        return time.toEpochMilli() / 1000.0;
    }

    /**
     * A duration in the form that the broker accepts: without exponent, with at most three
     * decimals.
     */
    static String headerSeconds(String name, Duration time) {
        if (time.isNegative() || time.toSeconds() > SECONDS_MAX) {
            throw invalidHeader(name, "not a duration from 0 to 1e12 s");
        }
        if (time.getNano() == 0) {
            return time.isZero() ? null : Long.toString(time.toSeconds());
        }
        return String.format(Locale.ROOT, "%.3f", seconds(time));
    }

    /** The headers of a SEND, or INVALID_HEADER if a header cannot contain a value. */
    static Map<String, String> sendHeaders(SendOptions options, String msgId) {
        Map<String, String> headers = new LinkedHashMap<>();
        if (msgId != null) {
            headers.put("mq9-msg-id", msgId);
        }
        options.fields.forEach((name, value) -> headers.put(name, (String) value));
        headers.putAll(options.headers);
        headers.forEach((name, value) -> {
            if (!isHeaderName(name)
                    || value.indexOf('\r') >= 0
                    || value.indexOf('\n') >= 0
                    || value.indexOf(0) >= 0) {
                throw invalidHeader(Json.write(name), "a header cannot contain this name or value");
            }
        });
        return headers;
    }

    private static boolean isHeaderName(String name) {
        for (int index = 0; index < name.length(); index++) {
            char each = name.charAt(index);
            if (each > 0x7f
                    || !(Character.isLetterOrDigit(each) || HEADER_NAME_SIGNS.indexOf(each) >= 0)) {
                return false;
            }
        }
        return !name.isEmpty();
    }

    /** Whether the text has only the digits 0 to 9 from this position on, and at least one. */
    static boolean isDigits(String text, int start) {
        for (int index = start; index < text.length(); index++) {
            if (text.charAt(index) < '0' || text.charAt(index) > '9') {
                return false;
            }
        }
        return start < text.length();
    }

    /** Header names are not case sensitive, and some clients change them. */
    static String header(Map<String, String> headers, String name, String preset) {
        for (Map.Entry<String, String> header : headers.entrySet()) {
            if (header.getKey().equalsIgnoreCase(name) && header.getValue() != null) {
                return header.getValue();
            }
        }
        return preset;
    }

    static Mq9Exception invalidHeader(String name, String reason) {
        return new Mq9Exception.RequestError(
                "INVALID_HEADER", "invalid header " + name + ": " + reason);
    }

    /** Decodes a reply. Throws the error that an error reply contains. */
    static Fields decode(byte[] data) {
        Fields reply;
        try {
            reply = Fields.of(Json.parse(new String(data, StandardCharsets.UTF_8)));
        } catch (IllegalArgumentException | Mq9Exception notAnObject) {
            throw Mq9Exception.invalidRequest(
                    "the reply is not a JSON object; is this an mq9 broker?");
        }
        if (!reply.text("error").isEmpty()) {
            throw Mq9Exception.fromReply(reply);
        }
        return reply;
    }

    /** Decodes a reply with messages. Throws the error that an error reply contains. */
    static Batch messages(byte[] data) {
        try {
            Messages reply = Json.parse(new String(data, StandardCharsets.UTF_8), Messages.class);
            if (reply != null && "".equals(reply.error)) {
                List<Message> messages = reply.messages.stream().map(WireMessage::message).toList();
                return new Batch(
                        messages,
                        Duration.ofMillis(reply.ack_wait_ms),
                        reply.next,
                        reply.last_msg_id,
                        reply.end_id);
            }
        } catch (IllegalArgumentException unknownForm) {
            // It may be an error reply.
        }
        throw Mq9Exception.invalidRequest(
                "the reply contains messages of an unknown form: " + decode(data));
    }

    /** The inverse of {@code WireMessage.message}, for another worker. */
    static Map<String, Object> item(Message message) {
        Map<String, Object> item = new LinkedHashMap<>();
        item.put("msg_id", message.msgId());
        item.put("payload", Base64.getEncoder().encodeToString(message.payload()));
        item.put("priority", message.priority().toString());
        item.put("create_time_ms", message.createTime().toEpochMilli());
        item.put("headers", ContextHeader.restored(message));
        item.put("key", message.key());
        item.put("tags", message.tags());
        item.put("task", message.task());
        return item;
    }

    /** Random hexadecimal digits, two for each byte. */
    static String randomHex(int size) {
        byte[] data = new byte[size];
        RANDOM.nextBytes(data);
        return HexFormat.of().formatHex(data);
    }

    /** Creates idempotency keys, which are unique among all clients, and ascending. */
    static final class IdSource {
        private final String prefix =
                String.format("%011x%s", System.currentTimeMillis(), randomHex(6));
        private final AtomicInteger count = new AtomicInteger();

        String next() {
            return prefix + HexFormat.of().toHexDigits(count.incrementAndGet());
        }
    }
}
