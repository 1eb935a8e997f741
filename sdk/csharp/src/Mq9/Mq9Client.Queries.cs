using System.Runtime.CompilerServices;
using System.Text.Json.Nodes;

namespace Mq9;

// Reads stored messages with QUERY, page after page.
public sealed partial class Mq9Client
{
    private const int QueryLimitDefault = 100;

    /// <summary>The first stored messages that match the options, in order of their ids.</summary>
    /// <remarks>
    /// The limit is 100 by default, and a shorter result is complete. A query leases nothing and
    /// changes no group.
    /// </remarks>
    public async Task<IReadOnlyList<Message>> QueryAsync(
        string mailAddress,
        QueryOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var query = options ?? new();
        var limit = query.Limit ?? QueryLimitDefault;
        List<Message> messages = [];
        while (true)
        {
            var page = await QueryPageAsync(
                    mailAddress,
                    query,
                    PageUse.List,
                    endId: null,
                    cancellationToken
                )
                .ConfigureAwait(false);
            messages.AddRange(page.Messages);
            if (page.Next is null || messages.Count >= limit)
            {
                return messages.ToArray();
            }
            query = query with { FromId = page.Next, Limit = limit - messages.Count };
        }
    }

    /// <summary>The messages of <see cref="QueryAsync"/>, without a limit by default.</summary>
    /// <remarks>
    /// The loop holds one page in memory, and ends with the message that was the newest at its
    /// start.
    /// </remarks>
    public async IAsyncEnumerable<Message> QueryAllAsync(
        string mailAddress,
        QueryOptions? options = null,
        [EnumeratorCancellation] CancellationToken cancellationToken = default
    )
    {
        var query = options ?? new();
        var pages = new QueryPages(this, mailAddress, query, PageUse.Loop);
        long count = 0;
        while (true)
        {
            var page = await pages.ReadAsync(cancellationToken).ConfigureAwait(false);
            pages.EndId = page.EndId ?? pages.EndId ?? page.LastMsgId;
            var endId = pages.EndId ?? long.MaxValue;
            foreach (var message in page.Messages.Where(each => each.MsgId <= endId))
            {
                yield return message;
                if (++count == query.Limit)
                {
                    yield break;
                }
            }
            if (page.Next is null || pages.FromId > endId)
            {
                yield break;
            }
        }
    }

    internal async Task<MessagePage> QueryPageAsync(
        string mailAddress,
        QueryOptions query,
        PageUse use,
        long? endId,
        CancellationToken cancellation
    )
    {
        var body = new JsonObject
        {
            ["key"] = query.Key,
            ["limit"] = query.Limit,
            ["since"] = query.Since?.ToUnixTimeMilliseconds(),
            ["tags"] = Wire.List(query.Tags),
            ["from_id"] = query.FromId,
            ["paged"] = Wire.Optional(use != PageUse.List),
            ["end_id"] = endId,
            ["encoding"] = "base64",
        };
        var command = new Command("MSG.QUERY", body, mailAddress);
        var reply = await CallAsync(command, WireJson.Default.MessagesReply, cancellation)
            .ConfigureAwait(false);
        var address = KnownAddress(mailAddress);
        var messages =
            use == PageUse.Watch
                ? FetchedMessages(reply, address, hasGroup: false)
                : MessagesOf(reply, address, taskPrefix: "", hasGroup: false);
        return new(messages, reply.Next, reply.LastMsgId, reply.EndId);
    }
}
