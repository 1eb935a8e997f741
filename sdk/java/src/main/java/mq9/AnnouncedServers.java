package mq9;

/**
 * Whether the client uses the addresses that brokers announce: for failover, and to move to the
 * broker of its mailboxes.
 */
public enum AnnouncedServers {
    /**
     * Use the announced addresses only if the configured address leads directly to a broker,
     * without a load balancer or a tunnel.
     */
    AUTO,
    /** Always. */
    FOLLOW,
    /** Never use the announced addresses. */
    IGNORE
}
