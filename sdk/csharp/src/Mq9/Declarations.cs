using System.Text.Json.Nodes;

namespace Mq9;

/// <summary>What a registration declares for routing: docs/design/routing.md#declarations.</summary>
internal sealed class Declarations(Mq9Client client, AgentMailbox own, AgentOptions options)
{
    private readonly bool _isTemporary = options.Temporary;
    private string? _replaces = Wire.Optional(options.Replaces);

    /// <summary>The headers for the REGISTER.</summary>
    public async Task<Dictionary<string, string>> HeadersAsync(CancellationToken cancellation)
    {
        Dictionary<string, string> headers = [];
        if (_isTemporary)
        {
            headers["mq9-temporary"] = "1";
        }
        if (_replaces is not null)
        {
            var mailbox = await OldMailboxAsync(cancellation).ConfigureAwait(false);
            var old = new JsonObject { ["name"] = _replaces, ["mailbox"] = mailbox };
            headers["mq9-replaces"] = old.ToJsonString();
        }
        return headers;
    }

    /// <summary>Warns if the reply does not confirm the replacement.</summary>
    public void OnRegistered(JsonObject reply)
    {
        if (_replaces is not null && !JsonNode.DeepEquals(reply["replaced"], true))
        {
            client.Log.Warning(
                $"the agent \"{_replaces}\" is not replaced: an exclusion prevents it"
            );
        }
        _replaces = null; // A later registration must not undo a rollback.
    }

    /// <summary>The old agent's address with the token that shows its owner; empty without one.</summary>
    private async Task<string> OldMailboxAsync(CancellationToken cancellation)
    {
        try
        {
            var old = new JsonObject { ["name"] = _replaces };
            var found = await client
                .CommandAsync("AGENT.RESOLVE", [], old, cancellation)
                .ConfigureAwait(false);
            return own.WithToken($"{found["mail_address"]}");
        }
        catch (NotFoundException)
        {
            return "";
        }
    }
}
