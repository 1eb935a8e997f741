package mq9;

import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.Set;

/**
 * Something that the function of a task has stored: one item of {@link Task#steps}.
 *
 * @param number its position
 * @param kind {@code step}, {@code failure} (of one try), {@code sleep}, {@code wait} (for a
 *     signal), {@code signal}, {@code answer}, {@code subtask}, {@code result} (of a subtask),
 *     {@code send}, {@code cleanup} or {@code warning} (of a replay)
 * @param name of a sealed task, a hash
 * @param time when it was stored
 * @param attempt the run that has stored it
 * @param duration how long the try has taken
 * @param due when a sleep, a wait or the pause after a failure ends, or null
 * @param error why a try has failed, or an empty text
 * @param result only for clients that may receive from the mailbox, and not of a sealed task. A
 *     large one is a reference
 */
public record TaskStep(
        long number,
        String kind,
        String name,
        Instant time,
        int attempt,
        Duration duration,
        Instant due,
        String error,
        Object result) {
    private static final Set<String> VALUE_FIELDS =
            Set.of(
                    "result",
                    "bytes",
                    "parts",
                    "default",
                    "id",
                    "reason",
                    "state",
                    "node",
                    "fits",
                    "unfit",
                    "class",
                    "types",
                    "exception",
                    "nested_keys",
                    "subclasses",
                    "base",
                    "candidates",
                    "$sealed");

    private static final AddedFields<TaskStep, Answered> ANSWERED = new AddedFields<>(null);

    /** Who has given the answer in a step of the kind {@code answer}; null without a record. */
    public Answered answered() {
        return ANSWERED.of(this);
    }

    /** Returns the steps, without the rows that only order calls. */
    static List<TaskStep> allIn(Fields reply) {
        return reply.list("steps").stream()
                .filter(item -> !item.text("kind").equals(Row.CALLS))
                .map(TaskStep::from)
                .toList();
    }

    private static TaskStep from(Fields item) {
        TaskStep step =
                new TaskStep(
                        item.number("number"),
                        item.text("kind"),
                        item.text("name"),
                        item.timeMs("time_ms"),
                        (int) item.number("attempt"),
                        Duration.ofMillis(item.number("duration_ms")),
                        item.timeMs("due_ms"),
                        item.text("error"),
                        resultIn(Json.plain(item.map().get("value"))));
        return ANSWERED.attach(step, step.kind.equals(Row.ANSWER) ? answeredIn(item) : null);
    }

    private static Answered answeredIn(Fields item) {
        return item.map().get("value") instanceof Map<?, ?> value
                        && value.get(Answered.FIELD) instanceof Map<?, ?> record
                ? Answered.from(Fields.of(record))
                : null;
    }

    /** A worker without an mq9 client can store a value of any form. */
    private static Object resultIn(Object value) {
        try {
            boolean isKnown =
                    value instanceof Map<?, ?> fields && VALUE_FIELDS.containsAll(fields.keySet());
            return isKnown ? Row.resultIn(Fields.of(value)) : value;
        } catch (IllegalArgumentException | Mq9Exception otherForm) {
            return value;
        }
    }
}
