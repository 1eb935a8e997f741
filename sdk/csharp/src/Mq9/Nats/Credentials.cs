using System.Buffers.Text;
using System.Text;

namespace Mq9.Nats;

/// <summary>The key of a NATS user: a <c>.creds</c> file, as nsc writes it, or a file with only the seed of an nkey.</summary>
internal sealed class Credentials
{
    private const int SeedChars = 58;
    private const int UserKind = 20 << 3; // the first byte of a public user key, which then begins with U
    private const int SeedKind = 18 << 3; // the first five bits of a seed, which then begins with S

    private readonly Ed25519 _key;

    /// <summary>Reads the file. Throws INVALID_REQUEST if it cannot be used.</summary>
    public Credentials(string path)
    {
        var lines = TextFiles.Read(path).Split(['\r', '\n'], StringSplitOptions.TrimEntries);
        var seed = lines.FirstOrDefault(line =>
            line.Length == SeedChars && line.StartsWith("SU", StringComparison.Ordinal)
        );
        var data = Base32.Decode(seed ?? "");
        var isValid =
            data is [SeedKind | (UserKind >> 5), (UserKind << 3) & 0xff, ..]
            && WithChecksum(data[..^2]) == seed;
        _key = isValid
            ? new(data![2..^2])
            : throw Errors.InvalidRequest(
                $"{path} contains no seed of a NATS user, which begins with SU"
            );
        Jwt = lines.FirstOrDefault(line => line.StartsWith("eyJ", StringComparison.Ordinal)); // `{"` in base64
    }

    public string? Jwt { get; }

    public string PublicKey => WithChecksum([UserKind, .. _key.PublicKey]);

    public string Sign(string nonce) =>
        Base64Url.EncodeToString(_key.Sign(Encoding.UTF8.GetBytes(nonce)));

    /// <summary>The text of a key: with its CRC-16 (XMODEM), in base32.</summary>
    private static string WithChecksum(byte[] data)
    {
        var crc = 0;
        foreach (var each in data)
        {
            crc ^= each << 8;
            for (var bit = 0; bit < 8; bit++)
            {
                crc = ((crc << 1) ^ ((crc >> 15) * 0x1021)) & 0xffff;
            }
        }
        return Base32.Encode([.. data, (byte)crc, (byte)(crc >> 8)]);
    }
}
