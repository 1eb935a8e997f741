package mq9;

import java.io.IOException;
import java.io.InputStream;
import java.nio.file.Path;
import java.util.Objects;

/**
 * A file as the result of a task: {@code return ResultFile.of(path)}. The worker sends it after the
 * end of the function, and the caller reads it with {@link Task#saveResult} or {@link
 * Task#openResult}. If the worker cannot read it, the task fails.
 */
public final class ResultFile {
    private final Path file;
    private final InputStream stream;

    private ResultFile(Path file, InputStream stream) {
        this.file = file;
        this.stream = stream;
    }

    /** The content of this file, which must still exist after the end of the function. */
    public static ResultFile of(Path file) {
        return new ResultFile(Objects.requireNonNull(file, "file"), null);
    }

    /** The rest of this stream. The function must leave it open: the worker closes it. */
    public static ResultFile of(InputStream stream) {
        return new ResultFile(null, Objects.requireNonNull(stream, "stream"));
    }

    InputStream open() throws IOException {
        return stream == null ? Upload.open(file) : stream;
    }

    /** Closes the stream, also if the worker has not sent it. */
    void close() {
        try {
            if (stream != null) {
                stream.close();
            }
        } catch (IOException | RuntimeException failure) { // the stream belongs to the program
            Connection.log(
                    "cannot close the stream of a result: " + failure.getClass().getName(), null);
        }
    }
}
