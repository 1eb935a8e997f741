using System.Text;

namespace Mq9;

/// <summary>Text files as editors save them: UTF-8, or another encoding of Unicode with a byte-order mark.</summary>
internal static class TextFiles
{
    /// <summary>The text of a file. Throws INVALID_REQUEST with the path and the reason.</summary>
    public static string Read(string path)
    {
        string text;
        try
        {
            text = File.ReadAllText(path, Encoding.UTF8);
        }
        catch (Exception failure)
            when (failure is IOException or UnauthorizedAccessException or ArgumentException)
        {
            var isMissing = failure is FileNotFoundException or DirectoryNotFoundException;
            throw Errors.InvalidRequest(
                $"cannot read {path}: {(isMissing ? "no such file" : failure.Message)}"
            );
        }
        // The decoder replaces invalid bytes with U+FFFD.
        return text.AsSpan().ContainsAny('\0', '\ufffd')
            ? throw Errors.InvalidRequest($"cannot read {path}: save the file as UTF-8")
            : text;
    }
}
