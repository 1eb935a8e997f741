namespace Mq9;

/// <summary>A URL that the broker calls when a mailbox has work.</summary>
/// <param name="Url">The URL.</param>
/// <param name="Secret">The broker signs its calls with it, as the specification Standard Webhooks describes.</param>
/// <param name="Calls">The number of calls.</param>
/// <param name="Failures">The number of calls that have failed.</param>
/// <param name="Last">The time of the last call, if there was one.</param>
/// <param name="Problem">Why the last call has failed, or an empty text.</param>
public sealed record Webhook(
    string Url,
    string Secret,
    long Calls,
    long Failures,
    DateTimeOffset? Last,
    string Problem
)
{
    /// <summary>
    /// Shows the fields without the secret, because programs write records to their logs.
    /// </summary>
    public override string ToString() =>
        $"{nameof(Webhook)} {{ Url = {Url}, Calls = {Calls}, Failures = {Failures}, Last = {Last}, Problem = {Problem} }}";
}

internal sealed record WireWebhook(
    string? Url,
    string? Secret,
    long Calls,
    long Failures,
    long? LastMs,
    string? Problem
);

internal sealed record WebhookReply(WireWebhook? Webhook) : Reply;

// The commands for webhooks. They need the address of the owner of the mailbox. docs/reference/scheduling.md has the rules.
public sealed partial class Mq9Client
{
    /// <summary>Sets or replaces the webhook of a mailbox.</summary>
    /// <remarks>Without a secret, the mailbox keeps its secret, or gets a new one.</remarks>
    public Task<Webhook> WebhookSetAsync(
        string mailAddress,
        string url,
        string? secret = null,
        CancellationToken cancellationToken = default
    ) =>
        WebhookAsync(
            new("WEBHOOK.SET", new() { ["url"] = url, ["secret"] = secret }, mailAddress),
            cancellationToken
        );

    /// <summary>The webhook of a mailbox.</summary>
    /// <exception cref="NotFoundException">The mailbox has none.</exception>
    public Task<Webhook> WebhookGetAsync(
        string mailAddress,
        CancellationToken cancellationToken = default
    ) => WebhookAsync(new("WEBHOOK.GET", [], mailAddress), cancellationToken);

    /// <summary>Removes the webhook of a mailbox.</summary>
    /// <exception cref="NotFoundException">The mailbox has none.</exception>
    public Task WebhookRemoveAsync(
        string mailAddress,
        CancellationToken cancellationToken = default
    ) => CallAsync(new("WEBHOOK.REMOVE", [], mailAddress), cancellationToken);

    private async Task<Webhook> WebhookAsync(Command command, CancellationToken cancellation)
    {
        var reply = await CallAsync(command, WireJson.Default.WebhookReply, cancellation)
            .ConfigureAwait(false);
        var hook = reply.Webhook ?? throw Errors.InvalidRequest("the reply contains no webhook");
        return new(
            hook.Url ?? "",
            hook.Secret ?? "",
            hook.Calls,
            hook.Failures,
            Reply.OptionalTime(hook.LastMs),
            hook.Problem ?? ""
        );
    }
}
