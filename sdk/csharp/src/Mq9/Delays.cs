using System.Text.Json.Nodes;

namespace Mq9;

internal sealed record DueReply(long DueMs) : Reply;

// The commands for messages that are not due yet. docs/reference/scheduling.md has the rules.
public sealed partial class Mq9Client
{
    /// <summary>Deletes a delayed message. The id is <see cref="Receipt.DelayId"/>.</summary>
    /// <exception cref="NotFoundException">The message is unknown, or due already.</exception>
    public async Task DelayedCancelAsync(
        string mailAddress,
        string delayId,
        CancellationToken cancellationToken = default
    ) =>
        await CallAsync(new("MSG.CANCEL", [], mailAddress, DelayToken(delayId)), cancellationToken)
            .ConfigureAwait(false);

    /// <summary>Makes a delayed message due after a delay from now, or at a time. Pass exactly one of them.</summary>
    /// <returns>When the message is due.</returns>
    /// <exception cref="NotFoundException">The message is unknown, or due already.</exception>
    public async Task<DateTimeOffset> DelayedMoveAsync(
        string mailAddress,
        string delayId,
        TimeSpan? delay = null,
        DateTimeOffset? at = null,
        CancellationToken cancellationToken = default
    ) =>
        await MoveAsync(
                "MSG.MOVE",
                [mailAddress, DelayToken(delayId)],
                delay,
                at,
                cancellationToken
            )
            .ConfigureAwait(false);

    /// <summary>Changes when a message or a task is due, and returns the new time.</summary>
    internal async Task<DateTimeOffset> MoveAsync(
        string name,
        string[] tokens,
        TimeSpan? delay,
        DateTimeOffset? at,
        CancellationToken cancellation
    )
    {
        if (delay.HasValue == at.HasValue || delay < TimeSpan.Zero)
        {
            throw Errors.InvalidRequest(
                "pass exactly one of `delay`, which must not be negative, and `at`"
            );
        }
        var body = new JsonObject { ["delay"] = Wire.Seconds(delay), ["at"] = Wire.Moment(at) };
        var reply = await CallAsync(
                new(name, body, tokens),
                WireJson.Default.DueReply,
                cancellation
            )
            .ConfigureAwait(false);
        return Reply.Time(reply.DueMs);
    }

    private static string DelayToken(string delayId) =>
        Wire.Optional(delayId)
        ?? throw Errors.InvalidRequest(
            "this is no DelayId: only the receipt of a message with a Delay has one"
        );
}
