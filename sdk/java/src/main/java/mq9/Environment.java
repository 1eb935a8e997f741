package mq9;

import java.util.List;
import java.util.Locale;
import java.util.regex.Pattern;

/**
 * Credentials from environment variables. They go only to the servers for which the variables are
 * meant.
 */
final class Environment {
    static final String DEFAULT_URL = "nats://127.0.0.1:4222";

    private static final Pattern TENANT = Pattern.compile("[a-z0-9]{0,32}");

    /** The options with which the program chooses who the client is. */
    private static final List<String> LOGIN_OPTIONS =
            List.of(
                    "token",
                    "tokenFile",
                    "tokenSupplier",
                    "user",
                    "password",
                    "passwordFile",
                    "credentials",
                    "tlsCert");

    private static final List<String> TLS_OPTIONS = List.of("tls", "tlsCa", "tlsCert", "tlsKey");

    private Environment() {}

    /** An empty variable counts as absent. */
    static String variable(String name, String preset) {
        String value = System.getenv(name);
        return value == null || value.isEmpty() ? preset : value;
    }

    /** The beginning of the reply subjects. It tells the broker the tenant. */
    static String inboxPrefix(ConnectOptions options) {
        String tenant = options.get("tenant", "");
        if (!TENANT.matcher(tenant).matches()) {
            throw Mq9Exception.invalidRequest(
                    "the name of a tenant has 1 to 32 lowercase letters or digits");
        }
        String prefix = options.get("inboxPrefix", "_INBOX");
        if (prefix.chars().anyMatch(Character::isWhitespace)) {
            throw Mq9Exception.invalidRequest("the inbox prefix contains white space");
        }
        return tenant.isEmpty() ? prefix : "_INBOX_TENANT." + tenant;
    }

    /** The variable applies to every URL. */
    static AnnouncedServers announcedServers(ConnectOptions options) {
        String word = variable("MQ9_ANNOUNCED_SERVERS", "").strip();
        if (word.isEmpty() || options.fields.containsKey("announcedServers")) {
            return options.get("announcedServers", AnnouncedServers.AUTO);
        }
        try {
            return AnnouncedServers.valueOf(word.toUpperCase(Locale.ROOT));
        } catch (IllegalArgumentException unknown) {
            throw Mq9Exception.invalidRequest(
                    "MQ9_ANNOUNCED_SERVERS must be auto, follow or ignore, not " + word);
        }
    }

    /** The options of the program, and what the environment adds to them. */
    static ConnectOptions complete(String servers, ConnectOptions given) {
        if (!contains(variable("MQ9_URL", variable("NATS_URL", DEFAULT_URL)), servers)) {
            return given;
        }
        ConnectOptions options = new ConnectOptions();
        options.tenant(variable("MQ9_TENANT", ""));
        options.fields.putAll(given.fields);
        boolean isAnonymous =
                !servers.contains("@")
                        && LOGIN_OPTIONS.stream().noneMatch(given.fields::containsKey);
        if (isAnonymous) {
            addLogin(options, servers);
        }
        if (TLS_OPTIONS.stream().noneMatch(given.fields::containsKey)) {
            options.tlsCa(variable("MQ9_TLS_CA", ""));
            String certificate = variable("MQ9_TLS_CERT", "");
            if (isAnonymous && !certificate.isEmpty()) {
                options.tlsCert(certificate).tlsKey(variable("MQ9_TLS_KEY", ""));
            }
        }
        return options;
    }

    /** A variable with the secret itself wins over the one with its file. */
    private static void addLogin(ConnectOptions options, String servers) {
        String token = variable("MQ9_TOKEN", "");
        String password = variable("MQ9_PASSWORD", "");
        boolean isNatsServer = contains(variable("NATS_URL", servers), servers);
        options.token(token)
                .tokenFile(token.isEmpty() ? variable("MQ9_TOKEN_FILE", "") : "")
                .user(variable("MQ9_USER", ""))
                .password(password)
                .passwordFile(password.isEmpty() ? variable("MQ9_PASSWORD_FILE", "") : "")
                .credentials(variable("MQ9_CREDS", isNatsServer ? variable("NATS_CREDS", "") : ""));
    }

    private static boolean contains(String meant, String servers) {
        try {
            return places(meant).containsAll(places(servers));
        } catch (Mq9Exception.RequestError notUrls) {
            return false;
        }
    }

    private static List<String> places(String servers) {
        return Server.list(servers).stream().map(Environment::place).toList();
    }

    private static String place(Server server) {
        String host = server.host().equals("localhost") ? "127.0.0.1" : server.host();
        return server.url().getScheme() + " " + host + " " + server.port();
    }
}
