package mq9;

import java.time.Duration;
import java.time.Instant;
import java.util.Map;

/** A sleep of a task: its row fixes the end, so each run waits for the same time. */
final class Sleeps {
    private static final Duration DURATION_MAX = Duration.ofDays(365); // the limit of the broker
    private static final long CLOCK_ERROR_MS = 2000; // between two workers

    private Sleeps() {}

    /**
     * The milliseconds of a time that a task waits. Throws INVALID_REQUEST, which calls it {@code
     * name}.
     */
    static long checkedMs(Duration time, String name) {
        if (time.isNegative() || time.compareTo(DURATION_MAX) > 0) {
            throw Mq9Exception.invalidRequest(
                    name + " can last 0 to " + DURATION_MAX.toDays() + " days; it is " + time);
        }
        return Wire.millis(time);
    }

    static void sleep(Run run, String name, Duration duration) {
        long delayMs = checkedMs(duration, "a sleep");
        sleep(run, name, System.currentTimeMillis() + delayMs, Map.of("delay_ms", delayMs));
    }

    static void sleep(Run run, String name, Instant end) {
        Instant now = Instant.now();
        if (end.isAfter(now)) {
            checkedMs(Duration.between(now, end), "a sleep");
        }
        long endMs = end.isAfter(Instant.EPOCH) ? end.toEpochMilli() : 1;
        sleep(run, name, endMs, Map.of("at_ms", endMs));
    }

    /** The timer of a timeout. The deadline is a time of {@link Decisions#clockMs}. */
    static void untilDeadline(Run run, String name, long deadlineMs) {
        long delayMs = Math.max(deadlineMs - Decisions.clockMs(run), 0);
        sleep(
                run,
                name,
                deadlineMs,
                run.link.isSealed() ? Map.of("delay_ms", delayMs) : Map.of("at_ms", deadlineMs));
    }

    private static void sleep(Run run, String name, long endMs, Map<String, Long> times) {
        CallNames.checkName(name, "sleep");
        run.beginWait("sleep");
        run.becomeDurable();
        Call call = run.describe(Row.SLEEP, name, CallNames.NO_INPUT);
        call.args = Arguments.of(run.secret, "time", CallNames.input(times));
        call.captured = CallNames.digest(run.secret, CallNames.input(times));
        run.perform(
                call,
                opened -> {
                    if (opened.isNew && opened.rows().isEmpty()) {
                        opened.beginNewWork();
                        opened.note(
                                opened.label()
                                        .row(
                                                Row.SLEEP,
                                                run.link.isSealed()
                                                        ? Map.of("end_ms", endMs)
                                                        : null),
                                times);
                    }
                    if (opened.isNew) {
                        awaitEnd(run, opened);
                    }
                    return null;
                });
    }

    private static void awaitEnd(Run run, OpenCall opened) {
        Row row = opened.rows().get(0);
        if (run.isCollecting
                && !row.order
                        .isEmpty()) { // the task has not seen its end. Format 1 does not say this
            opened.beginNewWork();
        }
        long dueMs = row.dueMs;
        if (run.link.isSealed()) { // the broker must not be able to shorten it
            long remainingMs = run.value(row).number("end_ms") - System.currentTimeMillis();
            dueMs = Math.max(dueMs, run.store.nowMs() + remainingMs - CLOCK_ERROR_MS);
        }
        opened.yieldToDeliveryPause(dueMs);
        opened.sleepUntil(dueMs);
        opened.endAt(dueMs, run.isCollecting ? null : Row.calls());
        if (!run.isCollecting && !opened.isTimer()) {
            run.task.spans.onWaitEnded("sleep", opened.call.name, opened.beganMs());
        }
    }
}
