package mq9;

import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/**
 * The result of {@link Commands#taskCount}.
 *
 * @param total the number of tasks that match the filter
 * @param states their number in each state
 * @param errors their most frequent errors
 */
public record TaskCount(long total, Map<String, Long> states, List<ErrorGroup> errors) {
    /**
     * Errors that differ only in ids and numbers.
     *
     * @param group for {@link TaskListOptions#errorGroup}
     * @param count the number of tasks
     */
    public record ErrorGroup(String group, long count) {}

    static TaskCount from(Fields reply) {
        Fields counts = reply.object("states");
        Map<String, Long> states = new LinkedHashMap<>();
        counts.map().keySet().forEach(state -> states.put(state, counts.number(state)));
        List<ErrorGroup> errors =
                reply.list("errors").stream()
                        .map(each -> new ErrorGroup(each.text("group"), each.number("count")))
                        .toList();
        return new TaskCount(reply.number("total"), states, errors);
    }
}
