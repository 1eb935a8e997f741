package mq9;

/** Limits the agents that the broker selects for a capability. */
public final class AgentFilter extends Options<AgentFilter> {
    /** Only agents that this user has registered. */
    public AgentFilter owner(String user) {
        return set("owner", user);
    }

    /** Only agents whose card has a signature that the broker trusts. */
    public AgentFilter verified(boolean value) {
        return set("verified", value ? true : null);
    }
}
