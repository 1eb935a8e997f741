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
    private final AuthHandler key; // null without a file of credentials

    Login(ConnectOptions options) {
        common.put("verbose", false);
        common.put("pedantic", false);
        common.put("headers", true);
        common.put("no_responders", true);
        common.put("protocol", 1);
        common.put("lang", "java");
        common.put("version", Login.class.getPackage().getImplementationVersion());
        common.put("name", options.get("name", "mq9-java"));
        common.put("user", options.fields.get("user"));
        common.put("pass", options.fields.containsKey("user") ? options.get("password", "") : null);
        common.put("auth_token", options.fields.get("token"));
        common.values().removeIf(Objects::isNull);
        Json.parse(
                Json.write(
                        common)); // loads the classes for JSON now, because servers limit the time
        // of a handshake
        key =
                options.fields.containsKey("credentials")
                        ? Credentials.handler(options.get("credentials", ""))
                        : null;
    }

    /** Credentials in the URL replace those of the options. */
    Map<String, Object> fields(Server server, Fields greeting) {
        Map<String, Object> fields = new LinkedHashMap<>(common);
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

    private static String decode(String text) {
        return URLDecoder.decode(text.replace("+", "%2B"), StandardCharsets.UTF_8);
    }
}
