namespace Mq9;

/// <summary>A position in a mailbox, for a reader without a group.</summary>
/// <remarks>
/// A FETCH without a group returns the messages from a position on, the most urgent first, limited in number and size. A reply
/// clearly below the limits contains all messages. A reply near the limits may lack less urgent messages with smaller ids. Then
/// the tail reads with QUERY, which returns messages in order of their ids.
/// </remarks>
internal sealed class Tail(Mq9Client client, string mailAddress, StartOptions start)
{
    private const int CompleteBelowBytes = 2 << 20; // the size limit did not cut a reply that is smaller than this

    private FetchOptions _options = new(start)
    {
        NumMsgs = Consumer.FetchMessagesMax,
        MaxWait = Consumer.DefaultWait,
    };
    private DateTimeOffset? _since = start.FromTime;

    /// <summary>The messages since the last call. It waits for the first one.</summary>
    public async Task<Message[]> ReadAsync(CancellationToken cancellation)
    {
        if (_options.Deliver == Deliver.Latest)
        {
            // An id, so that the tail misses no message between the first two reads.
            var info = await client
                .MailboxInfoAsync(mailAddress, cancellation)
                .ConfigureAwait(false);
            MoveTo(info.LastMsgId + 1);
        }
        var (messages, _, bytes) = await client
            .FetchLeasedAsync(mailAddress, _options, cancellation)
            .ConfigureAwait(false);
        if (messages.Count >= Consumer.FetchMessagesMax || bytes >= CompleteBelowBytes) // the limit also counts the headers
        {
            var query = new QueryOptions
            {
                Since = _since,
                Tags = _options.Tags,
                Limit = Consumer.FetchMessagesMax,
            };
            var page = await client
                .QueryAsync(mailAddress, query, cancellation)
                .ConfigureAwait(false);
            messages = page.Where(each => each.MsgId >= (_options.FromId ?? 0)).ToArray()
                is [_, ..] later
                ? later
                : messages;
        }
        Message[] sorted = [.. messages.OrderBy(each => each.MsgId)];
        if (sorted is [.., var last])
        {
            MoveTo(last.MsgId + 1);
            _since = last.CreateTime;
        }
        return sorted;
    }

    private void MoveTo(long msgId) =>
        _options = _options with { Deliver = Deliver.FromId, FromId = msgId, FromTime = null };
}
