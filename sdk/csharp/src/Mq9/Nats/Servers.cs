using System.Net;

namespace Mq9.Nats;

/// <summary>One address. A URL with a user and no password contains a token.</summary>
internal sealed record Server(string Scheme, string Host, int Port, string Path, string? User, string? Password)
{
    /// <summary>The name in the certificate of the server.</summary>
    public string TlsName { get; init; } = Host;

    public bool IsWebSocket => Scheme is "ws" or "wss";

    /// <summary>The URL without credentials.</summary>
    public override string ToString() => $"{Scheme}://{(Host.Contains(':') ? $"[{Host}]" : Host)}:{Port}{Path}";

    /// <summary>The server at an address that this one has announced, or null if the address is not valid.</summary>
    public Server? Other(string address)
    {
        if (Parse($"{Scheme}://{address}") is not { } other)
        {
            return null;
        }
        var isIp = IPAddress.TryParse(other.Host, out _); // a certificate rarely contains an IP address
        return this with { Host = other.Host, Port = other.Port, TlsName = isIp ? TlsName : other.Host };
    }

    /// <summary>The server of a URL with a scheme, or null if it is no server URL.</summary>
    public static Server? Parse(string url)
    {
        if (!Uri.TryCreate(url, UriKind.Absolute, out var uri) || uri.Scheme is not ("nats" or "tls" or "ws" or "wss")
            || uri.Host.Length == 0 || uri.Port == 0)
        {
            return null;
        }
        string[] credentials = uri.UserInfo.Length == 0 ? [] : [.. uri.UserInfo.Split(':', 2).Select(Uri.UnescapeDataString)];
        var path = uri.PathAndQuery == "/" ? "" : uri.PathAndQuery;
        var port = uri.Port < 0 ? 4222 : uri.Port;
        return new(uri.Scheme, uri.IdnHost, port, path, credentials.ElementAtOrDefault(0), credentials.ElementAtOrDefault(1));
    }
}

/// <summary>The servers of the program, and those that they announce. The order is random, to spread the clients.</summary>
internal sealed class Servers
{
    private readonly Lock _gate = new();
    private readonly Server[] _given;
    private Server[] _announced = [];
    private Server? _stopping;

    /// <summary>Reads URLs with commas between them. Errors do not contain the credentials.</summary>
    public Servers(string urls)
    {
        _given = [.. urls.Split(',', StringSplitOptions.TrimEntries | StringSplitOptions.RemoveEmptyEntries).Select(Parse)];
        if (_given.Length == 0)
        {
            throw Errors.InvalidRequest("no server URL");
        }
        Names = string.Join(", ", _given.AsEnumerable());
        Random.Shared.Shuffle(_given);
    }

    /// <summary>The servers of the program, for messages.</summary>
    public string Names { get; }

    public int Count => _given.Length;

    public bool RequiresTls => _given.Any(server => server.Scheme is "tls" or "wss");

    /// <summary>Each server once, those of the program first. A server that wants to stop is the last one.</summary>
    public Server[] Round()
    {
        lock (_gate)
        {
            return [.. _given.Concat(_announced).OrderBy(server => server == _stopping)];
        }
    }

    /// <summary>Remembers the other servers of the cluster. They have the credentials and the transport of this one.</summary>
    public void OnInfo(Server server, ServerInfo info)
    {
        lock (_gate)
        {
            _stopping = info.Ldm ? server : _stopping;
            if (info.ConnectUrls is null)
            {
                return;
            }
            _announced = [..
                from address in info.ConnectUrls
                let other = server.Other(address)
                where other is not null && !_given.Any(each => (each.Host, each.Port) == (other.Host, other.Port))
                select other];
            Random.Shared.Shuffle(_announced);
        }
    }

    private static Server Parse(string url)
    {
        var parts = url.Contains("://") ? url.Split("://", 2) : ["nats", url];
        return Server.Parse($"{parts[0]}://{parts[1]}")
            ?? throw Errors.InvalidRequest($"not a server URL: {parts[0]}://{parts[1][(parts[1].LastIndexOf('@') + 1)..]}");
    }
}
