package mq9;

import io.nats.client.AuthHandler;
import java.net.URLDecoder;
import java.nio.charset.StandardCharsets;
import java.util.Base64;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Objects;

/**
 * The fields of CONNECT. A server without {@code auth_required} may still give more permissions to
 * known users.
 */
final class Login {
    private final Map<String, Object> common = new LinkedHashMap<>();
    private final ConnectOptions options = new ConnectOptions(); // the program can change its own

    /** Throws if a file cannot be read, because a wrong path matters more than a missing broker. */
    Login(ConnectOptions given) throws Credentials.Unreadable {
        options.fields.putAll(given.fields);
        options.checkExclusive("token", "tokenFile", "tokenSupplier");
        options.checkExclusive("password", "passwordFile");
        common.put("verbose", false);
        common.put("pedantic", false);
        common.put("headers", true);
        common.put("no_responders", true);
        common.put("protocol", 1);
        common.put("lang", "java");
        common.put("version", Login.class.getPackage().getImplementationVersion());
        common.put("name", options.get("name", "mq9-java"));
        common.values().removeIf(Objects::isNull);
        // This loads the classes for JSON now, because servers limit the time of a handshake.
        Json.parse(Json.write(common));
        readKey();
        readUserAndToken();
    }

    /** Reads the credentials for one login. Those in the URL replace those of the options. */
    Map<String, Object> fields(Server server, Fields greeting) throws Credentials.Unreadable {
        Map<String, Object> fields = new LinkedHashMap<>(common);
        fields.putAll(readUserAndToken());
        AuthHandler key = readKey();
        if (key != null && greeting.has("nonce")) { // without a nonce, the server knows no nkeys
            byte[] signature = key.sign(greeting.text("nonce").getBytes(StandardCharsets.UTF_8));
            fields.put("nkey", new String(key.getID()));
            fields.put("sig", Base64.getUrlEncoder().withoutPadding().encodeToString(signature));
            if (key.getJWT() != null) {
                fields.put("jwt", new String(key.getJWT()));
            }
        }
        String userInfo = server.url().getRawUserInfo();
        if (userInfo != null && userInfo.contains(":")) {
            String[] parts = userInfo.split(":", 2);
            fields.put("user", decode(parts[0]));
            fields.put("pass", decode(parts[1]));
        } else if (userInfo != null) {
            fields.put("auth_token", decode(userInfo));
        }
        return fields;
    }

    /** Returns the key of the user, or null without a file of credentials. */
    private AuthHandler readKey() throws Credentials.Unreadable {
        String path = options.get("credentials", null);
        return path == null ? null : Credentials.userKey(path);
    }

    /** The fields for the user, the password and the token, from the options or their files. */
    private Map<String, String> readUserAndToken() throws Credentials.Unreadable {
        Map<String, String> fields = new LinkedHashMap<>();
        if (options.fields.containsKey("user")) {
            String path = options.get("passwordFile", null);
            fields.put("user", options.get("user", ""));
            fields.put(
                    "pass",
                    path == null ? options.get("password", "") : Credentials.password(path));
        }
        if (options.fields.containsKey("tokenFile")) {
            fields.put("auth_token", Credentials.token(options.get("tokenFile", "")));
        } else if (options.fields.containsKey("token")) {
            fields.put("auth_token", options.get("token", ""));
        }
        return fields;
    }

    private static String decode(String text) {
        return URLDecoder.decode(text.replace("+", "%2B"), StandardCharsets.UTF_8);
    }
}
