package mq9;

import io.nats.client.AuthHandler;
import io.nats.client.NKey;
import io.nats.client.Nats;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.InvalidPathException;
import java.nio.file.Path;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Files with the key of a NATS user: {@code .creds}, as nsc writes them, or only the seed of an
 * nkey.
 */
final class Credentials {
    private static final Pattern SEED = Pattern.compile("(?m)^[\\t ]*(SU[A-Z2-7]{56})[\\t ]*$");
    // `{"` in base64.
    private static final Pattern JWT = Pattern.compile("(?m)^[\\t ]*(eyJ[\\w.=-]+)[\\t ]*$");

    private Credentials() {}

    /** The key with which the client proves who it is. */
    static AuthHandler handler(String path) {
        String text = read(path);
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
        throw Mq9Exception.invalidRequest(
                path + " contains no seed of a NATS user, which begins with SU");
    }

    /**
     * Keys have only ASCII characters, so this also reads UTF-16 and files with a byte-order mark.
     */
    private static String read(String path) {
        try {
            String text =
                    new String(Files.readAllBytes(Path.of(path)), StandardCharsets.ISO_8859_1);
            return text.replaceAll("[^\\r\\n\\t -~]", "");
        } catch (IOException | InvalidPathException failure) {
            throw Mq9Exception.invalidRequest("cannot read " + path + ": " + failure);
        }
    }
}
