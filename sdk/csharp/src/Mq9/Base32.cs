using System.Text;

namespace Mq9;

/// <summary>Base32 of RFC 4648, without padding.</summary>
internal static class Base32
{
    private const string Alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";

    public static string Encode(ReadOnlySpan<byte> data)
    {
        var (text, bits, count) = (new StringBuilder(), 0, 0);
        foreach (var each in data)
        {
            for (bits = (bits << 8) | each, count += 8; count >= 5; count -= 5)
            {
                text.Append(Alphabet[(bits >> (count - 5)) & 31]);
            }
        }
        return count > 0 ? $"{text}{Alphabet[(bits << (5 - count)) & 31]}" : text.ToString();
    }

    /// <summary>Decodes base32. Returns null if the text contains another character.</summary>
    public static byte[]? Decode(string text)
    {
        var (data, bits, count) = (new List<byte>(), 0, 0);
        foreach (var digit in text.Select(character => Alphabet.IndexOf(character)))
        {
            if (digit < 0)
            {
                return null;
            }
            for (bits = (bits << 5) | digit, count += 5; count >= 8; count -= 8)
            {
                data.Add((byte)(bits >> (count - 8)));
            }
        }
        return [.. data];
    }
}
