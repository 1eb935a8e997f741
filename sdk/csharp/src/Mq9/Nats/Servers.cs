using System.Net;
using System.Net.Sockets;

namespace Mq9.Nats;

/// <summary>One address. A URL with a user and no password contains a token.</summary>
internal sealed record Server(
    string Scheme,
    string Host,
    int Port,
    string Path,
    string? User,
    string? Password
)
{
    /// <summary>The name in the certificate of the server.</summary>
    public string TlsName { get; init; } = Host;

    /// <summary>Where the address was announced, or null for a configured address.</summary>
    public Origin? Origin { get; init; }

    public string Address => $"{(Host.Contains(':') ? $"[{Host}]" : Host)}:{Port}";

    public bool IsWebSocket => Scheme is "ws" or "wss";

    /// <summary>The URL without credentials.</summary>
    public override string ToString() => $"{Scheme}://{Address}{Path}";

    /// <summary>The server of a URL with a scheme, or null if it is no server URL.</summary>
    public static Server? Parse(string url)
    {
        if (
            !Uri.TryCreate(url, UriKind.Absolute, out var uri)
            || uri.Scheme is not ("nats" or "tls" or "ws" or "wss")
            || uri.Host.Length == 0
            || uri.Port == 0
        )
        {
            return null;
        }
        string[] credentials =
            uri.UserInfo.Length == 0
                ? []
                : [.. uri.UserInfo.Split(':', 2).Select(Uri.UnescapeDataString)];
        var path = uri.PathAndQuery == "/" ? "" : uri.PathAndQuery;
        var port = uri.Port < 0 ? 4222 : uri.Port;
        return new(
            uri.Scheme,
            uri.IdnHost,
            port,
            path,
            credentials.ElementAtOrDefault(0),
            credentials.ElementAtOrDefault(1)
        );
    }
}

/// <summary>What a login at a configured address has shown. An announced address must show the same.</summary>
internal sealed record Origin(Server Configured, string? Cluster, bool IsTls)
{
    /// <summary>The server at an announced address, with the same credentials and transport. Null if it is not valid.</summary>
    public Server? At(string address)
    {
        if (Server.Parse($"{Configured.Scheme}://{address}") is not { } other)
        {
            return null;
        }
        var isIp = IPAddress.TryParse(other.Host, out _); // a certificate rarely contains an IP address
        var tlsName = isIp ? Configured.Host : other.Host;
        return Configured with
        {
            Host = other.Host,
            Port = other.Port,
            TlsName = tlsName,
            Origin = this,
        };
    }

    /// <summary>Whether a greeting comes from the same cluster.</summary>
    public bool IsSameCluster(ServerInfo greeting) =>
        Cluster is not null && greeting.Cluster == Cluster;
}

/// <summary>What the client may dial: the configured addresses and, unless this leaves its path, the announced ones.</summary>
internal sealed class Servers
{
    private readonly Lock _gate = new();
    private readonly Server[] _given;
    private Server[] _announced = [];
    private Link? _inUse; // while the client reconnects, the lost one
    private Origin? _origin;
    private Task<bool> _follows = Task.FromResult(false); // can wait for name resolution

    /// <summary>Reads URLs with commas between them. Errors do not contain the credentials.</summary>
    public Servers(string urls)
    {
        _given =
        [
            .. urls.Split(
                    ',',
                    StringSplitOptions.TrimEntries | StringSplitOptions.RemoveEmptyEntries
                )
                .Select(Parse),
        ];
        if (_given.Length == 0)
        {
            throw Errors.InvalidRequest("no server URL");
        }
        Names = string.Join(", ", _given.AsEnumerable());
    }

    /// <summary>The servers of the program, for messages.</summary>
    public string Names { get; }

    public AnnouncedServers Policy { get; init; }

    public bool RequiresTls => _given.Any(server => server.Scheme is "tls" or "wss");

    /// <summary>An IP address needs no resolver, which would also reject 0.0.0.0.</summary>
    public static Task<IPAddress[]> ResolveAsync(string host) =>
        IPAddress.TryParse(host, out var ip)
            ? Task.FromResult<IPAddress[]>([ip])
            : Dns.GetHostAddressesAsync(host);

    public Server[] Configured() => InOrder(_given);

    /// <summary>Returns the announced servers, or none if the client must not use them.</summary>
    public async Task<Server[]> AnnouncedAsync()
    {
        Task<bool> follows;
        Server[] servers;
        lock (_gate)
        {
            (follows, servers) = (_follows, InOrder(_announced));
        }
        return await follows.ConfigureAwait(false) ? servers : [];
    }

    /// <summary>The client uses this link from now on.</summary>
    public void OnLogin(Link link)
    {
        lock (_gate)
        {
            _inUse = link;
            if (link.Server.Origin is null)
            {
                var follows =
                    Policy == AnnouncedServers.Auto
                        ? link.IsUnrelayed
                        : Policy == AnnouncedServers.Follow;
                _follows = Task.FromResult(follows);
                _origin = new(link.Server, link.Info.Cluster, link.IsTls);
                _announced = [];
            }
            OnInfo(link);
        }
    }

    /// <summary>
    /// Takes the addresses in an INFO. Only the link in use replaces the announced addresses.
    /// </summary>
    public void OnInfo(Link link)
    {
        lock (_gate)
        {
            if (link != _inUse || link.Info.ConnectUrls is not { } addresses)
            {
                return;
            }
            _announced = [.. addresses.Select(_origin!.At).OfType<Server>()];
            if (Policy == AnnouncedServers.Auto && link.Server.Origin is null)
            {
                _follows = IsDirectAsync(link, _announced, _follows);
            }
        }
    }

    /// <summary>Random, to spread the clients. The server that was just lost is the last one.</summary>
    private Server[] InOrder(Server[] group) =>
        [.. group.Shuffle().OrderBy(server => server.Address == _inUse?.Server.Address)];

    private static async Task<bool> IsDirectAsync(
        Link link,
        Server[] announced,
        Task<bool> wasDirect
    )
    {
        string[] hosts =
        [
            .. announced
                .Where(server => server.Port == link.Server.Port)
                .Select(server => server.Host),
        ];
        if (hosts.Contains(link.Server.Host) || await wasDirect.ConfigureAwait(false))
        {
            return true;
        }
        var matches = await Task.WhenAll(hosts.Select(host => ResolvesToAsync(host, link.Ip)))
            .ConfigureAwait(false);
        return matches.Contains(true);
    }

    private static async Task<bool> ResolvesToAsync(string host, IPAddress ip)
    {
        try
        {
            return (await ResolveAsync(host).ConfigureAwait(false)).Contains(ip);
        }
        catch (Exception unknown) when (unknown is SocketException or ArgumentException)
        {
            return false;
        }
    }

    private static Server Parse(string url)
    {
        var parts = url.Contains("://") ? url.Split("://", 2) : ["nats", url];
        return Server.Parse($"{parts[0]}://{parts[1]}")
            ?? throw Errors.InvalidRequest(
                $"not a server URL: {parts[0]}://{parts[1][(parts[1].LastIndexOf('@') + 1)..]}"
            );
    }
}
