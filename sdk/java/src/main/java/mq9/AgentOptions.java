package mq9;

import java.util.Map;

/** The options of {@link Client#agent(String, String, AgentOptions)}. */
public final class AgentOptions extends Options<AgentOptions> {
    /** The address of its mailbox; by default, it is made from the name. */
    public AgentOptions mailbox(String address) {
        return set("mailbox", address);
    }

    /** The name of an earlier version, which is excluded with this agent as its successor. */
    public AgentOptions replaces(String name) {
        return set("replaces", name);
    }

    /** Routing forgets the agent as soon as it stops. For experiments and previews. */
    public AgentOptions temporary(boolean isTemporary) {
        return set("temporary", isTemporary);
    }

    /** More fields for the registry, for example {@code tags}. */
    public AgentOptions card(Map<String, ?> fields) {
        return set("card", fields);
    }

    /**
     * The agent key: only programs with the same key can run the agent and read its mailbox. By
     * default, it is in the environment variable MQ9_AGENT_KEY, or in a file that all programs of
     * this user on this machine share.
     */
    public AgentOptions key(String key) {
        return set("key", key);
    }

    /**
     * The limits of its mailbox, for example {@code keyLimit}. Each start sets them, and keeps the
     * other settings.
     */
    public AgentOptions settings(MailboxSettings settings) {
        return set("settings", settings);
    }
}
