package mq9;

import java.time.Instant;
import java.util.HexFormat;
import java.util.Map;
import java.util.Random;
import java.util.Set;
import java.util.UUID;
import java.util.function.Function;

/**
 * Records the decisions of the explicit forms. Each one is a step whose work belongs to the client.
 * docs/design/replay.md#explicit-forms has their rows.
 */
final class Decisions {
    /** The suffix of the first row of a fan-out or a timeout. */
    static final String START = ":start";

    /** The suffix of the rows that record which items have completed. */
    static final String DONE = ":done";

    /** The decisions that only record a time, an id or a random seed. */
    static final Set<String> VALUE_NAMES = Set.of("mq9:now", "mq9:uuid", "mq9:random");

    private static final int ID_DIGITS = 12;
    private static final int SEED_BYTES = 16;

    private Decisions() {}

    /**
     * Whether the forms can store rows. They cannot inside a step, or for a message that is no
     * task.
     */
    static boolean canRecord(Run run) {
        return run.link.hasTask() && run.step() == null;
    }

    /** Throws INVALID_REQUEST unless the name leaves space for the suffixes of its rows. */
    static void checkFormName(String name, String call) {
        CallNames.checkName(name, call);
        int bytesMax = CallNames.NAME_BYTES_MAX - START.length();
        if (Bytes.utf8(name).length > bytesMax) {
            throw Mq9Exception.invalidRequest(
                    "the name of `" + call + "` can have " + bytesMax + " bytes");
        }
    }

    /**
     * Returns the recorded decision, or else records the JSON that {@code choose} returns. That
     * gets an id which no other call of the task has.
     */
    static Object decide(Run run, String name, Function<String, Object> choose) {
        if (!canRecord(run)) {
            return Json.normalized(choose.apply(name), name);
        }
        run.becomeDurable();
        return run.perform(
                run.describeDecision(name, CallNames.NO_INPUT),
                opened -> {
                    if (opened.isNew) {
                        opened.beginNewWork();
                        Object result =
                                choose.apply(run.stableKey(opened.label()).substring(0, ID_DIGITS));
                        run.waits.run(() ->
                                opened.end(
                                        opened.label().row(Row.STEP, Row.valueOf(result, name))));
                    }
                    return opened.value().map().get("result");
                });
    }

    /** The time of the task: that of its broker, except that a sealed task trusts none. */
    static long clockMs(Run run) {
        return run.link.isSealed() ? System.currentTimeMillis() : run.store.nowMs();
    }

    /**
     * Returns the time of the task, and first asks the broker for it if no reply has told it to
     * this run.
     */
    static long synchronizedClockMs(Run run) {
        TaskLink link = run.link;
        if (link.hasTask() && !link.isSealed() && !run.store.hasClock) {
            run.store.onReply(
                    run.waits.work(() -> link.read("TASK.STEPS", link.name(), Map.of("limit", 1))));
        }
        return clockMs(run);
    }

    static Instant now(Run run) {
        return Instant.ofEpochMilli((Long) decide(run, "mq9:now", id -> synchronizedClockMs(run)));
    }

    static UUID uuid(Run run) {
        return UUID.fromString(
                (String) decide(run, "mq9:uuid", id -> UUID.randomUUID().toString()));
    }

    /** The specification of Java fixes the algorithm of this class. */
    static Random random(Run run) {
        String seed = (String) decide(run, "mq9:random", id -> Wire.randomHex(SEED_BYTES));
        return new Random(HexFormat.fromHexDigitsToLong(seed, 0, 2 * Long.BYTES));
    }
}
