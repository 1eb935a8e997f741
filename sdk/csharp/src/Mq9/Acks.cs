namespace Mq9;

/// <summary>Acknowledges the handled messages of one consumer, in batches, and wakes the callers that wait for this.</summary>
/// <remarks>
/// <para>The messages that are handled within a few milliseconds share a request and an fsync. While the broker is not available,
/// the acknowledgements wait, and the consumer stops fetching when too many of them wait.</para>
/// <para>A message of a window has a subject of its own for this, so its acknowledgement is sent at once, and has no reply. The
/// sender <i>confirms</i> such acknowledgements together: after half a second, or when there are many. If the connection breaks
/// before, it sends them again as ordinary ones.</para>
/// </remarks>
internal sealed class AckSender(Mq9Client client, InflightMessages inflight, Action onCapacity)
{
    private const int ReportedMax = 200; // acknowledgements that are not confirmed

    private static readonly TimeSpan ConfirmAfter = TimeSpan.FromMilliseconds(500);
    private static readonly TimeSpan Delay = TimeSpan.FromMilliseconds(10);

    private readonly Signal _hasWork = new();
    private readonly Signal _isUrgent = new(); // the work is not only a confirmation
    private readonly Signal _isFinishing = new();
    private readonly Dictionary<long, TaskCompletionSource<bool>> _waiters = []; // the lock of the keeper protects it
    private readonly List<(Lease Lease, Message[] Messages)> _unanswered = []; // the broker recognizes only the same batch again
    private Task _running = Task.CompletedTask;

    /// <summary>Whether no further acknowledgement is sent. The caller holds the lock.</summary>
    public bool HasEnded { get; private set; }

    public void Start() => _running = Task.Run(RunAsync);

    /// <summary>There is a handled message.</summary>
    public void Wake()
    {
        _isUrgent.Set();
        _hasWork.Set();
    }

    /// <summary>The program has handled a message, and does not wait for the broker. The caller holds the lock.</summary>
    public void OnHandled(Message message)
    {
        if (inflight.Report(message, client.Connection.Generation, Clock.Now) is { } outcome)
        {
            client.Connection.Publish(outcome); // if this is lost, the confirmation acknowledges the message
            _hasWork.Set();
        }
        else
        {
            inflight.OnHandled(message, Clock.Now);
        }
        if (inflight.HasPendingAcks || inflight.ReportedCount >= ReportedMax)
        {
            Wake();
        }
    }

    /// <summary>Whether the acknowledgement of a handled message becomes durable. The caller holds the lock.</summary>
    public Task<bool> WaitAsync(long msgId)
    {
        _waiters.TryAdd(msgId, new(TaskCreationOptions.RunContinuationsAsynchronously));
        return _waiters[msgId].Task;
    }

    /// <summary>Acknowledges what is handled. If the broker does not respond, it delivers these messages again.</summary>
    public async Task FinishAsync()
    {
        _isFinishing.Set();
        Wake();
        // Two acknowledgements of one message would look like a lost message, so the running one must end first.
        if (await _running.EndsWithinAsync(client.Timeout).ConfigureAwait(false))
        {
            await SendAllAsync(client).ConfigureAwait(false);
        }
        else
        {
            client.Log.Warning(
                "the last acknowledgements have no reply, so messages may come again"
            );
        }
        lock (client.Keeper.Gate)
        {
            HasEnded = true;
            foreach (var waiter in _waiters.Values)
            {
                waiter.SetException(
                    Errors.Unavailable("the consumer ended before the acknowledgement")
                );
            }
            _waiters.Clear();
        }
    }

    private async Task RunAsync()
    {
        for (var pauses = new Backoff(); !_isFinishing.IsSet;)
        {
            await _hasWork.Task.ConfigureAwait(false);
            await _isUrgent.WaitAsync(ConfirmAfter).ConfigureAwait(false);
            await _isFinishing.WaitAsync(Delay).ConfigureAwait(false);
            _hasWork.Clear();
            _isUrgent.Clear();
            while (!_isFinishing.IsSet && !await SendAllAsync(client).ConfigureAwait(false))
            {
                await _isFinishing.WaitAsync(pauses.Next()).ConfigureAwait(false);
            }
            pauses.Reset();
        }
    }

    /// <summary>Acknowledges everything that is handled. Returns false if a retry may help.</summary>
    private async Task<bool> SendAllAsync(Mq9Client sender)
    {
        while (true)
        {
            try
            {
                await ConfirmAsync(sender).ConfigureAwait(false);
                if (Pending() is not { Length: > 0 } batches)
                {
                    return true;
                }
                await Task.WhenAll(
                        batches.Select(batch =>
                            AcknowledgeAsync(sender, batch.Lease, batch.Messages)
                        )
                    )
                    .ConfigureAwait(false);
            }
            catch (Mq9Exception failure)
            {
                client.Log.Warning(
                    $"cannot acknowledge messages; the group may get them again: {failure.Message}"
                );
                return false;
            }
            finally
            {
                onCapacity();
            }
        }
    }

    /// <summary>Waits until the acknowledgements without a reply are durable. If in doubt, they are pending again.</summary>
    private async Task ConfirmAsync(Mq9Client sender)
    {
        (Message Message, Lease Lease)[] reported;
        long[] msgIds;
        lock (client.Keeper.Gate)
        {
            reported = inflight.Confirmable();
            msgIds = [.. Known().Select(message => message.MsgId).Order()];
        }
        var isDurable = false;
        try
        {
            if (msgIds.Length > 0)
            {
                var lease = reported[0].Lease;
                await sender
                    .SettleAsync(lease.MailAddress, lease.GroupName, msgIds, new())
                    .ConfigureAwait(false);
                isDurable = true;
            }
        }
        catch (Mq9Exception failure) when (!failure.Retryable)
        {
            // The ordinary acknowledgements find the messages that it concerns.
        }
        finally
        {
            lock (client.Keeper.Gate)
            {
                Array.ForEach(isDurable ? Known() : [], message => Settle(message, null));
                Array.ForEach(reported, each => inflight.Repeat(each.Message.MsgId));
            }
        }

        // Those that are still leased to this connection. A broker that was restarted replies too, but knows nothing of others.
        Message[] Known() =>
            [
                .. reported
                    .Where(each => each.Lease.Generation == client.Connection.Generation)
                    .Where(each => inflight.LeaseOf(each.Message.MsgId) == each.Lease)
                    .Select(each => each.Message),
            ];
    }

    private (Lease Lease, Message[] Messages)[] Pending()
    {
        lock (client.Keeper.Gate)
        {
            var repeated = _unanswered.ToArray();
            _unanswered.Clear();
            return repeated.Length > 0
                ? repeated
                : [.. inflight.PendingAcks().Select(batch => (batch.Key, batch.ToArray()))];
        }
    }

    /// <summary>Acknowledges messages of one lease. Throws an error if a retry may help.</summary>
    private async Task AcknowledgeAsync(Mq9Client sender, Lease lease, Message[] messages)
    {
        Mq9Exception? rejection = null;
        try
        {
            var msgIds = messages.Select(message => message.MsgId).Order();
            var options = new AckOptions { Fence = lease.Fence };
            await sender
                .SettleAsync(lease.MailAddress, lease.GroupName, msgIds, options)
                .ConfigureAwait(false);
        }
        catch (DeliveryLostException) when (messages.Length > 1)
        {
            foreach (var message in messages) // some of them may still be leased
            {
                await AcknowledgeAsync(sender, lease, [message]).ConfigureAwait(false);
            }
            return;
        }
        catch (Mq9Exception failure) when (!failure.Retryable)
        {
            rejection = failure;
        }
        catch (Mq9Exception)
        {
            lock (client.Keeper.Gate)
            {
                _unanswered.Add((lease, messages));
            }
            throw;
        }
        lock (client.Keeper.Gate)
        {
            // A message that has arrived again meanwhile needs an acknowledgement for its new lease.
            foreach (
                var message in messages.Where(each =>
                    (inflight.LeaseOf(each.MsgId) ?? lease) == lease
                )
            )
            {
                Settle(message, rejection);
            }
        }
    }

    private void Settle(Message message, Mq9Exception? rejection)
    {
        _waiters.Remove(message.MsgId, out var waiter);
        if (rejection is DeliveryLostException)
        {
            inflight.OnAckRejected(message, isFinished: waiter is null);
            waiter?.SetResult(false);
            return;
        }
        inflight.OnAcknowledged(message.MsgId);
        message.IsAcknowledged = rejection is null;
        _ = rejection is null ? waiter?.TrySetResult(true) : waiter?.TrySetException(rejection);
    }
}
