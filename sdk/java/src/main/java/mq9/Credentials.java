package mq9;

import io.nats.client.AuthHandler;
import io.nats.client.NKey;
import io.nats.client.Nats;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.InvalidPathException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Reads credentials from their files and functions. Nothing is cached, because a credential can be
 * replaced while the program runs.
 */
final class Credentials {
    private static final Pattern SEED = Pattern.compile("(?m)^[\\t ]*(SU[A-Z2-7]{56})[\\t ]*$");
    // `{"` in base64.
    private static final Pattern JWT = Pattern.compile("(?m)^[\\t ]*(eyJ[\\w.=-]+)[\\t ]*$");
    private static final String BYTE_ORDER_MARK = "\uFEFF";

    /** The contents of pipes by their paths, because a pipe can be read only once. */
    private static final Map<String, byte[]> PIPES = new ConcurrentHashMap<>();

    /** A credential is missing or invalid. The text names its source, and never the secret. */
    static final class Unreadable extends IOException {
        Unreadable(String text) {
            this(text, null);
        }

        Unreadable(String text, Throwable cause) {
            super(text, cause);
        }

        static Unreadable ofSlowSupplier() {
            return new Unreadable("the token function has not returned in time");
        }
    }

    private Credentials() {}

    /** The token in a file, without surrounding white space. */
    static String token(String path) throws Unreadable {
        return required(text(path).strip(), "the token file " + path + " is empty");
    }

    /** The token of a function. That runs in another thread, which the timeout interrupts. */
    static String token(Callable<String> supplier, Duration timeout) throws Unreadable {
        Future<String> call = Connection.EXECUTOR.submit(supplier);
        try {
            String token = call.get(timeout.toNanos(), TimeUnit.NANOSECONDS);
            return required(
                    token == null ? "" : withoutByteOrderMark(token).strip(),
                    "the token function has returned an empty token");
        } catch (ExecutionException failure) {
            Throwable cause = failure.getCause();
            throw new Unreadable("the token function has failed: " + Wire.describe(cause), cause);
        } catch (TimeoutException late) {
            throw Unreadable.ofSlowSupplier();
        } catch (InterruptedException interrupt) {
            throw Event.interrupted();
        } finally {
            call.cancel(true);
        }
    }

    /** The password in a file, without the final line end. Spaces can belong to a password. */
    static String password(String path) throws Unreadable {
        String password = text(path).replaceFirst("\\r?\\n\\z", "");
        return required(password, "the password file " + path + " is empty");
    }

    /** The key of a NATS user in a {@code .creds} file, or in a file with only a seed. */
    static AuthHandler userKey(String path) throws Unreadable {
        String text = asciiIn(bytes(path));
        Matcher seed = SEED.matcher(text);
        Matcher jwt = JWT.matcher(text);
        try {
            if (seed.find()) {
                char[] key = seed.group(1).toCharArray();
                NKey.fromSeed(key).clear();
                return Nats.staticCredentials(jwt.find() ? jwt.group(1).toCharArray() : null, key);
            }
        } catch (IllegalArgumentException invalid) {
            // The checksum is wrong.
        }
        throw new Unreadable(path + " contains no seed of a NATS user, which begins with SU");
    }

    /** Keys have only ASCII characters, so this also reads UTF-16 and a byte-order mark. */
    static String asciiIn(byte[] content) {
        return new String(content, StandardCharsets.ISO_8859_1).replaceAll("[^\\r\\n\\t -~]", "");
    }

    static byte[] bytes(String path) throws Unreadable {
        byte[] known = PIPES.get(path);
        if (known != null) {
            return known;
        }
        try {
            Path file = Path.of(path);
            boolean isPipe = !Files.isRegularFile(file);
            byte[] content = Files.readAllBytes(file);
            if (isPipe && content.length > 0) {
                PIPES.put(path, content);
            }
            return content;
        } catch (IOException | InvalidPathException failure) {
            throw new Unreadable("cannot read " + path + ": " + failure, failure);
        }
    }

    private static String text(String path) throws Unreadable {
        String text = TextFiles.decode(bytes(path));
        if (text == null) {
            throw new Unreadable("cannot read " + path + ": " + TextFiles.ADVICE);
        }
        return text;
    }

    private static String withoutByteOrderMark(String text) {
        return text.startsWith(BYTE_ORDER_MARK) ? text.substring(1) : text;
    }

    private static String required(String secret, String problem) throws Unreadable {
        if (secret.isEmpty()) {
            throw new Unreadable(problem);
        }
        return secret;
    }
}
