package mq9;

/** Connects to a broker, and describes agents. */
public final class Mq9 {
    static final String CAPABILITY = "capability: "; // no address can begin with it

    private Mq9() {}

    /**
     * Connects to the broker in the environment variable {@code MQ9_URL}, or to the one on this
     * machine.
     */
    public static Client connect() {
        return connect(new ConnectOptions());
    }

    /** Connects to the server in MQ9_URL, or to the default one, with options. */
    public static Client connect(ConnectOptions options) {
        return connect(Environment.variable("MQ9_URL", Environment.DEFAULT_URL), options);
    }

    /** Connects to one URL, or to one of several URLs separated by commas. */
    public static Client connect(String servers) {
        return connect(servers, new ConnectOptions());
    }

    /**
     * Connects to one URL, or to one of several URLs separated by commas. Afterwards, the client
     * reconnects automatically.
     *
     * @throws Mq9Exception.UnavailableError if no server answers
     * @throws Mq9Exception.Forbidden if a server rejects the credentials
     * @throws Mq9Exception.RequestError if a credential, a key file or the list of agents cannot be
     *     read; with the code {@code BROKER_TOO_OLD}, if the broker is older than release 0.11
     */
    public static Client connect(String servers, ConnectOptions options) {
        ConnectOptions complete = Environment.complete(servers, options);
        Sealer sealer = new Sealer(complete);
        Connection connection = new Connection(servers, complete);
        return new Client(connection, options.get("timeout", ConnectOptions.TIMEOUT), sealer);
    }

    /**
     * Describes in plain words what an agent must be able to do. Use the result instead of an
     * address: the broker selects an agent that fits, or the call fails with {@code NO_AGENT}.
     */
    public static String capability(String description) {
        return CAPABILITY + description.replaceAll("(?U)\\s+", " ").trim();
    }

    /** A capability for which the broker selects only among the agents that pass the filter. */
    public static String capability(String description, AgentFilter filter) {
        return capability(description)
                + (filter.fields.isEmpty() ? "" : "\n" + Json.write(filter.fields));
    }
}
