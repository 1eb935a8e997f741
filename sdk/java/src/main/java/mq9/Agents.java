package mq9;

import java.util.AbstractList;
import java.util.List;
import java.util.Map;

/**
 * One page of agents.
 *
 * @param agents the agents, the best match first
 * @param total the number of matching agents of all pages
 */
public record Agents(List<Map<String, Object>> agents, long total) {
    /** Whether a broker or another cluster did not reply in time, so that agents can be missing. */
    public boolean partial() {
        return agents
                instanceof
                PartialList; // another component would break the record patterns of programs
    }

    /** Returns the same page, marked as partial. */
    Agents asPartial() {
        return new Agents(new PartialList(agents), total);
    }

    private static final class PartialList extends AbstractList<Map<String, Object>> {
        private final List<Map<String, Object>> agents;

        PartialList(List<Map<String, Object>> agents) {
            this.agents = agents;
        }

        @Override
        public Map<String, Object> get(int index) {
            return agents.get(index);
        }

        @Override
        public int size() {
            return agents.size();
        }
    }
}
