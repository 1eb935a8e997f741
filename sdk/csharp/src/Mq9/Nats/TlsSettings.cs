using System.Collections.Concurrent;
using System.Net.Security;
using System.Security.Cryptography;
using System.Security.Cryptography.X509Certificates;

namespace Mq9.Nats;

/// <summary>When the handshake begins. A load balancer that terminates TLS sends nothing before it.</summary>
internal enum TlsStart
{
    AfterGreeting,
    FirstIfSilent,
    First,
}

/// <summary>The TLS options of the program. The files are read for each connection, because certificates are renewed.</summary>
internal sealed class TlsSettings(ConnectOptions options, Servers servers)
{
    private readonly ConcurrentDictionary<string, bool> _isFirstAt = []; // by address, at its latest greeting
    private readonly bool _isRequired =
        servers.RequiresTls
        || options.TlsFirst
        || options.Tls is not null
        || (options.TlsCa ?? options.TlsCert ?? options.TlsKey) is not null;

    /// <summary>Whether the client must send nothing without TLS.</summary>
    public bool IsRequired(Server server) => _isRequired || server.Origin is { IsTls: true };

    public TlsStart Start(Server server)
    {
        if (options.TlsFirst || _isFirstAt.GetValueOrDefault(server.Address))
        {
            return TlsStart.First;
        }
        return IsRequired(server) ? TlsStart.FirstIfSilent : TlsStart.AfterGreeting;
    }

    public void OnGreeting(Server server, bool isInsideTls) =>
        _isFirstAt[server.Address] = isInsideTls;

    /// <summary>The options of one handshake. Throws INVALID_REQUEST if a file cannot be used.</summary>
    public SslClientAuthenticationOptions For(Server server)
    {
        var tls = new SslClientAuthenticationOptions
        {
            TargetHost = options.TlsHostname ?? server.TlsName,
        };
        if (options.TlsCa is { } authorities)
        {
            tls.CertificateChainPolicy = new()
            {
                TrustMode = X509ChainTrustMode.CustomRootTrust,
                RevocationMode = X509RevocationMode.NoCheck, // the default of SslStream
            };
            tls.CertificateChainPolicy.CustomTrustStore.AddRange(Certificates(authorities));
        }
        if (options.TlsCert is { } certificate)
        {
            var own = WithKey(certificate, options.TlsKey ?? certificate);
            tls.ClientCertificateContext = SslStreamCertificateContext.Create(
                own,
                Certificates(certificate),
                offline: true
            );
        }
        else if (options.TlsKey is not null)
        {
            throw Errors.InvalidRequest("TlsKey needs TlsCert");
        }
        options.Tls?.Invoke(tls);
        return tls;
    }

    private static X509Certificate2Collection Certificates(string path)
    {
        var certificates = new X509Certificate2Collection();
        try
        {
            certificates.ImportFromPem(TextFiles.Read(path));
        }
        catch (CryptographicException failure)
        {
            throw Errors.InvalidRequest($"cannot read {path}: {failure.Message}");
        }
        return certificates.Count > 0
            ? certificates
            : throw Errors.InvalidRequest($"{path} contains no certificate in PEM");
    }

    private static X509Certificate2 WithKey(string certificate, string key)
    {
        try
        {
            var own = X509Certificate2.CreateFromPem(
                TextFiles.Read(certificate),
                TextFiles.Read(key)
            );
            // TLS on Windows cannot use a key that exists only in memory.
            return OperatingSystem.IsWindows()
                ? X509CertificateLoader.LoadPkcs12(own.Export(X509ContentType.Pkcs12), null)
                : own;
        }
        catch (Exception failure) when (failure is CryptographicException or ArgumentException)
        {
            throw Errors.InvalidRequest(
                $"cannot use the certificate {certificate} with the key {key}: {failure.Message}"
            );
        }
    }
}
