package mq9;

import java.io.ByteArrayInputStream;
import java.io.FilterInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.SequenceInputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.MessageDigest;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.Map;
import java.util.function.Supplier;
import javax.crypto.Cipher;

/**
 * Stores content as one object in a mailbox, in parts and with bounded memory. {@link Download}
 * reads it.
 */
final class Upload {
    static final int PART_BYTES_MAX = 512 * 1024;
    private static final long OBJECT_BYTES_MAX = 4L << 30; // the broker accepts no more

    private final Commands client;
    private final String mailAddress;
    private final String id = Wire.randomHex(16);
    private final byte[] key; // null for plain content
    private final TaskLink task;

    /**
     * {@code task} is the running task that needs the upload, or null. Its parts may use the
     * overdraft of a limit.
     */
    Upload(Commands client, String mailAddress, boolean isSealed, TaskLink task) {
        this.task = task;
        this.client = client;
        this.mailAddress = mailAddress;
        this.key =
                isSealed
                        ? HexFormat.of().parseHex(Wire.randomHex(ObjectReference.KEY_BYTES))
                        : null;
    }

    /**
     * Content up to this size is an ordinary message. The other half is for headers and the
     * envelope.
     */
    static int inlineBytesMax(Commands client) {
        return (int) Math.min(client.connection.maxPayload() / 2, Integer.MAX_VALUE - 1);
    }

    /** Opens a file. One above the limit is an error before its first part is sent. */
    static InputStream open(Path file) throws IOException {
        checkSize(Files.size(file));
        return Files.newInputStream(file);
    }

    /** The bytes that were read from a stream, and its rest. */
    static InputStream joined(byte[] start, InputStream rest) {
        return new SequenceInputStream(
                new ByteArrayInputStream(start),
                new FilterInputStream(rest) {
                    @Override
                    public void close() {
                        // A SequenceInputStream closes each stream at its end, and this one belongs
                        // to the caller.
                    }
                });
    }

    private static void checkSize(long size) {
        if (size > OBJECT_BYTES_MAX) {
            throw Mq9Exception.tooLarge(
                    "the content has more than " + OBJECT_BYTES_MAX + " bytes, which is the limit");
        }
    }

    /**
     * Reads the stream to its end, and returns when all parts are durable.
     *
     * @param type see {@link ObjectReference}
     */
    ObjectReference store(InputStream content, String type) throws IOException {
        int partBytes = Math.min(PART_BYTES_MAX, inlineBytesMax(client));
        MessageDigest digest = Bytes.newSha256();
        Transfers<Fields> transfers = new Transfers<>(client.connection);
        long size = 0;
        long count = 0;
        try {
            byte[] next = content.readNBytes(partBytes);
            do { // empty content is one empty part
                byte[] part = next;
                long number = count++;
                size += part.length;
                checkSize(size);
                digest.update(part);
                while (transfers.isFull()) {
                    transfers.take();
                }
                transfers.start(() ->
                        send(() ->
                                client.names.with(
                                        mailAddress, address -> put(address, number, part))));
                next = part.length < partBytes ? new byte[0] : content.readNBytes(partBytes);
            } while (next.length > 0);
            while (!transfers.isEmpty()) {
                transfers.take();
            }
        } finally {
            transfers.cancel();
        }
        String sha256 = HexFormat.of().formatHex(digest.digest());
        String mailbox = Wire.publicAddress(client.names.known(mailAddress));
        return new ObjectReference(id, mailbox, size, count, sha256, type, key, "", "");
    }

    /** A received file needs a copy only between a sealed task and a plain one, or clusters. */
    ObjectReference store(Mq9File file) throws IOException {
        String cluster = ObjectReference.clusterOf(mailAddress);
        if (file.reference != null
                && (file.reference.key() == null) == (key == null)
                && ObjectReference.clusterOf(file.reference.mailbox()).equals(cluster)) {
            return file.reference;
        }
        try (InputStream content = file.open()) {
            return store(content, "bytes");
        }
    }

    private Fields send(Supplier<Fields> put) {
        return task == null ? put.get() : task.repeat(lease -> put.get());
    }

    private Fields put(String address, long number, byte[] part) {
        String subject = Wire.subject("OBJECT.PUT", address);
        byte[] data =
                key == null ? part : ObjectReference.crypt(Cipher.ENCRYPT_MODE, key, number, part);
        Map<String, String> headers = new HashMap<>(Map.of(ObjectReference.HEADER, id));
        headers.put("mq9-part", Long.toString(number));
        if (key != null) {
            headers.put(Sealer.SEALED, "part");
        }
        if (task != null) {
            headers.put("mq9-for-task", task.name());
        }
        return Transfers.inTurn(client, () -> client.request(subject, data, headers));
    }
}
