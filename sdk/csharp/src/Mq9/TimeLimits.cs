using System.Globalization;

namespace Mq9;

/// <summary>The time limit of an attempt. docs/build/tasks.md has the rules.</summary>
/// <remarks>
/// The broker enforces the limit, and names it in a header of the message. The client counts it from the arrival of the message.
/// <see cref="Workers"/> stops the function at the limit, and reports nothing for it. <see cref="InflightMessages"/> fetches only
/// for free workers once it has seen a limit, because time in the buffer would count too.
/// </remarks>
internal static class TimeLimits
{
    public const string Header = "mq9-attempt-timeout";

    /// <summary>The broker counts from the delivery, so its limit ends up to this time before that of the client.</summary>
    public static readonly TimeSpan Earlier = TimeSpan.FromSeconds(1);

    /// <summary>How long this attempt may take, or null.</summary>
    /// <remarks>A message that an earlier release has stored can have any text in the header.</remarks>
    public static TimeSpan? Of(Message message) =>
        message.Headers.TryGetValue(Header, out var text)
        && double.TryParse(text, NumberStyles.Float, CultureInfo.InvariantCulture, out var seconds)
            ? Reply.Duration(seconds)
            : null;

    /// <summary>
    /// Whether a message must not be buffered, because it has a time limit or a rate limit:
    /// messages that collect in a buffer would start together.
    /// </summary>
    public static bool MustNotWait(Message message) =>
        Of(message) is not null || message.Headers.ContainsKey("mq9-rate-limit");
}
