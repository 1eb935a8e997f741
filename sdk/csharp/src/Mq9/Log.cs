using System.Diagnostics;
using System.Text.RegularExpressions;

namespace Mq9;

/// <summary>Something that no call can return, for example that a consumer retries.</summary>
/// <param name="Level">How important it is.</param>
/// <param name="Text">What has happened. It contains no owner token of a mailbox.</param>
/// <param name="Exception">The exception of a function of the program, if this is the reason.</param>
public sealed record LogEntry(TraceLevel Level, string Text, Exception? Exception);

/// <summary>The log of one client.</summary>
internal sealed partial class Log(Action<LogEntry>? write)
{
    /// <summary>The log of a program has more readers than its mailboxes.</summary>
    public static string HideTokens(string text) => OwnerToken().Replace(text, "~***");

    public void Verbose(string text) => Write(TraceLevel.Verbose, text);

    public void Info(string text) => Write(TraceLevel.Info, text);

    public void Warning(string text) => Write(TraceLevel.Warning, text);

    public void Error(string text, Exception? exception = null) =>
        Write(TraceLevel.Error, text, exception);

    private void Write(TraceLevel level, string text, Exception? exception = null)
    {
        try
        {
            if (write is not null)
            {
                write(new(level, HideTokens(text), exception));
            }
            else if (level <= TraceLevel.Warning)
            {
                Console.Error.WriteLine(
                    HideTokens(exception is null ? $"mq9: {text}" : $"mq9: {text}\n{exception}")
                );
            }
        }
        catch (Exception failure) // a log that fails, for example because the program has disposed it, must not end a consumer
        {
            Trace.TraceError($"mq9: cannot write the log: {failure.Message}");
        }
    }

    [GeneratedRegex(@"~[\w-]+")]
    private static partial Regex OwnerToken();
}
