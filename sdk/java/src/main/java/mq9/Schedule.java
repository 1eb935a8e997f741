package mq9;

import java.time.Duration;
import java.time.Instant;

/**
 * A schedule of a mailbox. It has one of {@code cron}, {@code every} and {@code at}.
 *
 * @param name its name
 * @param cron its cron expression, or an empty text
 * @param every the time between its runs, or zero
 * @param at the time of its only run, or null
 * @param timezone the IANA name of the time zone of {@code cron}
 * @param missed see {@link ScheduleOptions#missed}
 * @param paused whether its runs are stopped
 * @param next the time of the next run, or null
 * @param last the time of the last run, or null
 * @param runs the number of its runs
 * @param problem why the last run has stored nothing, or an empty text
 */
public record Schedule(
        String name,
        String cron,
        Duration every,
        Instant at,
        String timezone,
        String missed,
        boolean paused,
        Instant next,
        Instant last,
        long runs,
        String problem) {
    static final String DEFAULT_NAME = "default";

    private record Overlap(String rule, long skipped) {}

    private static final AddedFields<Schedule, Overlap> OVERLAP =
            new AddedFields<>(new Overlap("allow", 0));

    /** See {@link ScheduleOptions#overlap}. */
    public String overlap() {
        return OVERLAP.of(this).rule;
    }

    /** The number of runs that {@link #overlap} has left out. */
    public long skipped() {
        return OVERLAP.of(this).skipped;
    }

    static Schedule from(Fields fields) {
        Duration sinceEpoch = fields.duration("at");
        Schedule schedule =
                new Schedule(
                        fields.text("name"),
                        fields.text("cron"),
                        fields.duration("every"),
                        sinceEpoch.isZero() ? null : Instant.EPOCH.plus(sinceEpoch),
                        fields.text("timezone"),
                        fields.text("missed"),
                        fields.flag("paused"),
                        fields.timeMs("next_ms"),
                        fields.timeMs("last_ms"),
                        fields.number("runs"),
                        fields.text("problem"));
        String rule = fields.has("overlap") ? fields.text("overlap") : "allow";
        return OVERLAP.attach(schedule, new Overlap(rule, fields.number("skipped")));
    }
}
