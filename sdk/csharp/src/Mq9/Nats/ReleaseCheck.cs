namespace Mq9.Nats;

/// <summary>Recognizes a broker that is too old for this client.</summary>
/// <remarks>
/// Such a broker ignores fields that it does not know, such as <c>approvers</c> or a filter. So each
/// link passes this check before it carries a request of the program. A broker that names its
/// feature level in INFO is new enough. Release 0.11 names none, but rejects one harmless request,
/// the <i>probe</i>, as no earlier release does.
/// docs/design/clients.md#brokers-that-are-too-old has the rules.
/// </remarks>
internal static class ReleaseCheck
{
    private const string ProbeSubject = "$mq9.AI.TASK.FIND";

    private static readonly byte[] ProbeBody =
        """{"answerable":true,"tags":["probe"],"limit":1}"""u8.ToArray();

    /// <summary>
    /// Throws BROKER_TOO_OLD, FORBIDDEN for a foreign tenant, or an <see cref="IOException"/> if the
    /// broker does not show its release.
    /// </summary>
    public static async Task RunAsync(Link link, string inbox, CancellationToken cancellation)
    {
        if (link.Info.Level is not null)
        {
            return;
        }
        var reply = await link.RequestAsync(ProbeSubject, inbox, ProbeBody, cancellation)
            .ConfigureAwait(false);
        if (reply.HasNoResponders)
        {
            return; // This is a NATS server without mq9. Each command fails with its own error.
        }
        try
        {
            Reply.Decode(reply.Payload.Span, WireJson.Default.Reply);
        }
        catch (Mq9Exception refusal)
        {
            var knowsField = refusal.Text.Contains("answerable", StringComparison.Ordinal);
            if (refusal.Code == "INVALID_REQUEST" && knowsField)
            {
                return;
            }
            if (
                refusal.Code == "FORBIDDEN"
                && refusal.Text.Contains("may not use the tenant", StringComparison.Ordinal)
            )
            {
                throw; // The broker refuses each request of this user.
            }

            // With the field in its text, UNAVAILABLE says that another broker is older.
            var isBusy = refusal.Code == "UNAVAILABLE" && !knowsField;
            if (isBusy || refusal.RetryAfter is not null)
            {
                throw new IOException($"the release of the broker is unknown: {refusal.Text}");
            }
        }
        throw Errors.BrokerTooOld($"{link.Server}");
    }
}
