using System.Buffers.Text;
using System.Security.Cryptography;
using System.Text;

namespace Mq9;

/// <summary>
/// The address of an agent, and the owner token of its mailbox. All clients and the broker derive the same ones.
/// </summary>
internal static class AgentNames
{
    private const int AddressBytesMax = 128;
    private const int ReadableCharsMax = 64;
    private const int HashChars = 8;

    // Languages differ in what they call a space, so this list is complete: the spaces of Unicode, and the byte-order mark.
    private static readonly char[] Spaces =
    [
        .. "\t\n\v\f\r \u0085\u00a0\u1680\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008\u2009\u200a",
        .. "\u2028\u2029\u202f\u205f\u3000\ufeff",
    ];

    /// <summary>
    /// The name without what people cannot see: spaces at its ends, repeated spaces, two ways to write one accent.
    /// </summary>
    public static string Clean(string name)
    {
        name = string.Join(' ', name.Split(Spaces, StringSplitOptions.RemoveEmptyEntries));
        // Without the Unicode data, Normalize changes nothing. The agent would get another address than in other programs.
        if (!Ascii.IsValid(name) && "\u00e9".Normalize(NormalizationForm.FormKD).Length == 1)
        {
            throw Errors.InvalidRequest(
                $"the address of \"{name}\" needs Unicode data: turn InvariantGlobalization off, or use a name in ASCII"
            );
        }
        return name.Normalize(NormalizationForm.FormC);
    }

    /// <summary>Different names have different addresses.</summary>
    public static string AddressOf(string name)
    {
        name = Clean(name);
        return name.Length > 0 && Readable(name, AddressBytesMax) == name ? name : Hashed(name);
    }

    /// <summary>The address that earlier releases have made from the name. Different names can have the same one.</summary>
    public static string EarlierAddress(string name) =>
        Readable(name.ToLowerInvariant(), AddressBytesMax);

    /// <summary>An address that belongs to this name only: nobody else would choose it.</summary>
    public static string Hashed(string name)
    {
        name = Clean(name);
        var letters = name.Normalize(NormalizationForm.FormKD)
            .Where(each => each is < '\u0300' or > '\u036f') // accents
            .Select(each => char.IsAsciiLetterUpper(each) ? char.ToLowerInvariant(each) : each);
        var hash = Base32
            .Encode(SHA256.HashData(Encoding.UTF8.GetBytes(name)))[..HashChars]
            .ToLowerInvariant();
        return $"{Wire.Optional(Readable(string.Concat(letters), ReadableCharsMax)) ?? "agent"}.{hash}";
    }

    /// <summary>The owner token of the mailbox at an address, for the programs that know the agent key.</summary>
    public static string OwnerToken(string key, string address) =>
        Base64Url.EncodeToString(
            HMACSHA256.HashData(Encoding.UTF8.GetBytes(key), Encoding.UTF8.GetBytes(address))
        );

    /// <summary>The mailbox for the messages that an agent could not process. A private one has the same owner token.</summary>
    public static string DeadLetterAddress(string address)
    {
        var open = Wire.PublicAddress(address);
        return $"{(open.Length + ".dead".Length > AddressBytesMax ? Hashed(open) : open)}.dead{address[open.Length..]}";
    }

    /// <summary>The small Latin letters and the digits of a text, with dots between them.</summary>
    private static string Readable(string text, int length)
    {
        var dotted = string.Concat(
            text.Select(each =>
                char.IsAsciiLetterLower(each) || char.IsAsciiDigit(each) ? each : '.'
            )
        );
        var words = string.Join('.', dotted.Split('.', StringSplitOptions.RemoveEmptyEntries));
        return words[..Math.Min(words.Length, length)].TrimEnd('.');
    }
}
