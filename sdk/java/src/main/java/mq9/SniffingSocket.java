package mq9;

import java.io.IOException;
import java.io.PushbackInputStream;
import java.net.Socket;
import java.net.SocketTimeoutException;
import java.time.Duration;

/** A TCP socket that shows how the server begins: with silence, with TLS, or with clear text. */
final class SniffingSocket extends Socket {
    private static final int TLS_ALERT = 21;
    private static final int TLS_HANDSHAKE = 22;

    private PushbackInputStream input;
    private int firstByte = -1;

    /** Waits for data, and leaves it unread. */
    boolean staysSilent(Duration time) throws IOException {
        setSoTimeout((int) time.toMillis());
        try {
            int next = getInputStream().read();
            if (next >= 0) {
                input.unread(next);
            }
            return false;
        } catch (SocketTimeoutException silent) {
            return true;
        } finally {
            setSoTimeout(0);
        }
    }

    boolean beganWithClearText() {
        return firstByte >= 0 && firstByte != TLS_ALERT && firstByte != TLS_HANDSHAKE;
    }

    @Override
    public PushbackInputStream getInputStream() throws IOException {
        if (input == null) {
            input =
                    new PushbackInputStream(super.getInputStream()) {
                        @Override
                        public int read(byte[] data, int offset, int length) throws IOException {
                            int count = super.read(data, offset, length);
                            if (firstByte < 0 && count > 0) {
                                firstByte = Byte.toUnsignedInt(data[offset]);
                            }
                            return count;
                        }
                    };
        }
        return input;
    }
}
