package mq9;

import java.util.List;

/** Limits the agents that the broker selects for a capability. */
public final class AgentFilter extends Options<AgentFilter> {
    /** Only agents that have all these tags. */
    public AgentFilter tags(String... tags) {
        return set("tags", List.of(tags));
    }

    /**
     * The least confidence, from 0 to 1. If no agent fits so well, the call fails with {@code
     * NO_AGENT}. 0 accepts any similar agent.
     */
    public AgentFilter minConfidence(double threshold) {
        if (Double.isNaN(threshold) || threshold < 0 || threshold > 1) {
            throw Mq9Exception.invalidRequest(
                    "minConfidence must be a number from 0 to 1; it is " + threshold);
        }
        return set("min_confidence", threshold);
    }

    /** If all agents that fit are offline, the request waits in the mailbox of one of them. */
    public AgentFilter waitForOffline(boolean value) {
        return set("wait_for_offline", value ? true : null);
    }

    /** Only agents that this user has registered. */
    public AgentFilter owner(String user) {
        return set("owner", user);
    }

    /** Only agents whose card has a signature that the broker trusts. */
    public AgentFilter verified(boolean value) {
        return set("verified", value ? true : null);
    }
}
