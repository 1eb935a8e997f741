using Mq9.Sealing;

namespace Mq9;

/// <summary>The latest message that the program has received from one mailbox.</summary>
/// <remarks>
/// A message is acknowledged when the program asks for the next one of the same mailbox, or drains the client. So a program that
/// crashes gets its last message again, and a program that continues never does. An inbox fetches nothing ahead.
/// Only the code that has got a message can have finished it, so no other job acknowledges it.
/// </remarks>
internal sealed class Inbox(Mq9Client client, string mailAddress, string groupName) : IMessageSource
{
    private readonly Lock _gate = new();
    private bool _isReceiving;
    private bool _sealedOnly; // of the running call
    private Message? _message;
    private ReceiveTicket _ticket = new(); // of the latest call, whose caller has the message
    private Lease? _lease;
    private Message? _arrived; // for the running call
    private Task? _fetching; // a FETCH continues if the program stops waiting, because a message may be on its way
    private bool _hasFailed; // the last FETCH: its reply may have leased a message to this connection

    public string GroupName => groupName;

    public bool IsReceiving => Volatile.Read(ref _isReceiving);

    /// <summary>Whether this call shows that the work on the message is done.</summary>
    public bool IsFinishedFor(ReceiveTurn turn) => turn.Earlier.Contains(_ticket);

    /// <summary>The next message. It acknowledges the previous one first.</summary>
    public async Task<Message> ReceiveAsync(
        ReceiveTurn turn,
        TimeSpan? timeout,
        bool sealedOnly,
        CancellationToken cancellation
    )
    {
        lock (_gate)
        {
            if (_isReceiving)
            {
                turn.Own.IsOver = true;
                throw Errors.InvalidRequest(
                    $"another call receives from {Wire.PublicAddress(mailAddress)}; "
                        + "to process several messages at the same time, use Work with Concurrency"
                );
            }
            (_isReceiving, _sealedOnly) = (true, sealedOnly);
        }
        Message? message;
        try
        {
            await TakeTurnAsync(turn).ConfigureAwait(false);
            await WaitAsync(Clock.EndOf(timeout), cancellation).ConfigureAwait(false);
        }
        catch (OperationCanceledException) when (cancellation.IsCancellationRequested)
        {
            // A message that has arrived in this moment is still for the program.
        }
        finally
        {
            lock (_gate)
            {
                (message, _arrived, _isReceiving) = (_arrived, null, false);
            }
        }
        if (message is null)
        {
            cancellation.ThrowIfCancellationRequested();
        }
        return message
            ?? throw Errors.Timeout(
                $"no message arrived in {Wire.PublicAddress(mailAddress)}",
                timeout!.Value
            );
    }

    /// <summary>Throws if the caller might acknowledge the unfinished work of another job.</summary>
    private async Task TakeTurnAsync(ReceiveTurn turn)
    {
        if (_message is { } message && !IsFinishedFor(turn))
        {
            turn.Own.IsOver = true;
            // The other job may have ended, and the client would then renew the lease for ever.
            await CloseAsync(isHandled: false).ConfigureAwait(false);
            throw Errors.InvalidRequest(
                $"another job or async method has received message {message.MsgId} of "
                    + $"{Wire.PublicAddress(mailAddress)} without saying whether its work is done, "
                    + "so the message comes again; call AckAsync after the work, or use Work"
            );
        }
        _ticket.IsOver = true;
        _ticket = turn.Own;
    }

    public Task<bool> AckAsync(Message message, CancellationToken cancellation) =>
        AckAsync(client, message, cancellation);

    private async Task<bool> AckAsync(
        Mq9Client sender,
        Message message,
        CancellationToken cancellation
    )
    {
        try
        {
            await GiveBackAsync(sender, message, new(), cancellation).ConfigureAwait(false);
            return message.IsAcknowledged = true;
        }
        catch (RequestException failure)
            when (failure is DeliveryLostException or NotFoundException)
        {
            return false;
        }
    }

    /// <summary>Acknowledges the message, or returns it to the group. Then the attempt counts: the program has failed.</summary>
    public async Task CloseAsync(bool isHandled)
    {
        _ticket.IsOver = true;
        if (_message is { } message)
        {
            await TryToReportAsync(
                    message,
                    isHandled ? new() : new() { Outcome = Outcome.Retry, Delay = TimeSpan.Zero }
                )
                .ConfigureAwait(false);
            if (isHandled && _message == message)
            {
                client.Log.Warning("the last message is not acknowledged, and may come again");
            }
        }
    }

    /// <summary>Fetches until a message has arrived, or until the end. It looks at least once.</summary>
    private async Task WaitAsync(TimeSpan end, CancellationToken cancellation)
    {
        var (pauses, previous) = (new Backoff(), _message);
        do
        {
            try
            {
                if (previous is not null)
                {
                    await AckAsync(client.Until(end), previous, cancellation).ConfigureAwait(false);
                    previous = null;
                }
                var rest = Clock.Min(Consumer.DefaultWait, Clock.Until(end));
                if (_fetching is { IsCompleted: false } earlier) // it may wait for longer than this call
                {
                    await earlier
                        .EndsWithinAsync(rest)
                        .WaitAsync(cancellation)
                        .ConfigureAwait(false);
                }
                else if (Volatile.Read(ref _arrived) is null)
                {
                    _fetching = FetchUntilReplyAsync(rest);
                    await WaitForFetchAsync(_fetching, end, cancellation).ConfigureAwait(false);
                }
            }
            catch (Mq9Exception failure) when (failure.Retryable) // also if too many workers wait
            {
                client.Log.Warning(
                    $"cannot receive from {mailAddress}; retrying: {failure.Message}"
                );
                await Task.Delay(Clock.Min(pauses.Next(), Clock.Until(end)), cancellation)
                    .ConfigureAwait(false);
            }
        } while (Volatile.Read(ref _arrived) is null && Clock.Now < end);
    }

    /// <summary>Also returns if the reply is overdue. A slow link prolongs the time.</summary>
    private async Task WaitForFetchAsync(Task fetch, TimeSpan end, CancellationToken cancellation)
    {
        var limit = Clock.Bounded(Clock.Until(end) + Mq9Client.LastReply);
        using var deadline = new Deadline(limit, client.Connection.Congestion, cancellation);
        try
        {
            await fetch.WaitAsync(deadline.Token).ConfigureAwait(false);
        }
        catch (OperationCanceledException) when (!cancellation.IsCancellationRequested)
        {
            // The FETCH continues without this call.
        }
    }

    /// <summary>A silent broker can still execute a FETCH that has timed out.</summary>
    /// <remarks>
    /// So this repeats it, also if the program has stopped waiting: then its message returns to the
    /// group.
    /// </remarks>
    private async Task FetchUntilReplyAsync(TimeSpan wait)
    {
        for (; ; wait = TimeSpan.Zero)
        {
            try
            {
                await FetchAsync(wait).ConfigureAwait(false);
                return;
            }
            catch (RequestTimeoutException late)
            {
                client.Log.Warning($"cannot receive from {mailAddress}; retrying: {late.Message}");
            }
        }
    }

    /// <summary>Gives the next message to the program if it still waits. Otherwise it returns the message to the group.</summary>
    private async Task FetchAsync(TimeSpan wait)
    {
        var options = new FetchOptions
        {
            GroupName = groupName,
            NumMsgs = 1,
            MaxWait = wait,
            Hold = !_hasFailed,
            Fence = true,
        };
        _hasFailed = true;
        var fetched = await client
            .FetchLeasedAsync(mailAddress, options, CancellationToken.None)
            .ConfigureAwait(false);
        _hasFailed = false;
        if (
            fetched.Messages is [var message, ..]
            && HandOver(message, fetched.Lease) is { } outcome
        )
        {
            await TryToReportAsync(message, outcome).ConfigureAwait(false);
        }
    }

    /// <summary>Returns null, or what happens to the message if the program does not get it.</summary>
    private AckOptions? HandOver(Message message, TimeSpan length)
    {
        lock (_gate)
        {
            if (!_isReceiving)
            {
                return new() { Outcome = Outcome.Release };
            }
            if (Sealer.Refusal(message, _sealedOnly) is { } reason)
            {
                return client.Sealer.Refuse(message, mailAddress, reason);
            }
            _lease = new(mailAddress, groupName, message.Fence, length, OnLost)
            {
                Unfinished = { message.MsgId },
            };
            _lease.Begin(Clock.Now, client.Connection.Generation);
            lock (client.Keeper.Gate)
            {
                client.Keeper.Keep(_lease);
            }
            message.Source = this;
            _message = _arrived = message;
            return null;
        }
    }

    private void OnLost(long msgId, Mq9Exception reason) =>
        client.Log.Warning(
            $"the program should stop its work on message {msgId} of {mailAddress}: {reason.Message}"
        );

    /// <summary>
    /// Reports the outcome of a message, and ignores a failure. If this fails, the group gets the
    /// message when its lease expires.
    /// </summary>
    private async Task TryToReportAsync(Message message, AckOptions options) =>
        await GiveBackAsync(message, options, CancellationToken.None)
            .ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);

    /// <summary>Tells the broker what has happened to the message. Once the broker has replied, this inbox has none.</summary>
    public Task GiveBackAsync(
        Message message,
        AckOptions options,
        CancellationToken cancellation
    ) => GiveBackAsync(client, message, options, cancellation);

    private async Task GiveBackAsync(
        Mq9Client sender,
        Message message,
        AckOptions options,
        CancellationToken cancellation
    )
    {
        if (message == _message)
        {
            client.Keeper.Forget(_lease!, message.MsgId);
        }
        try
        {
            await sender
                .SettleAsync(
                    mailAddress,
                    groupName,
                    [message.MsgId],
                    options with
                    {
                        Fence = message.Fence,
                    },
                    cancellation
                )
                .ConfigureAwait(false);
            Interlocked.CompareExchange(ref _message, null, message);
        }
        catch (Mq9Exception failure) when (failure is not UnavailableException)
        {
            Interlocked.CompareExchange(ref _message, null, message);
            throw;
        }
    }
}
