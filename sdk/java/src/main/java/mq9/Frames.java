package mq9;

import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.Map;

/** The NATS frames that the client sends. */
final class Frames {
    static final byte[] EMPTY = {};
    static final byte[] PING = line("PING");
    static final byte[] PONG = line("PONG");

    private static final byte[] END = line("");

    private Frames() {}

    static byte[] line(String text) {
        return (text + "\r\n").getBytes(StandardCharsets.UTF_8);
    }

    /** The caller has checked the names and values. */
    static byte[] headerBlock(Map<String, String> headers) {
        if (headers.isEmpty()) {
            return EMPTY;
        }
        StringBuilder lines = new StringBuilder("NATS/1.0\r\n");
        headers.forEach(
                (name, value) -> lines.append(name).append(": ").append(value).append("\r\n"));
        return line(lines.toString());
    }

    /** The reply subject can be null. */
    static byte[] publish(String subject, String replyTo, byte[] headerBlock, byte[] payload) {
        String subjects = replyTo == null ? subject : subject + " " + replyTo;
        int size = headerBlock.length + payload.length;
        byte[] start =
                headerBlock.length == 0
                        ? line("PUB " + subjects + " " + size)
                        : line("HPUB " + subjects + " " + headerBlock.length + " " + size);
        return ByteBuffer.allocate(start.length + size + END.length)
                .put(start)
                .put(headerBlock)
                .put(payload)
                .put(END)
                .array();
    }
}
