namespace Mq9;

/// <summary>Who reads a page. A watch gets the complete ids of tasks, as from a FETCH.</summary>
internal enum PageUse
{
    List,
    Loop,
    Watch,
}

/// <summary>The reply to a QUERY.</summary>
/// <param name="Messages">The messages, in order of their ids.</param>
/// <param name="Next">The first id of the next page; null at the end of the mailbox.</param>
/// <param name="LastMsgId">The newest id of the mailbox; only for a paged request.</param>
/// <param name="EndId">The end of the request, or a later id if a key would be missing.</param>
internal sealed record MessagePage(Message[] Messages, long? Next, long? LastMsgId, long? EndId);

/// <summary>The pages of a query.</summary>
internal sealed class QueryPages(
    Mq9Client client,
    string mailAddress,
    QueryOptions query,
    PageUse use
)
{
    private readonly QueryOptions _query = query;

    /// <summary>All matching messages before this id have been read.</summary>
    public long FromId { get; set; } = Math.Max(query.FromId ?? 1, 1);

    /// <summary>The end of a loop, up to which the broker keeps replaced messages.</summary>
    public long? EndId { get; set; }

    /// <summary>Returns the next page, which can be empty, and moves behind it.</summary>
    public async Task<MessagePage> ReadAsync(CancellationToken cancellation)
    {
        var limit = _query.Limit ?? Consumer.FetchMessagesMax;
        var request = _query with { FromId = FromId, Limit = limit };
        var page = await client
            .QueryPageAsync(mailAddress, request, use, EndId, cancellation)
            .ConfigureAwait(false);
        FromId = page.Next ?? Math.Max(FromId, (page.LastMsgId ?? 0) + 1);
        return page;
    }
}
