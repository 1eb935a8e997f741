package mq9;

import java.io.IOException;
import java.io.InputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.PrivateKey;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Base64;
import java.util.List;
import java.util.Locale;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/**
 * Credentials from environment variables. They go only to the servers for which the variables are
 * meant.
 */
final class Environment {
    static final String DEFAULT_URL = "nats://127.0.0.1:4222";

    private static final Pattern TENANT = Pattern.compile("[a-z0-9]{0,32}");
    private static final Pattern KEY = Pattern.compile("BEGIN PRIVATE KEY-----([^-]+)");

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
                        && Stream.of("token", "user", "password", "credentials")
                                .noneMatch(given.fields::containsKey);
        if (isAnonymous) {
            String ofNats =
                    contains(variable("NATS_URL", servers), servers)
                            ? variable("NATS_CREDS", "")
                            : "";
            options.token(variable("MQ9_TOKEN", ""))
                    .user(variable("MQ9_USER", ""))
                    .password(variable("MQ9_PASSWORD", ""))
                    .credentials(variable("MQ9_CREDS", ofNats));
        }
        String authorities = variable("MQ9_TLS_CA", null);
        String certificate = isAnonymous ? variable("MQ9_TLS_CERT", null) : null;
        if (given.fields.containsKey("tls") || authorities == null && certificate == null) {
            return options;
        }
        try {
            SSLContext context = SSLContext.getInstance("TLS");
            context.init(
                    certificate == null ? null : identity(certificate).getKeyManagers(),
                    authorities == null ? null : trust(authorities).getTrustManagers(),
                    null);
            return options.tls(context);
        } catch (IOException | GeneralSecurityException | IllegalArgumentException failure) {
            throw Mq9Exception.invalidRequest(
                    "cannot use MQ9_TLS_CA, MQ9_TLS_CERT or MQ9_TLS_KEY: " + failure);
        }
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

    private static TrustManagerFactory trust(String file)
            throws IOException, GeneralSecurityException {
        KeyStore store = emptyStore();
        for (Certificate each : certificates(file)) {
            store.setCertificateEntry("authority" + store.size(), each);
        }
        TrustManagerFactory factory =
                TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        factory.init(store);
        return factory;
    }

    private static KeyManagerFactory identity(String file)
            throws IOException, GeneralSecurityException {
        Certificate[] chain = certificates(file);
        Matcher text = KEY.matcher(Files.readString(Path.of(variable("MQ9_TLS_KEY", file))));
        if (chain.length == 0 || !text.find()) {
            throw new IOException("Java needs a certificate, and a key in the format PKCS #8");
        }
        PrivateKey key =
                KeyFactory.getInstance(chain[0].getPublicKey().getAlgorithm())
                        .generatePrivate(
                                new PKCS8EncodedKeySpec(
                                        Base64.getMimeDecoder().decode(text.group(1))));
        KeyStore store = emptyStore();
        store.setKeyEntry("client", key, new char[0], chain);
        KeyManagerFactory factory =
                KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
        factory.init(store, new char[0]);
        return factory;
    }

    private static KeyStore emptyStore() throws IOException, GeneralSecurityException {
        KeyStore store = KeyStore.getInstance(KeyStore.getDefaultType());
        store.load(null, null);
        return store;
    }

    private static Certificate[] certificates(String file)
            throws IOException, GeneralSecurityException {
        try (InputStream content = Files.newInputStream(Path.of(file))) {
            return CertificateFactory.getInstance("X.509")
                    .generateCertificates(content)
                    .toArray(Certificate[]::new);
        }
    }
}
