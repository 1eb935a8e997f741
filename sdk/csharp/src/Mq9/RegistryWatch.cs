using System.Runtime.CompilerServices;
using System.Text.Json.Nodes;

namespace Mq9;

/// <summary>New or changed agents or mailboxes, and the names of removed ones.</summary>
/// <typeparam name="T">The type of the members.</typeparam>
/// <param name="IsSnapshot">
/// If it is a snapshot, <paramref name="Changed"/> has all members and replaces what the program
/// knows. The first update is one, and another can follow at any time.
/// </param>
/// <param name="Changed">The new and the changed members.</param>
/// <param name="Removed">The names of removed agents, or addresses of removed mailboxes.</param>
public sealed record WatchUpdate<T>(
    bool IsSnapshot,
    IReadOnlyList<T> Changed,
    IReadOnlyList<string> Removed
);

/// <summary>A mailbox in the public directory.</summary>
/// <param name="MailAddress">Its address.</param>
/// <param name="Desc">Its description.</param>
/// <param name="Ttl">Its lifetime; null means unlimited.</param>
public sealed record PublicMailbox(string MailAddress, string Desc, TimeSpan? Ttl);

internal sealed record WirePublicMailbox(string? MailAddress, string? Desc, double? Ttl)
{
    public PublicMailbox ToMailbox() => new(MailAddress ?? "", Desc ?? "", Reply.Duration(Ttl));
}

/// <summary>The reply to an AGENT.WATCH or a MAILBOX.WATCH.</summary>
internal sealed record WatchReply(
    JsonObject[]? Agents,
    WirePublicMailbox[]? Mailboxes,
    string[]? Removed,
    string? Cursor,
    bool Snapshot,
    bool More
) : Reply;

// Watches the registry and the public directory. docs/design/watching.md has the protocol.
public sealed partial class Mq9Client
{
    // One request waits so long for a change.
    private static readonly TimeSpan RegistryWait = TimeSpan.FromSeconds(5);

    /// <summary>All agents, also offline ones, and then their changes.</summary>
    /// <remarks>
    /// The agents have the form of <see cref="AgentPage.Agents"/>. The watch outlasts reconnects
    /// and failovers.
    /// </remarks>
    /// <param name="prefix">Only agents whose names begin with this text.</param>
    /// <param name="cancellationToken">Ends the loop.</param>
    public IAsyncEnumerable<WatchUpdate<JsonObject>> AgentWatchAsync(
        string? prefix = null,
        CancellationToken cancellationToken = default
    ) => UpdatesAsync("AGENT.WATCH", prefix, reply => reply.Agents ?? [], cancellationToken);

    /// <summary>All public mailboxes, and then their changes.</summary>
    /// <remarks>The watch outlasts reconnects and failovers.</remarks>
    /// <param name="prefix">Only mailboxes whose addresses begin with this text.</param>
    /// <param name="cancellationToken">Ends the loop.</param>
    public IAsyncEnumerable<WatchUpdate<PublicMailbox>> MailboxWatchAsync(
        string? prefix = null,
        CancellationToken cancellationToken = default
    ) =>
        UpdatesAsync(
            "MAILBOX.WATCH",
            prefix,
            reply => (reply.Mailboxes ?? []).Select(each => each.ToMailbox()),
            cancellationToken
        );

    /// <summary>A snapshot, and then the changes. All pages of a snapshot are one update.</summary>
    private async IAsyncEnumerable<WatchUpdate<T>> UpdatesAsync<T>(
        string name,
        string? prefix,
        Func<WatchReply, IEnumerable<T>> membersIn,
        [EnumeratorCancellation] CancellationToken cancellation
    )
    {
        var body = new JsonObject
        {
            ["max_wait_ms"] = Wire.Milliseconds(RegistryWait),
            ["prefix"] = Wire.Optional(prefix),
        };
        var command = new Command(name, body) { Wait = RegistryWait };
        var (isSnapshot, changed) = (false, new List<T>());
        while (true)
        {
            var reply = await Backoff
                .OutlastAsync(
                    () => CallAsync(command, WireJson.Default.WatchReply, cancellation),
                    Log,
                    $"complete {name}",
                    cancellation
                )
                .ConfigureAwait(false);
            body["after"] = reply.Cursor;
            if (reply.Snapshot)
            {
                (isSnapshot, changed) = (true, []); // drops the pages of an unfinished snapshot
            }
            changed.AddRange(membersIn(reply));
            var removed = reply.Removed ?? [];
            var hasNews = isSnapshot || changed.Count > 0 || removed.Length > 0;
            if (hasNews && !reply.More)
            {
                yield return new(isSnapshot, changed, removed);
                (isSnapshot, changed) = (false, []);
            }
        }
    }
}
