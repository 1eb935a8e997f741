package mq9;

import java.math.BigDecimal;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/**
 * Gives a replay the decimals that its first run has seen.
 *
 * <p>Release 0.9 has read each fraction of a signal or a subtask's result as a double, so 19.90 was
 * 19.9. This text can be in the names, keys and inputs of recorded calls, which the right digits
 * would run again. So the first such number sets a patch marker, and a task that has passed this
 * point without it keeps its doubles.
 */
final class OlderDecimals {
    private static final String MARKER = "mq9 exact decimals";

    private OlderDecimals() {}

    /** An exact value, or its copy with doubles. */
    static Object asFirstSeen(Object exact, Run run) {
        Object rounded = withDoubles(exact);
        boolean isReplayed = run.step() == null && !run.link.ended.isSet();
        if (exact == null || exact.equals(rounded) || !isReplayed) {
            return exact;
        }
        String marker = CallNames.storedName(run.secret, MARKER);
        return run.dispatcher.with(replay -> replay.patched(marker)) ? exact : rounded;
    }

    private static Object withDoubles(Object value) {
        if (value instanceof Map<?, ?> fields) {
            Map<Object, Object> copy = new LinkedHashMap<>(fields);
            copy.replaceAll((name, item) -> withDoubles(item));
            return copy;
        }
        if (value instanceof List<?> items) {
            List<Object> copy = new ArrayList<>(items);
            copy.replaceAll(OlderDecimals::withDoubles);
            return copy;
        }
        return value instanceof BigDecimal decimal ? (Object) decimal.doubleValue() : value;
    }
}
