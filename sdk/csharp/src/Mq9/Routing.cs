using System.Security.Cryptography;
using System.Text;
using System.Text.Json.Nodes;
using Mq9.Nats;

namespace Mq9;

/// <summary>What an agent must be able to do. Use it instead of an address: the broker selects an agent that fits.</summary>
/// <param name="Description">In plain words, for example "translate a letter".</param>
public sealed record Capability(string Description)
{
    internal const string Header = "mq9-capability";

    private const int NameBytesMax = 128; // of a description in the name of a row
    private const int DigestBytes = 16;

    /// <summary>Only agents that this user has registered.</summary>
    public string? Owner { get; init; }

    /// <summary>Only agents whose card has a signature that the broker trusts.</summary>
    public bool Verified { get; init; }

    /// <summary>Only agents that have all these tags.</summary>
    public IReadOnlyList<string>? Tags
    {
        get;
        init => field = value?.ToArray();
    }

    /// <summary>
    /// The least confidence, from 0 to 1. If no agent fits so well, the call fails with NO_AGENT. 0
    /// accepts any similar agent.
    /// </summary>
    public double? MinConfidence { get; init; }

    /// <summary>If all agents that fit are offline, the request waits in the mailbox of one of them.</summary>
    public bool WaitForOffline { get; init; }

    /// <summary>What stands for the address in rows and keys.</summary>
    internal string RowName =>
        Encoding.UTF8.GetByteCount(Words) <= NameBytesMax ? Words : Digest(Words);

    /// <summary>What distinguishes it from others with this description, because it selects other agents. Often empty.</summary>
    internal string Selection =>
        Filter(Tags?.Order(StringComparer.Ordinal).ToArray()) is { Count: > 0 } filter
            ? $".{Digest(filter.ToJsonString())}"
            : "";

    private string Words =>
        string.Join(' ', Description.Split((char[]?)null, StringSplitOptions.RemoveEmptyEntries));

    /// <summary>The headers that replace the address.</summary>
    internal (string, string?)[] Headers()
    {
        if (Words.Length == 0)
        {
            throw Errors.InvalidRequest("a Capability needs a description");
        }
        if (MinConfidence is < 0 or > 1 or double.NaN)
        {
            throw Errors.InvalidRequest(
                $"MinConfidence must be a number from 0 to 1; it is {MinConfidence}"
            );
        }
        var filter = Filter(Tags);
        filter["min_confidence"] = MinConfidence;
        filter["wait_for_offline"] = Wire.Optional(WaitForOffline);
        filter = filter.WithoutNulls();
        return
        [
            (Header, Words),
            ("mq9-agent-filter", filter.Count > 0 ? filter.ToJsonString() : null),
        ];
    }

    private JsonObject Filter(IReadOnlyList<string>? tags) =>
        new JsonObject
        {
            ["owner"] = Wire.Optional(Owner),
            ["verified"] = Wire.Optional(Verified),
            ["tags"] = tags is { Count: > 0 }
                ? new JsonArray([.. tags.Select(tag => (JsonNode)tag)])
                : null,
        }.WithoutNulls();

    private static string Digest(string text) =>
        Convert.ToHexStringLower(SHA256.HashData(Encoding.UTF8.GetBytes(text)), 0, DigestBytes);
}

/// <summary>The agent that the broker has chosen for a capability, and why.</summary>
/// <param name="Capability">The description.</param>
/// <param name="MinConfidence">The threshold.</param>
/// <param name="Agent">The name of the chosen agent.</param>
/// <param name="MailAddress">Its mailbox.</param>
/// <param name="Confidence">How well it fits, from 0 to 1.</param>
/// <param name="Reason">For example <c>best_fit</c>, <c>least_backlog</c> or <c>conversation</c>.</param>
/// <param name="Candidates">The chosen agent, then the nearest ones.</param>
public sealed record Routing(
    string Capability,
    double MinConfidence,
    string Agent,
    string MailAddress,
    double Confidence,
    string Reason,
    IReadOnlyList<RoutingCandidate> Candidates
);

/// <summary>An agent that the broker has considered for a capability.</summary>
/// <param name="Agent">Its name.</param>
/// <param name="MailAddress">Its mailbox.</param>
/// <param name="Confidence">How well it fits, from 0 to 1.</param>
/// <param name="Verdict"><c>chosen</c>, or why not: for example <c>below_threshold</c> or <c>offline</c>.</param>
/// <param name="Backlog">Its unfinished messages, if the broker has counted them.</param>
public sealed record RoutingCandidate(
    string Agent,
    string MailAddress,
    double Confidence,
    string Verdict,
    long? Backlog
);

// Asks the broker for its choice. docs/design/routing.md#clients has the contract.
public sealed partial class Mq9Client
{
    /// <summary>A dry run: the agent that would get a request for this capability now, and why.</summary>
    /// <exception cref="NotFoundException">There is none: NO_AGENT.</exception>
    public Task<Routing> AgentRouteAsync(
        Capability capability,
        string? session = null,
        CancellationToken cancellationToken = default
    ) => RouteAsync(capability.Headers(), session, cancellationToken);

    /// <summary>The mailbox for files or a group. For a capability, the returned message goes to this one too.</summary>
    internal async Task<(string Address, Outgoing Message)> PinAsync(
        Outgoing message,
        string? id,
        CancellationToken cancellation
    )
    {
        if (message.Capability is not { } capability)
        {
            return (message.Address, message);
        }
        var (header, routeId) = ("mq9-route-id", Wire.Optional(id) ?? Ids.Next());
        var routing = await RouteAsync(
                [.. capability.Headers(), (header, routeId)],
                message.Options.Session,
                cancellation
            )
            .ConfigureAwait(false);
        return (routing.MailAddress, message.WithHeader(header, routeId));
    }

    private async Task<Routing> RouteAsync(
        (string, string?)[] headers,
        string? session,
        CancellationToken cancellation
    )
    {
        var options = new SendOptions
        {
            Session = await ResolveAsync(session ?? "", cancellation).ConfigureAwait(false),
        };
        var request = new Request(
            Wire.Subject("AGENT.ROUTE"),
            Wire.Body([]),
            Wire.SendHeaders(options, headers)
        );
        var attempts = NewAttempts(ModelWaits * Timeout, retries: true, cancellation);
        var reply = await RequestAsync(attempts, () => request, WireJson.Default.RoutingReply)
            .ConfigureAwait(false);
        return reply.ToRouting();
    }
}
