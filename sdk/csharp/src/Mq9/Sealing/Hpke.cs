using System.Security.Cryptography;

namespace Mq9.Sealing;

/// <summary>
/// One message of HPKE (RFC 9180) in the base mode, with DHKEM(P-256, HKDF-SHA256), HKDF-SHA256 and AES-128-GCM.
/// </summary>
/// <remarks>
/// .NET has all these parts, but not HPKE. Points have 65 bytes and begin with 04. An envelope is enc and ciphertext.
/// </remarks>
internal static class Hpke
{
    private const int PointBytes = 65;
    private const int TagBytes = 16;

    private static readonly byte[] Kem = [.. "KEM"u8, 0, 0x10];
    private static readonly byte[] Suite = [.. "HPKE"u8, 0, 0x10, 0, 1, 0, 1];

    public static ECParameters Parameters(byte[] point) =>
        new()
        {
            Curve = ECCurve.NamedCurves.nistP256,
            Q = new() { X = point[1..33], Y = point[33..] },
        };

    public static byte[] PointOf(ECAlgorithm key)
    {
        var point = key.ExportParameters(includePrivateParameters: false).Q;
        return [4, .. point.X!, .. point.Y!];
    }

    /// <summary>Encrypts for the owner of a point, with a new random key.</summary>
    public static byte[] Seal(byte[] point, byte[] info, byte[] content)
    {
        using var ephemeral = ECDiffieHellman.Create(ECCurve.NamedCurves.nistP256);
        var (enc, envelope) = (
            PointOf(ephemeral),
            new byte[PointBytes + content.Length + TagBytes]
        );
        var (key, nonce) = Schedule(Agree(ephemeral, point), [.. enc, .. point], info);
        using var cipher = new AesGcm(key, TagBytes);
        enc.CopyTo(envelope, 0);
        cipher.Encrypt(
            nonce,
            content,
            envelope.AsSpan(PointBytes..^TagBytes),
            envelope.AsSpan(^TagBytes)
        );
        return envelope;
    }

    /// <summary>Decrypts with a key and its point. Null if the envelope is altered, or for another key.</summary>
    public static byte[]? Open(
        ECDiffieHellman own,
        byte[] point,
        byte[] info,
        byte[] aad,
        ReadOnlySpan<byte> envelope
    )
    {
        if (envelope is not [4, ..] || envelope.Length < PointBytes + TagBytes)
        {
            return null;
        }
        var (enc, content) = (
            envelope[..PointBytes].ToArray(),
            new byte[envelope.Length - PointBytes - TagBytes]
        );
        try
        {
            var (key, nonce) = Schedule(Agree(own, enc), [.. enc, .. point], info);
            using var cipher = new AesGcm(key, TagBytes);
            cipher.Decrypt(
                nonce,
                envelope[PointBytes..^TagBytes],
                envelope[^TagBytes..],
                content,
                aad
            );
            return content;
        }
        catch (Exception failure) when (IsBadData(failure))
        {
            return null;
        }
    }

    /// <summary>
    /// Whether invalid data has caused the exception. On Windows, .NET reports a point that is not
    /// on the curve as an unknown curve.
    /// </summary>
    public static bool IsBadData(Exception failure) =>
        failure
            is CryptographicException
                or PlatformNotSupportedException { InnerException: CryptographicException };

    /// <summary>The import checks that the point is on the curve.</summary>
    private static byte[] Agree(ECDiffieHellman own, byte[] point)
    {
        using var other = ECDiffieHellman.Create(Parameters(point));
        using var otherKey = other.PublicKey;
        lock (own) // .NET does not promise that threads can share a key
        {
            return own.DeriveRawSecretAgreement(otherKey);
        }
    }

    /// <summary>The key and the nonce of the first message: sections 4.1 and 5.1 of the RFC.</summary>
    private static (byte[] Key, byte[] Nonce) Schedule(byte[] agreed, byte[] points, byte[] info)
    {
        var shared = Expand(
            Kem,
            Extract(Kem, [], "eae_prk"u8, agreed),
            "shared_secret"u8,
            points,
            32
        );
        byte[] context =
        [
            0,
            .. Extract(Suite, [], "psk_id_hash"u8, []),
            .. Extract(Suite, [], "info_hash"u8, info),
        ];
        var secret = Extract(Suite, shared, "secret"u8, []);
        return (
            Expand(Suite, secret, "key"u8, context, 16),
            Expand(Suite, secret, "base_nonce"u8, context, 12)
        );
    }

    private static byte[] Extract(
        byte[] suite,
        byte[] salt,
        ReadOnlySpan<byte> label,
        byte[] input
    ) =>
        HKDF.Extract(
            HashAlgorithmName.SHA256,
            [.. "HPKE-v1"u8, .. suite, .. label, .. input],
            salt
        );

    private static byte[] Expand(
        byte[] suite,
        byte[] key,
        ReadOnlySpan<byte> label,
        byte[] info,
        byte length
    ) =>
        HKDF.Expand(
            HashAlgorithmName.SHA256,
            key,
            length,
            [0, length, .. "HPKE-v1"u8, .. suite, .. label, .. info]
        );
}
