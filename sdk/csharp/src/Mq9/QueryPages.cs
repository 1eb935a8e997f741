namespace Mq9;

/// <summary>Who reads a page. A watch gets the complete ids of tasks, as from a FETCH.</summary>
internal enum PageUse
{
    List,
    Loop,
    Watch,
}

/// <summary>The reply to a QUERY. Brokers up to 0.8 send only the messages.</summary>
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
    // A broker up to 0.8 has searched at least so many ids when it stops without a result.
    private const int IdsOfEmptyPage = 50_000;

    private readonly QueryOptions _query = query;
    private bool _ignoresFromId;

    /// <summary>All matching messages before this id have been read.</summary>
    public long FromId { get; set; } = Math.Max(query.FromId ?? 1, 1);

    /// <summary>The end of a loop, up to which the broker keeps replaced messages.</summary>
    public long? EndId { get; set; }

    /// <summary>
    /// The last page has not moved the position. An older broker gives the same reply at the end of
    /// the mailbox as at the limit of its search.
    /// </summary>
    public bool IsStalled { get; private set; }

    /// <summary>Returns the next page, which can be empty, and moves behind it.</summary>
    public async Task<MessagePage> ReadAsync(CancellationToken cancellation)
    {
        var firstId = FromId;
        var limit = _query.Limit ?? Consumer.FetchMessagesMax;
        var request = _query with { FromId = firstId, Limit = limit };
        var page = await client
            .QueryPageAsync(mailAddress, request, use, EndId, cancellation)
            .ConfigureAwait(false);
        var messages = Array.FindAll(page.Messages, each => each.MsgId >= firstId);
        var lastId = page.LastMsgId ?? (messages is [.., var last] ? last.MsgId : 0);
        _ignoresFromId = messages.Length < page.Messages.Length;
        FromId = page.Next ?? Math.Max(firstId, lastId + 1);
        IsStalled = FromId == firstId;
        return page with { Messages = messages };
    }

    /// <summary>Whether a message with the tags follows. Only FETCH searches to the end.</summary>
    public async Task<bool> HasLaterMessageAsync(CancellationToken cancellation)
    {
        var options = new FetchOptions
        {
            FromId = FromId,
            Tags = _query.Tags,
            NumMsgs = 1,
            MaxWait = TimeSpan.Zero,
        };
        var fetched = await client
            .FetchLeasedAsync(mailAddress, options, cancellation)
            .ConfigureAwait(false);
        return fetched.Messages.Count > 0;
    }

    /// <summary>Moves behind the ids that a stalled page has certainly covered.</summary>
    public void SkipEmptyPage()
    {
        if (_ignoresFromId)
        {
            throw Errors.InvalidRequest("reading further needs a broker of 0.2 or later");
        }
        FromId += IdsOfEmptyPage;
    }
}
