using System.Runtime.CompilerServices;
using System.Text.Json.Nodes;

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
    /// <summary>The events for which the broker calls it.</summary>
    public IReadOnlyList<string> Events { get; init; } = WorkOnly;

    /// <summary>Where the links to questions lead, or an empty text.</summary>
    public string ConsoleUrl { get; init; } = "";

    /// <summary>One list for all webhooks, because records compare lists by identity.</summary>
    internal static IReadOnlyList<string> WorkOnly { get; } = ["mailbox.work_waiting"];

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
    string? Problem,
    string[]? Events,
    string? ConsoleUrl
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
    ) => WebhookSetAsync(mailAddress, url, events: null, null, secret, cancellationToken);

    /// <summary>Sets or replaces the webhook of a mailbox, for certain events.</summary>
    /// <param name="mailAddress">That of the owner.</param>
    /// <param name="url">What the broker calls.</param>
    /// <param name="events">mailbox.work_waiting, task.question_asked or both.</param>
    /// <param name="consoleUrl">A question is announced with a link into this console.</param>
    /// <param name="secret">Without one, the mailbox keeps its secret, or gets a new one.</param>
    /// <param name="cancellationToken">Ends the call.</param>
    [OverloadResolutionPriority(-1)]
    public async Task<Webhook> WebhookSetAsync(
        string mailAddress,
        string url,
        IReadOnlyList<string>? events,
        string? consoleUrl = null,
        string? secret = null,
        CancellationToken cancellationToken = default
    )
    {
        var body = new JsonObject
        {
            ["url"] = url,
            ["secret"] = secret,
            ["events"] = events is null ? null : new JsonArray([.. events]),
            ["console_url"] = consoleUrl,
        };
        return await WebhookAsync(new("WEBHOOK.SET", body, mailAddress), cancellationToken)
            .ConfigureAwait(false);
    }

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
        )
        {
            Events = hook.Events ?? Webhook.WorkOnly,
            ConsoleUrl = hook.ConsoleUrl ?? "",
        };
    }
}
