package mq9;

import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.Map;

/**
 * The state of a task group.
 *
 * @param count the number of its tasks
 * @param sent the number of those that the broker has
 * @param states the number of tasks in each state that has any
 * @param ended whether no more tasks will end
 * @param canceled whether somebody has canceled the group
 */
public record TaskGroupStatus(
        int count, int sent, Map<String, Integer> states, boolean ended, boolean canceled) {
    static TaskGroupStatus from(Fields reply) {
        Fields counts = reply.object("states");
        Map<String, Integer> states = new LinkedHashMap<>();
        counts.map().keySet().forEach(state -> states.put(state, (int) counts.number(state)));
        return new TaskGroupStatus(
                (int) reply.number("count"),
                (int) reply.number("sent"),
                Collections.unmodifiableMap(states),
                reply.flag("ended"),
                reply.flag("canceled"));
    }
}
