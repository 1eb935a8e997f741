package mq9;

import io.nats.client.impl.SocketDataPortWithWriteTimeout;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;

/**
 * Hides the headers of the messages of a window from jnats, which stops reading for ever after a header that is not ASCII.
 *
 * <p>Only these messages have a reply subject. The socket of jnats changes their line from {@code HMSG subject sid reply
 * headers total} to {@code MSG subject sid reply total}. So their data begins with the header block.
 */
final class RawHeaders {
    /** jnats loads the socket by its name. This fails if its class loader does not see mq9: then there are no windows. */
    static final boolean IS_AVAILABLE = isVisible();

    private static final int WORDS_WITH_REPLY = 6;

    private RawHeaders() {}

    private static boolean isVisible() {
        try {
            return Class.forName(Port.class.getName(), false, io.nats.client.Options.class.getClassLoader())
                    == Port.class;
        } catch (ClassNotFoundException invisible) {
            return false;
        }
    }

    /** The socket of one connection. It is public only for jnats. */
    public static final class Port extends SocketDataPortWithWriteTimeout {
        private byte[] rest = {}; // the beginning of a line whose end has not arrived
        private long contentBytes; // of the current message, which have not arrived

        @Override
        public void upgradeToSecure() throws IOException {
            if (rest.length > 0 || contentBytes > 0) { // this data is not protected
                throw new IOException("the server has sent data between INFO and the TLS handshake");
            }
            super.upgradeToSecure();
        }

        @Override
        public int read(byte[] data, int offset, int length) throws IOException {
            if (rest.length >= length) {
                throw new IOException("this is no NATS server");
            }
            System.arraycopy(rest, 0, data, offset, rest.length);
            int count = super.read(data, offset + rest.length, length - rest.length);
            return count < 0 ? count : convert(data, offset, offset + rest.length + count) - offset;
        }

        /** Changes the data in its place. Returns its new end. */
        private int convert(byte[] data, int start, int end) throws IOException {
            int from = start;
            int to = start;
            while (true) {
                int count = (int) Math.min(contentBytes, end - from);
                System.arraycopy(data, from, data, to, count);
                from += count;
                to += count;
                contentBytes -= count;
                int lineEnd = from;
                while (lineEnd < end && data[lineEnd] != '\n') {
                    lineEnd++;
                }
                if (lineEnd == end) {
                    rest = Arrays.copyOfRange(data, from, end);
                    return to;
                }
                String line = new String(data, from, lineEnd + 1 - from, StandardCharsets.ISO_8859_1);
                byte[] converted = onLine(line).getBytes(StandardCharsets.ISO_8859_1);
                System.arraycopy(converted, 0, data, to, converted.length);
                from = lineEnd + 1;
                to += converted.length;
            }
        }

        /** The line for jnats, which is never longer. */
        private String onLine(String line) throws IOException {
            if (!line.startsWith("MSG ") && !line.startsWith("HMSG ")) {
                return line;
            }
            int last = line.lastIndexOf(' ');
            try {
                contentBytes = Integer.toUnsignedLong(Integer.parseUnsignedInt(
                                line.substring(last + 1).trim()))
                        + "\r\n".length();
            } catch (NumberFormatException invalid) {
                throw new IOException("a message has a wrong size", invalid);
            }
            // A NATS server can write two spaces for an empty reply subject.
            if (line.charAt(0) == 'M' || line.contains("  ") || line.split(" ").length != WORDS_WITH_REPLY) {
                return line;
            }
            return line.substring(1, line.lastIndexOf(' ', last - 1)) + line.substring(last);
        }
    }
}
