package mq9;

import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.stream.Stream;

/** The words with which people say yes and no. They are those of mq9/protocol/consent.py. */
final class Consent {
    private static final Set<String> YES =
            Set.of("yes", "y", "true", "approve", "approved", "accept", "accepted", "allow");
    private static final Set<String> NO =
            Set.of(
                    "no",
                    "n",
                    "false",
                    "deny",
                    "denied",
                    "reject",
                    "rejected",
                    "refuse",
                    "refused",
                    "decline",
                    "declined");

    private Consent() {}

    /** Returns true for a clear yes, false for a clear no, and null for any other answer. */
    static Boolean in(Object answer) {
        if (!(answer instanceof Map<?, ?> fields)) {
            return meaningOf(answer);
        }
        List<Boolean> meanings =
                Stream.of("approved", "approve")
                        .filter(fields::containsKey)
                        .map(name -> meaningOf(fields.get(name)))
                        .distinct()
                        .toList();
        return meanings.size() == 1 ? meanings.get(0) : null;
    }

    private static Boolean meaningOf(Object answer) {
        if (!(answer instanceof String text)) {
            return answer instanceof Boolean flag ? flag : null;
        }
        String word =
                text.replaceFirst("^\uFEFF", "")
                        .strip()
                        .replaceFirst("[.!]+$", "")
                        .toLowerCase(Locale.ROOT);
        return YES.contains(word) ? Boolean.TRUE : NO.contains(word) ? Boolean.FALSE : null;
    }
}
