using System.Text.Json.Nodes;

namespace Mq9;

/// <summary>The options of <see cref="Mq9Client.MailboxPauseAsync"/>. By default, a pause has no end.</summary>
public sealed record PauseOptions
{
    /// <summary>The status of each task shows this text.</summary>
    public string? Reason { get; init; }

    /// <summary>The pause ends after this time.</summary>
    public TimeSpan? Duration { get; init; }

    /// <summary>The pause ends at this time.</summary>
    public DateTimeOffset? Until { get; init; }
}

/// <summary>A time in which a mailbox delivers nothing.</summary>
/// <param name="Since">Its start.</param>
/// <param name="Until">Its end, if it has one.</param>
/// <param name="Reason">Its reason, or an empty text.</param>
public sealed record DeliveryPause(DateTimeOffset Since, DateTimeOffset? Until, string Reason);

internal sealed record DeliveryPauseFields(long SinceMs, long? UntilMs, string? Reason)
{
    public DeliveryPause ToPause() =>
        new(
            DateTimeOffset.FromUnixTimeMilliseconds(SinceMs),
            Reply.OptionalTime(UntilMs),
            Reason ?? ""
        );
}

public sealed partial class Mq9Client
{
    /// <summary>Stops all deliveries of a mailbox or an agent. It still accepts work, and running attempts finish.</summary>
    public Task MailboxPauseAsync(
        string mailAddress,
        PauseOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var body = new JsonObject
        {
            ["reason"] = options?.Reason,
            ["duration"] = Wire.Seconds(options?.Duration),
            ["until"] = Wire.Moment(options?.Until),
        };
        return CallAsync(new("MAILBOX.PAUSE", body, mailAddress), cancellationToken);
    }

    /// <summary>Ends the pause of a mailbox, if it has one.</summary>
    public Task MailboxResumeAsync(
        string mailAddress,
        CancellationToken cancellationToken = default
    ) => CallAsync(new("MAILBOX.RESUME", [], mailAddress), cancellationToken);
}
