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
    static TaskQuestion from(Fields item) {
        Map<String, Object> fields = item.plain();
        return new TaskQuestion(
                item.text("id"),
                fields.get("question"),
                item.text("agent"),
                fields.get("choices") instanceof List<?> choices ? choices : List.of(),
                item.text("type"),
                fields.get("default"),
                item.timeMs("deadline_ms"));
    }
}
