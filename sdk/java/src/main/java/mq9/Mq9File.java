package mq9;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.file.Path;
import java.util.Objects;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * A file anywhere in the input or the result of a task: {@code record Ticket(String subject,
 * Mq9File attachment)}.
 *
 * <p>A received file stays in the broker as long as its task. Put it into another input or result
 * to pass it on without a download.
 */
public final class Mq9File {
    /** Opens content. */
    interface Source {
        InputStream open() throws IOException;
    }

    final ObjectReference reference; // null for a local file
    private final Source source;
    private final long size;
    private final String name;
    private final String mediaType;

    private Mq9File(
            ObjectReference reference, Source source, long size, String name, String mediaType) {
        this.reference = reference;
        this.source = source;
        this.size = size;
        this.name = Objects.requireNonNull(name, "name");
        this.mediaType = Objects.requireNonNull(mediaType, "mediaType");
    }

    /** A local file with its name. The client reads it when it sends the value. */
    public static Mq9File of(Path file) {
        return new Mq9File(
                null, () -> Upload.open(file), -1, String.valueOf(file.getFileName()), "");
    }

    /** A file with this content. */
    public static Mq9File of(byte[] content) {
        return new Mq9File(null, () -> new ByteArrayInputStream(content), content.length, "", "");
    }

    /** The rest of a stream. It can be sent once, and the client then closes it. */
    public static Mq9File of(InputStream content) {
        AtomicBoolean isUsed = new AtomicBoolean();
        Source once =
                () -> {
                    if (isUsed.getAndSet(true)) {
                        throw new IOException("the stream of this file was read before");
                    }
                    return content;
                };
        return new Mq9File(null, once, -1, "", "");
    }

    /** The file for a reference in a decoded value. Throws DATA_DAMAGED. */
    static Mq9File stored(Commands client, Object value) {
        ObjectReference reference = ObjectReference.from(value);
        return new Mq9File(
                reference,
                () -> new Download(client, reference),
                reference.size(),
                reference.name(),
                reference.mediaType());
    }

    /** Returns the same content with another name. */
    public Mq9File withName(String name) {
        return new Mq9File(reference, source, size, name, mediaType);
    }

    /** Returns the same content with a media type, for example {@code application/pdf}. */
    public Mq9File withMediaType(String mediaType) {
        return new Mq9File(reference, source, size, name, mediaType);
    }

    /** The name, or an empty text. The sender has chosen it, so do not use it as a path. */
    public String name() {
        return name;
    }

    /** The media type, or an empty text. */
    public String mediaType() {
        return mediaType;
    }

    /** The size in bytes; -1 for a local path or stream. */
    public long size() {
        return size;
    }

    /** The content as a stream. {@link Message#open} describes its errors. */
    public InputStream open() throws IOException {
        return source.open();
    }

    /** The whole content. Of a received file, this loads up to 256 MiB. */
    public byte[] read() throws IOException {
        if (reference != null) {
            Download.checkSize(reference, "open() or save(path)");
        }
        try (InputStream content = open()) {
            return content.readAllBytes();
        }
    }

    /**
     * Writes the content to a file. It creates or replaces the file only when the content is
     * complete and checked.
     */
    public void save(Path file) throws IOException {
        Download.save(open(), file);
    }
}
