package mq9;

import java.io.IOException;
import java.io.InputStream;
import java.nio.channels.Channels;
import java.nio.channels.FileChannel;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.nio.file.StandardOpenOption;
import java.security.MessageDigest;
import java.util.Arrays;
import java.util.Base64;
import java.util.HexFormat;
import java.util.Map;
import java.util.Objects;
import javax.crypto.Cipher;

/**
 * The content of an object as a stream, which requests a few parts ahead. It checks the size and
 * the hash before it returns the last part, so that a reader that stops after the last byte gets
 * the error too.
 */
final class Download extends InputStream {
    private static final int LOAD_BYTES_MAX =
            256 * 1024 * 1024; // of content that the client decodes for the program

    private final Commands client;
    private final ObjectReference reference;
    private final Transfers<byte[]> transfers;
    private final MessageDigest digest = Bytes.newSha256();
    private long requested; // parts
    private long received; // parts
    private long size;
    private byte[] part = {};
    private int position; // in the part
    private RuntimeException failure; // after it, a part is missing
    private boolean isClosed;

    Download(Commands client, ObjectReference reference) {
        this.client = client;
        this.reference = reference;
        this.transfers = new Transfers<>(client.connection);
    }

    /** Throws if the content is too large for {@code load}. */
    static void checkSize(ObjectReference reference, String alternative) {
        if (reference.size() > LOAD_BYTES_MAX) {
            throw Mq9Exception.tooLarge(
                    "the content has "
                            + reference.size()
                            + " bytes, and the client loads up to "
                            + LOAD_BYTES_MAX
                            + "; read it with "
                            + alternative);
        }
    }

    /** The whole content. {@code alternative} names the methods for larger content. */
    static byte[] load(Commands client, ObjectReference reference, String alternative) {
        checkSize(reference, alternative);
        try (Download download = new Download(client, reference)) {
            byte[] content = {};
            while (download
                    .advance()) { // the array grows with the parts, because the sender could lie
                // about the size
                if (download.size > content.length) {
                    content =
                            Arrays.copyOf(
                                    content, (int) Math.min(reference.size(), 2 * download.size));
                }
                int length = download.part.length;
                System.arraycopy(download.part, 0, content, (int) download.size - length, length);
            }
            return content;
        }
    }

    /**
     * Writes a stream to a file, and closes it. The file is replaced only by complete content that
     * is on the disk.
     */
    static void save(InputStream content, Path file) throws IOException {
        Path temporary = file.resolveSibling(".mq9-" + Wire.randomHex(8) + ".tmp");
        try (content) {
            try (FileChannel output =
                    FileChannel.open(
                            temporary, StandardOpenOption.CREATE_NEW, StandardOpenOption.WRITE)) {
                content.transferTo(Channels.newOutputStream(output));
                output.force(false);
            }
            Files.move(temporary, file, StandardCopyOption.ATOMIC_MOVE);
        } finally {
            Files.deleteIfExists(temporary);
        }
    }

    @Override
    public int read() throws IOException {
        return hasBytes() ? part[position++] & 0xFF : -1;
    }

    @Override
    public int read(byte[] target, int offset, int length) throws IOException {
        Objects.checkFromIndexSize(offset, length, target.length);
        if (length == 0) {
            return 0;
        }
        if (!hasBytes()) {
            return -1;
        }
        int count = Math.min(length, available());
        System.arraycopy(part, position, target, offset, count);
        position += count;
        return count;
    }

    @Override
    public int available() {
        return part.length - position;
    }

    @Override
    public void close() {
        isClosed = true;
        transfers.cancel();
    }

    private boolean hasBytes() throws IOException {
        if (isClosed) {
            throw new IOException("the stream is closed");
        }
        while (available() == 0) {
            if (!advance()) {
                return false;
            }
        }
        return true;
    }

    /** Waits for the next part. Returns false after the last one. */
    private boolean advance() {
        if (failure != null) {
            throw failure;
        }
        if (received == reference.parts()) {
            return false;
        }
        try {
            while (requested < reference.parts() && !transfers.isFull()) {
                long number = requested++;
                transfers.start(() -> get(number));
            }
            part = checked(transfers.take());
            position = 0;
            return true;
        } catch (RuntimeException missing) {
            failure = missing;
            transfers.cancel();
            throw missing;
        }
    }

    private byte[] checked(byte[] next) {
        size += next.length;
        digest.update(next);
        boolean isLast = ++received == reference.parts();
        if (size > reference.size() || isLast && size < reference.size()) {
            throw ObjectReference.corrupted(
                    "it does not have the " + reference.size() + " bytes of its reference");
        }
        if (isLast
                && !HexFormat.of()
                        .formatHex(digest.digest())
                        .equalsIgnoreCase(reference.sha256())) {
            throw ObjectReference.corrupted("it does not have the SHA-256 of its reference");
        }
        return next;
    }

    private byte[] get(long number) {
        String subject = Wire.subject("OBJECT.GET", reference.mailbox());
        byte[] body = Wire.body(Map.of("id", reference.id(), "part", number));
        Fields reply = Transfers.inTurn(client, () -> client.request(subject, body, Map.of()));
        byte[] data;
        try {
            data = Base64.getDecoder().decode(reply.text("data"));
        } catch (IllegalArgumentException notBase64) {
            throw ObjectReference.corrupted("part " + number + " is not base64");
        }
        return reference.key() == null
                ? data
                : ObjectReference.crypt(Cipher.DECRYPT_MODE, reference.key(), number, data);
    }
}
