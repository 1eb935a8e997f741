package mq9;

import java.time.Instant;

/**
 * One run of a task. Only a client that may read the mailbox gets the worker and the traceback.
 *
 * @param attempt its number
 * @param worker the host and the process
 * @param started when the worker got the task
 * @param ended when the run ended, or null
 * @param outcome how it ended
 * @param reason why it has failed
 * @param traceback the stack trace of the failure
 */
public record TaskAttempt(
        int attempt,
        String worker,
        Instant started,
        Instant ended,
        String outcome,
        String reason,
        String traceback) {
    static TaskAttempt from(Fields item) {
        return new TaskAttempt(
                (int) item.number("attempt"),
                item.text("worker"),
                item.timeMs("started_ms"),
                item.timeMs("ended_ms"),
                item.text("outcome"),
                item.text("reason"),
                item.text("traceback"));
    }
}
