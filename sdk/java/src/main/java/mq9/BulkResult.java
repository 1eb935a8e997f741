package mq9;

import java.time.Instant;
import java.util.List;

/**
 * The progress or the result of {@link Commands#taskBulk}.
 *
 * @param total the number of tasks that match the filter
 * @param done how many of them have changed
 * @param failed how many could not be changed
 * @param failures the first 20 of those
 */
public record BulkResult(long total, long done, long failed, List<Failure> failures) {
    private static final AddedFields<BulkResult, Instant> STARTED = new AddedFields<>(null);

    /**
     * When the operation began; null except for {@code accept} and {@code run}. As {@link
     * TaskListOptions#until}, it limits them to the pauses that a dry run has counted.
     */
    public Instant started() {
        return STARTED.of(this);
    }

    /**
     * A task that could not be changed.
     *
     * @param task its id
     * @param code as in {@link Mq9Exception#code}
     * @param error the reason
     */
    public record Failure(String task, String code, String error) {}

    static BulkResult from(String idPrefix, Fields reply) {
        List<Failure> failures =
                reply.list("failures").stream()
                        .map(each ->
                                new Failure(
                                        idPrefix + each.text("task"),
                                        each.text("code"),
                                        each.text("error")))
                        .toList();
        BulkResult result =
                new BulkResult(
                        reply.number("total"),
                        reply.number("done"),
                        reply.number("failed"),
                        failures);
        return STARTED.attach(result, reply.timeMs("started_ms"));
    }
}
