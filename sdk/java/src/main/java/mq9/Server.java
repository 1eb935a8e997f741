package mq9;

import java.net.URI;
import java.net.URISyntaxException;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Set;
import java.util.regex.Pattern;

/**
 * One address.
 *
 * @param url the configured URL, with the scheme, the path and the credentials
 * @param origin null for a configured address
 */
record Server(URI url, String host, int port, Origin origin) {
    private static final Set<String> SCHEMES = Set.of("nats", "tls", "ws", "wss");
    private static final int DEFAULT_PORT = 4222; // for each scheme
    private static final int PORT_MAX = 65535;
    private static final Pattern IP = Pattern.compile("[0-9.]+|\\[.*]");

    /** What a login at a configured address has shown. An announced address must show the same. */
    record Origin(URI url, String cluster, boolean isTls) {
        /** The server at an announced address, or null if this is not valid. */
        Server at(String address) {
            Server other = parse(url.getScheme() + "://" + address);
            return other == null ? null : new Server(url, other.host, other.port, this);
        }

        /** Whether a greeting comes from the same cluster. */
        boolean isSameCluster(Fields greeting) {
            return !cluster.isEmpty() && cluster.equals(greeting.text("cluster"));
        }
    }

    /** Reads URLs that are separated by commas. Errors do not contain the credentials. */
    static List<Server> list(String urls) {
        List<Server> servers = new ArrayList<>();
        for (String part : urls.split(",")) {
            if (part.isBlank()) {
                continue;
            }
            String url = part.contains("://") ? part.trim() : "nats://" + part.trim();
            Server server = parse(url);
            if (server == null) {
                throw Mq9Exception.invalidRequest("not a server URL: " + redacted(url));
            }
            servers.add(server);
        }
        if (servers.isEmpty()) {
            throw Mq9Exception.invalidRequest("no server URL");
        }
        return servers;
    }

    private static Server parse(String text) {
        try {
            URI url = new URI(text);
            if (url.getHost() == null
                    || url.getScheme() == null
                    || !SCHEMES.contains(url.getScheme())) {
                return null;
            }
            int port = url.getPort() < 0 ? DEFAULT_PORT : url.getPort();
            return port == 0 || port > PORT_MAX
                    ? null
                    : new Server(url, url.getHost().toLowerCase(Locale.ROOT), port, null);
        } catch (URISyntaxException invalid) {
            return null;
        }
    }

    private static String redacted(String url) {
        int start = url.indexOf("://") + 3;
        return url.substring(0, start) + url.substring(Math.max(start, url.lastIndexOf('@') + 1));
    }

    String address() {
        return host + ":" + port;
    }

    boolean isWebSocket() {
        return url.getScheme().startsWith("ws");
    }

    boolean hasTlsScheme() {
        return url.getScheme().equals("tls") || url.getScheme().equals("wss");
    }

    /** The name in the certificate, which rarely contains an announced IP address. */
    String tlsName() {
        return isIp(host) ? url.getHost() : host;
    }

    static boolean isIp(String host) {
        return IP.matcher(host).matches();
    }

    /** The URL at which the client reaches this server, without the credentials. */
    String shownUrl() {
        return origin == null ? toString() : url.getScheme() + "://" + address();
    }

    /** Returns the address without the credentials. */
    @Override
    public String toString() {
        return origin == null ? redacted(url.toString()) : address();
    }
}
