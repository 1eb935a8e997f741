package mq9;

import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * The parts of the id of a task or a task group.
 *
 * @param name what the broker calls it
 * @param keyId if it is sealed, the key of its agent; otherwise null
 * @param sealedId if it is sealed, the id of its first message, or the id from which those of a
 *     group follow
 */
record TaskId(String address, String name, String keyId, String sealedId) {
    private static final Pattern NAME =
            Pattern.compile("([^.]+)(?:\\.([0-9a-f]{16})\\.([0-9a-f]{32}))?");

    /** {@code form} is for the text of the error. */
    static TaskId parse(String id, String form) {
        int end = id.lastIndexOf('/');
        Matcher parts = NAME.matcher(id.substring(end + 1));
        if (end < 1 || !parts.matches()) {
            throw Mq9Exception.invalidRequest(id + " is not the id of " + form);
        }
        return new TaskId(id.substring(0, end), parts.group(1), parts.group(2), parts.group(3));
    }

    String text() {
        return address + "/" + name + (keyId == null ? "" : "." + keyId + "." + sealedId);
    }

    /**
     * The id of the first message of a task in a sealed group. So the broker cannot exchange the
     * results of two tasks.
     */
    static String firstId(String sealedId, int index) {
        return Head.idFrom(sealedId + "." + index);
    }
}
