package mq9;

import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.FileAlreadyExistsException;
import java.nio.file.Files;
import java.nio.file.NoSuchFileException;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.nio.file.attribute.FileAttribute;
import java.nio.file.attribute.PosixFilePermissions;
import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * The agent key: programs with the same key run the same agents, and nobody else reads their mail.
 */
final class AgentKey {
    static final String VARIABLE = "MQ9_AGENT_KEY";

    /**
     * File systems in memory, and the layers of containers: their files end with the machine or the
     * container.
     */
    private static final Set<String> TEMPORARY =
            Set.of("aufs", "fuse-overlayfs", "overlay", "ramfs", "tmpfs");

    private static final AtomicBoolean HAS_WARNED =
            new AtomicBoolean(); // one warning is enough for a program

    private AgentKey() {}

    /**
     * The key in the environment, or in the file that all programs of a user share. Creates this
     * file. Without a file that outlives the program, the key is empty. A file that exists and
     * cannot be read is an error.
     */
    static String own() {
        String key = environment(VARIABLE);
        try {
            return key.isEmpty() ? fromFile() : key;
        } catch (IOException failure) {
            if (HAS_WARNED.compareAndSet(false, true)) {
                String effect =
                        "the mailboxes of new agents have no owner, so every client can read them, because there is no "
                                + "agent key. Set "
                                + VARIABLE
                                + " to the same secret text for all programs that run these agents";
                Connection.log(effect, failure);
            }
            return "";
        }
    }

    /** The key, or an empty text if there is none. This creates no file. */
    static String known() {
        String key = environment(VARIABLE);
        return key.isEmpty() ? read(file()) : key;
    }

    private static String environment(String name) {
        String value = System.getenv(name);
        return value == null ? "" : value.strip();
    }

    private static Path file() {
        String settings = environment("XDG_CONFIG_HOME");
        String home =
                environment(
                        "HOME"); // Java may know another one, and clients in other languages use
        // this one
        Path folder =
                settings.isEmpty()
                        ? Path.of(
                                home.isEmpty() ? System.getProperty("user.home") : home, ".config")
                        : Path.of(settings);
        return folder.resolve("mq9").resolve("agent-key");
    }

    private static String fromFile() throws IOException {
        Path file = file();
        String known = read(file);
        if (!known.isEmpty()) {
            return known;
        }
        if (isTemporary(file.getParent())) {
            throw new IOException(file.getParent() + " does not outlive this container or machine");
        }
        create(file);
        return read(file);
    }

    /** An empty text if the file does not exist. */
    private static String read(Path file) {
        String text;
        try {
            text = TextFiles.decode(Files.readAllBytes(file));
        } catch (NoSuchFileException missing) {
            return "";
        } catch (IOException failure) {
            throw Mq9Exception.invalidRequest("cannot read " + file + ": " + failure);
        }
        if (text == null || text.indexOf('\0') >= 0) {
            throw Mq9Exception.invalidRequest("cannot read " + file + ": " + TextFiles.ADVICE);
        }
        return text.strip();
    }

    /** Creates the file with a random key, unless another program is faster. */
    private static void create(Path file) throws IOException {
        Files.createDirectories(file.getParent());
        Path draft = file.resolveSibling(file.getFileName() + "." + Wire.randomHex(8));
        boolean isPosix = file.getFileSystem().supportedFileAttributeViews().contains("posix");
        FileAttribute<?>[] onlyForOwner =
                isPosix
                        ? new FileAttribute<?>[] {
                            PosixFilePermissions.asFileAttribute(
                                    PosixFilePermissions.fromString("rw-------"))
                        }
                        : new FileAttribute<?>[0];
        try {
            Files.createFile(draft, onlyForOwner);
            byte[] line = (Wire.randomHex(32) + "\n").getBytes(StandardCharsets.UTF_8);
            Files.write(draft, line, StandardOpenOption.WRITE, StandardOpenOption.SYNC);
            Files.createLink(file, draft); // unlike `move`, this fails if the file exists
        } catch (FileAlreadyExistsException faster) {
            // Another program has created it.
        } finally {
            Files.deleteIfExists(draft);
        }
    }

    /**
     * Whether a folder, which may not exist yet, ends with the container or the machine. Only Linux
     * says so.
     */
    private static boolean isTemporary(Path folder) throws IOException {
        Path mounts = Path.of("/proc/self/mountinfo");
        if (!Files.isReadable(mounts)) {
            return false;
        }
        Map<Path, String> kinds = new HashMap<>();
        for (String mount : Files.readAllLines(mounts)) {
            String[] parts = mount.split(" - ", 2);
            kinds.put(
                    Path.of(parts[0].split(" ")[4].replace("\\040", " ")), parts[1].split(" ")[0]);
        }
        Path existing = folder.toAbsolutePath().normalize();
        while (!Files.exists(existing)) { // a folder that does not exist is no mount
            existing = existing.getParent();
        }
        Path place = existing.toRealPath();
        while (place != null && !kinds.containsKey(place)) {
            place = place.getParent();
        }
        return place != null && TEMPORARY.contains(kinds.get(place));
    }
}
