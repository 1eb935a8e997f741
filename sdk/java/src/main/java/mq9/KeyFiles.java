package mq9;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.InvalidPathException;
import java.nio.file.Path;
import java.nio.file.attribute.PosixFilePermission;
import java.security.GeneralSecurityException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Reads a key file and the list of agents. docs/design/encryption.md#keys has the format. No error
 * text contains a key.
 */
final class KeyFiles {
    private static final String PUBLIC = "mq9pub_";
    private static final String PRIVATE = "mq9key_";
    private static final Pattern LINE =
            Pattern.compile("([^\\x00-\\x1f]+?)[ \\t]+(mq9pub_[\\w-]{171}|mq9key_[\\w-]{256})");

    /**
     * Such a value is not the name of a file, which errors show. People also paste a key without
     * its prefix.
     */
    private static final Pattern CONTENT = Pattern.compile("mq9pub_|mq9key_|[\\w-]{171}");

    /** One secret number has this length. */
    private static final Pattern PART_OF_KEY = Pattern.compile("mq9pub_|mq9key_|[\\w-]{43}");

    private static final Set<PosixFilePermission> SHARED =
            Set.of(PosixFilePermission.GROUP_READ, PosixFilePermission.OTHERS_READ);

    private KeyFiles() {}

    /**
     * The lines of {@code key}, followed by those of {@code agents}. Both are a file or its
     * content, and can be empty.
     */
    static List<SealKey> knownKeys(String key, String agents) {
        List<SealKey> keys = new ArrayList<>(read(key, PRIVATE));
        if (keys.stream().anyMatch(each -> !each.name.equals(keys.get(0).name))) {
            throw Mq9Exception.invalidRequest("the lines of a key file must have the same name");
        }
        for (SealKey each : read(agents, PUBLIC)) {
            for (SealKey other : keys) {
                if (Arrays.equals(other.publicBytes, each.publicBytes)
                        && !other.name.equals(each.name)) {
                    throw Mq9Exception.invalidRequest(
                            "one key has two names: "
                                    + Json.write(other.name)
                                    + " and "
                                    + Json.write(each.name));
                }
            }
            keys.add(each);
        }
        return List.copyOf(keys);
    }

    private static boolean hasKey(String text) {
        return CONTENT.matcher(text).find();
    }

    /**
     * Whether the name of a file or of an agent can be a key, also one that is cut or wrapped. An
     * error must not show it.
     */
    static boolean mayBeKey(String name) {
        return PART_OF_KEY.matcher(name).find();
    }

    private static List<SealKey> read(String source, String prefix) {
        if (source.isEmpty()) {
            return List.of();
        }
        boolean isSecret = prefix.equals(PRIVATE);
        String option = isSecret ? "`key`" : "`agents`";
        boolean isContent = hasKey(source);
        String place = isContent ? option : source;
        String text = isContent ? source : readFile(source, prefix, option);
        List<String> lines = text.lines().toList();
        List<SealKey> keys = new ArrayList<>();
        for (int index = 0; index < lines.size(); index++) {
            String line = lines.get(index).replaceFirst("^\uFEFF", "").strip();
            if (!line.isEmpty() && !line.startsWith("#")) {
                keys.add(parse(line, prefix, "line " + (index + 1) + " of " + place));
            }
        }
        if (keys.isEmpty()) {
            throw Mq9Exception.invalidRequest(place + " contains no key");
        }
        if (isSecret && !isContent && isShared(Path.of(source))) {
            Connection.log(
                    "other users can read the key file " + source + ": run `chmod 600` on it",
                    null);
        }
        return keys;
    }

    private static String readFile(String name, String prefix, String option) {
        try {
            return readText(name);
        } catch (Mq9Exception failure) {
            String reason =
                    " is neither a readable text file nor `NAME "
                            + prefix
                            + "...` with a complete key";
            throw mayBeKey(name) ? Mq9Exception.invalidRequest(option + reason) : failure;
        }
    }

    private static boolean isShared(Path file) {
        try {
            return !Collections.disjoint(Files.getPosixFilePermissions(file), SHARED);
        } catch (IOException | UnsupportedOperationException unknown) { // for example on Windows
            return false;
        }
    }

    private static SealKey parse(String line, String prefix, String place) {
        Matcher parts = LINE.matcher(line);
        if (!parts.matches() || hasKey(parts.group(1)) || !parts.group(2).startsWith(prefix)) {
            boolean isMisplaced = prefix.equals(PUBLIC) && line.contains(PRIVATE);
            String hint = isMisplaced ? "; it has a private key, which belongs only in `key`" : "";
            throw Mq9Exception.invalidRequest(
                    place + " is not `NAME " + prefix + "...` with a complete key" + hint);
        }
        try {
            return new SealKey(
                    parts.group(1),
                    Base64.getUrlDecoder().decode(parts.group(2).substring(prefix.length())));
        } catch (GeneralSecurityException corruption) {
            throw Mq9Exception.invalidRequest(place + " has a damaged key");
        }
    }

    private static String readText(String name) {
        byte[] data;
        try {
            data = Files.readAllBytes(Path.of(name));
        } catch (IOException | InvalidPathException failure) {
            throw Mq9Exception.invalidRequest("cannot read " + name + ": " + failure);
        }
        String text = TextFiles.decode(data);
        if (text == null) {
            throw Mq9Exception.invalidRequest(
                    "cannot read " + name + ": it is not a text; " + TextFiles.ADVICE);
        }
        return text;
    }
}
