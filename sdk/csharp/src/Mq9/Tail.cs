namespace Mq9;

/// <summary>A position in a mailbox, for a reader without a group.</summary>
/// <remarks>
/// The tail waits with FETCH. Its reply has the most urgent messages first and can be cut, so it
/// can lack messages with smaller ids. The position moves behind it only if its ids follow the
/// position without a gap, or the broker confirms that none is missing. Otherwise the tail reads
/// with QUERY until it has caught up.
/// </remarks>
internal sealed class Tail(Mq9Client client, string mailAddress, StartOptions start)
{
    private readonly Mq9Client _client = client;
    private readonly string _address = mailAddress;
    private FetchOptions _options = new(start)
    {
        NumMsgs = Consumer.FetchMessagesMax,
        MaxWait = Consumer.DefaultWait,
    };
    private QueryPages _pages = new(client, mailAddress, QueryFrom(start), PageUse.Watch);
    private bool _isBehind; // The last page has ended before the end of the mailbox.

    /// <summary>The next messages in order of their ids. It waits some time for one.</summary>
    public async Task<Message[]> ReadAsync(CancellationToken cancellation)
    {
        if (_options.Deliver == Deliver.Latest)
        {
            // An id, so that the tail misses no message between the first two reads.
            var info = await _client
                .MailboxInfoAsync(_address, cancellation)
                .ConfigureAwait(false);
            MoveTo(info.LastMsgId + 1);
        }
        if (_isBehind)
        {
            return await ReadPageAsync([], cancellation).ConfigureAwait(false);
        }
        var reply = await _client
            .FetchLeasedAsync(_address, _options, cancellation)
            .ConfigureAwait(false);
        Message[] fetched = [.. reply.Messages.OrderBy(each => each.MsgId)];
        if (fetched.Length == 0)
        {
            return fetched;
        }
        if (fetched[0].MsgId < _pages.FromId)
        {
            // A FETCH from beyond the end gets the next new message, as in a recreated mailbox.
            MoveTo(fetched[0].MsgId);
        }
        var hasGaps = fetched[^1].MsgId - _pages.FromId + 1 != fetched.Length;
        if (hasGaps && !reply.IsComplete)
        {
            return await ReadPageAsync(fetched, cancellation).ConfigureAwait(false);
        }
        MoveTo(fetched[^1].MsgId + 1);
        return fetched;
    }

    private static QueryOptions QueryFrom(StartOptions start)
    {
        var fromId = start.Deliver is null or Deliver.FromId ? start.FromId : null;
        var usesTime = fromId is null && start.Deliver is null or Deliver.FromTime;
        return new()
        {
            FromId = fromId,
            Since = usesTime ? start.FromTime : null,
            Tags = start.Tags,
        };
    }

    /// <summary>The next page, with the fetched messages that have left it meanwhile.</summary>
    private async Task<Message[]> ReadPageAsync(Message[] fetched, CancellationToken cancellation)
    {
        var page = await _pages.ReadAsync(cancellation).ConfigureAwait(false);
        _isBehind = page.Next is not null;
        var covered = Array.FindAll(fetched, each => each.MsgId < _pages.FromId);
        var merged = covered.UnionBy(page.Messages, each => each.MsgId);
        MoveTo(_pages.FromId);
        return [.. merged.OrderBy(each => each.MsgId)];
    }

    private void MoveTo(long msgId)
    {
        _options = _options with { Deliver = Deliver.FromId, FromId = msgId, FromTime = null };
        _pages = new(_client, _address, QueryFrom(_options), PageUse.Watch);
    }
}
