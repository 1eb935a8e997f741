using System.Text.Json.Nodes;

namespace Mq9;

internal sealed record ExclusionReply(bool? Known) : Reply;

// Takes agents out of service, and restores them.
public sealed partial class Mq9Client
{
    /// <summary>
    /// Takes an agent out of routing and discovery, until <see cref="AgentRestoreAsync"/>. Messages
    /// to its address still arrive. A successor gets its routed requests and waiting tasks.
    /// </summary>
    /// <exception cref="NotFoundException">No agent has this name.</exception>
    public async Task AgentExcludeAsync(
        string name,
        string? successor = null,
        CancellationToken cancellationToken = default
    )
    {
        var exclusion = successor is null ? "excluded" : "replaced";
        var reply = await SetExclusionAsync(name, exclusion, successor, cancellationToken)
            .ConfigureAwait(false);
        if (reply.Known == false)
        {
            Log.Warning($"no agent {name} is registered; only tasks that wait for it will move");
        }
    }

    /// <summary>Excludes an agent, and fixes its state at <c>revoked</c>.</summary>
    public Task AgentRevokeAsync(string name, CancellationToken cancellationToken = default) =>
        SetExclusionAsync(name, "revoked", null, cancellationToken);

    /// <summary>Undoes <see cref="AgentExcludeAsync"/> or <see cref="AgentRevokeAsync"/>.</summary>
    public Task AgentRestoreAsync(string name, CancellationToken cancellationToken = default) =>
        SetExclusionAsync(name, "none", null, cancellationToken);

    private async Task<ExclusionReply> SetExclusionAsync(
        string name,
        string exclusion,
        string? successor,
        CancellationToken cancellation
    )
    {
        try
        {
            return await RequestAsync(null).ConfigureAwait(false);
        }
        catch (ForbiddenException)
        {
            // Without access control, the agent key of this user may show that it owns the agent.
            if (await OwnAddressAsync(name, cancellation).ConfigureAwait(false) is not { } mailbox)
            {
                throw;
            }
            return await RequestAsync(mailbox).ConfigureAwait(false);
        }

        Task<ExclusionReply> RequestAsync(string? mailbox)
        {
            var body = new JsonObject
            {
                ["name"] = name,
                ["exclusion"] = exclusion,
                ["successor"] = successor,
                ["mailbox"] = mailbox,
            };
            var command = new Command("AGENT.EXCLUDE", OwnAgents.WithOwner(body));
            return CallAsync(command, WireJson.Default.ExclusionReply, cancellation);
        }
    }

    private async Task<string?> OwnAddressAsync(string name, CancellationToken cancellation)
    {
        try
        {
            return (await MailboxInfoAsync(name, cancellation).ConfigureAwait(false)).MailAddress;
        }
        catch (RequestException failure) when (failure is ForbiddenException or NotFoundException)
        {
            return null;
        }
    }
}
