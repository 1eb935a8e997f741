package mq9;

import java.time.Instant;

/**
 * Whether a client is connected, and why it was not. {@link Client#health} returns it, and {@link
 * ConnectOptions#onConnection} reports its changes.
 *
 * @param state a move to another broker is no disconnect
 * @param server the URL of the broker without credentials, or null unless the client is connected
 * @param since when the state began
 * @param lastError why the last connection ended or the last dial failed, or null. It stays after a
 *     reconnect
 * @param reconnects how often the client has connected again after it had lost its connection
 */
public record ConnectionHealth(
        State state, String server, Instant since, String lastError, long reconnects) {
    /** The states of a client. */
    public enum State {
        /** The client has logged in at a broker. */
        CONNECTED,
        /** The client has lost its connection, and dials. Calls wait until their deadline. */
        RECONNECTING,
        /** The program has closed it, or it has used up its reconnect attempts. This is final. */
        CLOSED
    }

    /** Whether the client is connected, for a readiness probe. */
    public boolean isConnected() {
        return state == State.CONNECTED;
    }
}
