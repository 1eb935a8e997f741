package mq9;

import java.time.Instant;
import java.util.List;
import java.util.Map;

/**
 * An open question of a task or one of its subtasks.
 *
 * @param id for {@link Task#answer(Object, String)}
 * @param value what the worker asks
 * @param agent the name of the agent that asks, or an empty text
 * @param choices the permitted answers; empty if there is no such list
 * @param type the type of the answer, or an empty text
 * @param defaultAnswer the answer at the deadline, or null
 * @param deadline when the question ends, or null
 */
public record TaskQuestion(
        String id,
        Object value,
        String agent,
        List<?> choices,
        String type,
        Object defaultAnswer,
        Instant deadline) {
    private static final AddedFields<TaskQuestion, List<String>> APPROVERS =
            new AddedFields<>(List.of());
    private static final AddedFields<TaskQuestion, String> REFUSAL = new AddedFields<>("");

    /** The users and groups who may answer; empty if the question does not name any. */
    public List<String> approvers() {
        return APPROVERS.of(this);
    }

    /** Why the worker has refused the previous answer, or an empty text. */
    public String refusal() {
        return REFUSAL.of(this);
    }

    /** The question of a sealed task, without the fields that only the broker vouches for. */
    TaskQuestion opened(Object content, String asker) {
        return new TaskQuestion(id, content, asker, List.of(), "", null, deadline)
                .with(approvers(), refusal());
    }

    private TaskQuestion with(List<String> approvers, String refusal) {
        return REFUSAL.attach(APPROVERS.attach(this, List.copyOf(approvers)), refusal);
    }

    static TaskQuestion from(Fields item) {
        Map<String, Object> fields = item.plain();
        return new TaskQuestion(
                        item.text("id"),
                        fields.get("question"),
                        item.text("agent"),
                        fields.get("choices") instanceof List<?> choices ? choices : List.of(),
                        item.text("type"),
                        fields.get("default"),
                        item.timeMs("deadline_ms"))
                .with(item.items("approvers", String.class), item.text("refusal"));
    }
}
