package mq9;

import java.time.Instant;
import java.util.Map;

/**
 * Who has answered a question, and when.
 *
 * @param user the authenticated user, or an empty text
 * @param time by the clock of the broker; null if the stored answer has no record
 * @param onBehalfOf the person for whom that user says it has answered, or an empty text. Nobody
 *     has checked it
 * @param isDefault the deadline of the question has given the answer
 */
public record Answered(String user, Instant time, String onBehalfOf, boolean isDefault) {
    /** The broker adds it to an answer, with the record as JSON. */
    static final String HEADER = "mq9-answered";

    /**
     * Contains the record in the value of a row. Callers of release 0.10 ignore this key, and would
     * show a value with an unknown one as the answer itself.
     */
    static final String FIELD = "types";

    /** Contains the record in the marks of a snapshot. */
    static final String MARK = "answered";

    /** A TASK.GET whose reply has {@code answers} only if all brokers keep these records. */
    static final Map<String, Object> PROBE = Map.of("limit", 0, "answers", true);

    static Answered from(Fields record) {
        return new Answered(
                record.text("user"),
                record.timeMs("time_ms"),
                record.text("on_behalf_of"),
                record.flag("default"));
    }

    /** The record for the value of an answer's row. */
    static Answered ofAnswer(Fields value) {
        return value.has(FIELD)
                ? from(value.object(FIELD))
                : new Answered("", null, "", value.flag("default"));
    }
}
