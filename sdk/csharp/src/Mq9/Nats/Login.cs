using System.Text.Json.Nodes;

namespace Mq9.Nats;

/// <summary>The fields of CONNECT. A server without `auth_required` may still give more permissions to known users.</summary>
internal static class Login
{
    public static string Fields(ConnectOptions options, Server server, ServerInfo info)
    {
        var fields = new JsonObject
        {
            ["verbose"] = false,
            ["pedantic"] = false,
            ["headers"] = true,
            ["no_responders"] = true,
            ["protocol"] = 1,
            ["lang"] = "csharp",
            ["version"] = typeof(Connection).Assembly.GetName().Version?.ToString(3),
            ["name"] = options.Name,
        };
        if (options.Credentials is { } path && info.Nonce is { Length: > 0 } nonce) // without a nonce, the server knows no nkeys
        {
            var credentials = new Credentials(path);
            (fields["nkey"], fields["sig"], fields["jwt"]) = (
                credentials.PublicKey,
                credentials.Sign(nonce),
                credentials.Jwt
            );
        }
        var (user, password) = options is { User: not null, Password: not null }
            ? (options.User, options.Password)
            : (server.User, server.Password);
        if (password is null)
        {
            fields["auth_token"] = options.Token ?? user; // as in nats://TOKEN@host
        }
        else
        {
            (fields["user"], fields["pass"]) = (user, password);
        }
        return fields.WithoutNulls().ToJsonString();
    }
}
