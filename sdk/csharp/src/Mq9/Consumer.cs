using System.Runtime.ExceptionServices;
using Mq9.Sealing;

namespace Mq9;

/// <summary>Reads one mailbox, or those of a pattern, for a loop or for a function. Delivery is at least once.</summary>
/// <remarks>It fetches ahead, hands out messages, keeps their leases, acknowledges them, and survives reconnects.</remarks>
public sealed partial class Consumer : IAsyncEnumerable<Message>, IAsyncDisposable, IMessageSource
{
    internal const string DefaultGroup = "default";
    internal const int FetchMessagesMax = 1000;

    internal static readonly TimeSpan DefaultWait = TimeSpan.FromSeconds(5); // of a FETCH; then an idle consumer has a window

    private static readonly TimeSpan LastReply = TimeSpan.FromSeconds(2); // at the end, for messages that are on their way
    private static readonly TimeSpan CloseDelay = TimeSpan.FromMilliseconds(100); // until the connection is closed
    private static readonly TimeSpan NextAttemptDelay = TimeSpan.FromMilliseconds(200); // while the previous one still runs

    private readonly Workers? _workers;
    private readonly WorkFunction? _function; // the members of a pattern share this object
    private readonly AckSender _acks;
    private readonly InflightMessages _inflight; // the lock of the keeper protects it and the next two fields
    private readonly List<(Outcome Outcome, Returned Message)> _unhandled = [];
    private bool _hasStarted;
    private readonly SemaphoreSlim _hasMessages = new(0); // a message wakes only one worker; at the end, each wakes the next
    private readonly Signal _hasCapacity = new(); // also set at the end
    private readonly Signal _isStopping = new();
    private TimeSpan? _drainStart;
    private TimeSpan? _drainEnd; // then the functions are canceled
    private readonly Signal _isCanceled = new();
    private readonly Signal _hasEnded = new();
    private readonly Signal _hasFetched = new(); // the last FETCH has its response
    private readonly CancellationTokenSource _closing = new();
    private readonly Lazy<Task> _closed;
    private string? _served; // the address for which the heartbeats count it as a worker
    private volatile Window? _window; // only the task that fetches changes it
    private volatile ExceptionDispatchInfo? _failure;

    internal Consumer(
        Mq9Client client,
        string mailAddress,
        ConsumeOptions options,
        WorkFunction? function
    )
    {
        if (options.Concurrency < 1 || options.NumMsgs < 1)
        {
            throw Errors.InvalidRequest("Concurrency and NumMsgs must be at least 1");
        }
        client.Sealer.CheckReader(options.SealedOnly);
        (Client, MailAddress, Options, _function) = (client, mailAddress, options, function);
        _inflight = new(Math.Min(options.NumMsgs, FetchMessagesMax), options.Concurrency);
        _closed = new(CloseOnceAsync);
        _acks = new(client, _inflight, OnCapacity);
        _workers = function is null ? null : new(this, function);
    }

    internal Mq9Client Client { get; }

    internal string MailAddress { get; }

    internal ConsumeOptions Options { get; }

    internal bool HasReturnedAll => _hasFetched.IsSet;

    internal string? WorkerName => _workers is null ? null : Workers.Name;

    internal string? WorkerVersion => _workers?.AnnouncedVersion;

    internal bool IsStopping => _isStopping.IsSet;

    internal TimeSpan DrainTimeLeft
    {
        get
        {
            lock (Gate)
            {
                var end = _drainEnd ?? _drainStart + Runs.Draining.DefaultTime;
                return end is null || _isCanceled.IsSet ? TimeSpan.Zero : end.Value - Clock.Now;
            }
        }
    }

    /// <summary>Whether messages may arrive while others are in flight.</summary>
    internal bool TakesUnasked =>
        Options is { AutoAck: true, Tags: null } && !_inflight.IsUnbuffered;

    string IMessageSource.GroupName => Options.GroupName;

    private Lock Gate => Client.Keeper.Gate;

    /// <summary>The messages, for one <c>await foreach</c>. An error that a retry cannot fix ends the loop.</summary>
    /// <remarks>
    /// The consumer acknowledges a message when the loop requests the next one. Leaving the loop stops the consumer. The current
    /// message then returns to the group unless the program has acknowledged it, because it may not be handled.
    /// </remarks>
    public async IAsyncEnumerator<Message> GetAsyncEnumerator(
        CancellationToken cancellationToken = default
    )
    {
        if (!Start())
        {
            throw Errors.InvalidRequest(
                "this consumer has a function, or has had a loop; call Consume for each loop"
            );
        }
        try
        {
            Func<CancellationToken, ValueTask<Message?>> next = IsPattern
                ? NextOfMembersAsync
                : NextAsync;
            while (await next(cancellationToken).ConfigureAwait(false) is { } message)
            {
                yield return message;
                (_current ?? this).OnHandled(message); // the loop has requested the next message
            }
            _failure?.Throw();
        }
        finally
        {
            await StopAsync().ConfigureAwait(false);
        }
    }

    /// <summary>Waits until the consumer has ended. Throws the error that has ended it.</summary>
    /// <param name="cancellationToken">Ends the wait, and not the consumer.</param>
    public async Task WaitAsync(CancellationToken cancellationToken = default)
    {
        await _hasEnded.WaitAsync(cancellationToken).ConfigureAwait(false);
        _failure?.Throw();
    }

    /// <summary>Finishes the running work, then stops.</summary>
    /// <remarks>
    /// The consumer returns the buffered messages to the group. It waits until the functions or the loop have finished their
    /// current messages, and acknowledges them. A function that calls this does not wait for itself. In a loop, use <c>break</c>.
    /// Before its next step, a task goes to another worker. If there is none, it continues here for
    /// up to 30 s.
    /// </remarks>
    public Task DrainAsync()
    {
        var finishing = FinishAsync();
        return Workers.Current is { } current && ReferenceEquals(current._function, _function)
            ? Task.CompletedTask
            : finishing;
    }

    /// <summary>Stops now: cancels the functions, acknowledges the handled messages, and returns all others.</summary>
    public Task StopAsync()
    {
        StopFetching();
        _isCanceled.Set();
        return _hasEnded.Task;
    }

    /// <summary>Stops the consumer, as <see cref="StopAsync"/> does.</summary>
    public ValueTask DisposeAsync() => new(StopAsync());

    async Task<bool> IMessageSource.AckAsync(Message message, CancellationToken cancellation)
    {
        Task<bool>? durable = null;
        lock (Gate)
        {
            if (message.IsOverdue)
            {
                return false;
            }
            if (!_acks.HasEnded)
            {
                durable = _inflight.OnHandled(message, Clock.Now)
                    ? _acks.WaitAsync(message.MsgId)
                    : Task.FromResult(message.IsAcknowledged);
            }
        }
        _acks.Wake();
        OnCapacity();
        if (durable is not null)
        {
            return await durable.WaitAsync(cancellation).ConfigureAwait(false);
        }
        try
        {
            await Client
                .SettleAsync(
                    MailAddress,
                    Options.GroupName,
                    [message.MsgId],
                    new() { Fence = message.Fence },
                    cancellation
                )
                .ConfigureAwait(false);
            return true;
        }
        catch (DeliveryLostException)
        {
            return false;
        }
    }

    async Task IMessageSource.GiveBackAsync(
        Message message,
        AckOptions options,
        CancellationToken cancellation
    )
    {
        Lease? lease;
        lock (Gate)
        {
            lease =
                message.IsOverdue || _inflight.IsReplaced(message)
                    ? null
                    : _inflight.OnReturned(message.MsgId, Clock.Now);
        }
        OnCapacity();
        if (lease is null && (message.IsOverdue || message.Fence.Length == 0 || _acks.HasEnded))
        {
            return;
        }
        try
        {
            options = options with { Fence = lease?.Fence ?? message.Fence }; // without a lease, an earlier call may have failed
            await Client
                .SettleAsync(MailAddress, Options.GroupName, [message.MsgId], options, cancellation)
                .ConfigureAwait(false);
        }
        catch (RequestException) when (lease is null)
        {
            // The group has the message already.
        }
        catch
        {
            _window?.End(); // see OnReported
            throw;
        }
    }

    /// <summary>Returns false if the consumer has started or stopped before.</summary>
    internal bool Start()
    {
        if (Interlocked.Exchange(ref _hasStarted, true))
        {
            return false;
        }
        Client.OnConsumerStarted(this);
        _served =
            _workers is null || IsPattern ? null : Client.Heartbeats.OnWorkerStarted(MailAddress);
        _ = IsPattern ? Task.Run(RunPatternAsync) : Task.Run(RunAsync);
        return true;
    }

    /// <summary>Drains, and always waits for the end.</summary>
    internal Task FinishAsync(TimeSpan? timeout = null)
    {
        lock (Gate)
        {
            _drainStart ??= Clock.Now;
            if (timeout is { } limit && limit != Timeout.InfiniteTimeSpan)
            {
                var end = Clock.Now + Clock.Bounded(limit);
                _drainEnd = Clock.Min(end, _drainEnd ?? end);
            }
        }
        StopFetching();
        lock (Gate)
        {
            GiveUp(Outcome.Release, _inflight.ClearBuffer());
        }
        return _hasEnded.Task;
    }

    /// <summary>The client closes. Returned messages wait until then, so that a waiting FETCH does not get them.</summary>
    internal Task CloseAsync() => _closed.Value; // a drain and its deadline must wait for the same requests

    /// <summary>The next message, or null at the end.</summary>
    /// <remarks>A member in a loop over a pattern does not wait for a message.</remarks>
    internal async ValueTask<Message?> NextAsync(CancellationToken cancellation)
    {
        while (!_isStopping.IsSet)
        {
            cancellation.ThrowIfCancellationRequested();
            Message? message;
            lock (Gate)
            {
                while (
                    (message = _inflight.Next(Clock.Now)) is not null
                    && _inflight.TakeFinished(message)
                )
                {
                    _inflight.OnHandled(message, Clock.Now);
                    _acks.Wake();
                }
                while (message is null && _hasMessages.Wait(0, CancellationToken.None))
                {
                    // Other workers have taken these messages.
                }
            }
            OnCapacity();
            if (message is not null && Sealer.Refusal(message, Options.SealedOnly) is { } reason)
            {
                await RefuseAsync(message, reason).ConfigureAwait(false);
                continue;
            }
            if (message is not null || _loop is not null)
            {
                return message;
            }
            if (!_isStopping.IsSet) // the stop may have released the semaphore before it was emptied
            {
                await _hasMessages.WaitAsync(cancellation).ConfigureAwait(false);
            }
        }
        _hasMessages.Release();
        return null;
    }

    /// <summary>
    /// Makes a message a dead letter, or lets it wait for a key. If this fails, it comes again.
    /// </summary>
    internal async Task RefuseAsync(Message message, string reason) =>
        await ((IMessageSource)this)
            .GiveBackAsync(
                message,
                Client.Sealer.Refuse(message, MailAddress, reason),
                CancellationToken.None
            )
            .ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);

    /// <summary>The lease of this attempt. Null if its message is lost or acknowledged.</summary>
    internal Lease? LeaseOf(Message message)
    {
        lock (Gate)
        {
            return _inflight.IsReplaced(message) ? null : _inflight.LeaseOf(message.MsgId);
        }
    }

    /// <summary>The attempt has reached its time limit: no more renewals, also if the function needs long to end.</summary>
    internal void OnOverdue(Message message)
    {
        lock (Gate)
        {
            message.IsOverdue = true;
            LeaseOf(message)?.Unfinished.Remove(message.MsgId);
        }
    }

    /// <summary>The program has finished with a message.</summary>
    internal void OnHandled(Message message)
    {
        lock (Gate)
        {
            if (Options.AutoAck)
            {
                _acks.OnHandled(message);
            }
            else if (!_inflight.IsReplaced(message))
            {
                _inflight.OnKept(message.MsgId, Clock.Now);
            }
        }
        OnCapacity();
    }

    /// <summary>The broker knows the outcome of a message. A dropped one has none, and the broker may deliver it again.</summary>
    internal void OnReported(Message message, bool isDropped)
    {
        lock (Gate)
        {
            if (_inflight.IsReplaced(message))
            {
                return;
            }
            var lease = _inflight.OnReturned(message.MsgId, Clock.Now);
            if (!isDropped)
            {
                _inflight.OnAcknowledged(message.MsgId);
            }
            else if (lease is not null && lease.Fence != message.Fence) // the next attempt has arrived, and no worker has got it
            {
                _unhandled.Add((Outcome.Release, new(lease.Fence, message.MsgId)));
                _ = Task.Run(() => ReturnUnhandledAsync(TimeSpan.Zero));
            }
        }
        if (isDropped)
        {
            _window?.End(); // the broker may still count the message, so it would keep its place in the window
        }
        OnCapacity();
    }

    /// <summary>A run waits for a subtask in the same mailbox. Without another worker, it could wait for ever.</summary>
    internal void AddWorker()
    {
        CountWorkers(1);
        _workers!.Add(1);
    }

    internal void CountWorkers(int change)
    {
        lock (Gate)
        {
            _inflight.Workers += change;
        }
        _window?.End(); // it has the size for the earlier number
        _hasCapacity.Set();
    }

    internal void WakeFetching() => _hasCapacity.Set();

    /// <summary>A message of a window has arrived, with the subject for its outcome.</summary>
    internal void OnPushed(Window window, Message message, string outcome)
    {
        lock (Gate)
        {
            if (
                Take([message], window.Lease, window, outcome)
                || window.OnTaken(message)
                || _inflight.IsUnbuffered
            )
            {
                _hasCapacity.Set();
            }
        }
        if (window.IsClosed && _isStopping.IsSet) // the task that fetches may have ended
        {
            _ = Task.Run(() => ReturnUnhandledAsync(TimeSpan.Zero));
        }
    }

    private async Task CloseOnceAsync()
    {
        await StopAsync().ConfigureAwait(false);
        if (_window is not null && Client.Connection.IsConnected)
        {
            await _hasFetched.WaitAsync(LastReply).ConfigureAwait(false); // messages can be on their way
        }
        await _closing.CancelAsync().ConfigureAwait(false);
        await _hasFetched.Task.ConfigureAwait(false);
        await ReturnUnhandledAsync(CloseDelay).ConfigureAwait(false);
    }

    private void StopFetching()
    {
        _isStopping.Set();
        _hasMessages.Release();
        _hasCapacity.Set();
        _loop?.RequestTurn(this);
        if (!Interlocked.Exchange(ref _hasStarted, true))
        {
            _hasEnded.Set();
            _hasFetched.Set();
        }
    }

    /// <summary>These messages go back to the group. The caller holds the lock.</summary>
    private void GiveUp(Outcome outcome, List<Returned> messages)
    {
        foreach (var message in messages)
        {
            _unhandled.Add((outcome, message));
        }
    }

    private async Task RunAsync()
    {
        _ = FetchMessagesAsync();
        _acks.Start();
        await Task.WhenAny(_workers?.RunAsync() ?? _isCanceled.Task, _isCanceled.Task)
            .ConfigureAwait(false);
        StopFetching();
        lock (Gate)
        {
            GiveUp(Outcome.Release, _inflight.ClearBuffer());
            // A loop may have ended because it failed. Then the attempt must count, or the message returns for ever.
            GiveUp(_workers is null ? Outcome.Retry : Outcome.Release, _inflight.ClearUnfinished());
        }
        _workers?.Stop();
        if (_served is not null)
        {
            Client.Heartbeats.OnWorkerEnded(_served, hasFailed: _failure is not null);
        }
        await _acks.FinishAsync().ConfigureAwait(false);
        _hasEnded.Set();
    }

    /// <summary>Fetches until the consumer stops, then returns the messages that no worker has handled.</summary>
    private async Task FetchMessagesAsync()
    {
        try
        {
            await FetchUntilStoppedAsync().ConfigureAwait(false);
            if (_window is { IsClosed: false } last)
            {
                await last.CloseAsync(_closing.Token).ConfigureAwait(false);
            }
        }
        catch (Exception failure) // the program gets it, unless it has stopped the consumer
        {
            OnFailure(failure);
            _window?.Forget();
        }
        for (var round = 0; round < 2 && !_closing.IsCancellationRequested; round++) // before and after the end of the work
        {
            await ReturnUnhandledAsync(TimeSpan.Zero).ConfigureAwait(false);
            await _hasEnded.Task.ConfigureAwait(false);
        }
        _hasFetched.Set();
    }

    private async Task FetchUntilStoppedAsync()
    {
        var pauses = new Backoff();
        var options = new FetchOptions(Options)
        {
            GroupName = Options.GroupName,
            MaxWait = Options.MaxWait,
            ForceDeliver = Options.ForceDeliver,
            FixedTags = Options.FixedTags,
            AckWait = Options.AckWait,
            Hold = true,
            Fence = true,
            Worker = WorkerName,
            Version = WorkerVersion,
            IsBusy = () => !IsIdle(),
        };
        TimeSpan? windowLease = null; // if the last FETCH has probably found all messages, or the consumer is idle
        while (!_isStopping.IsSet)
        {
            try
            {
                if (_window is { } window)
                {
                    await KeepWindowAsync(window).ConfigureAwait(false);
                    // While the workers have messages, a FETCH without `hold` would end their renewed leases.
                    options = options with { Hold = !(window.IsBroken && IsIdle()) };
                    windowLease = null;
                    continue;
                }
                var count = await WaitForCapacityAsync().ConfigureAwait(false);
                if (count == 0 || (windowLease is { } lease && OpenWindow(lease)))
                {
                    continue;
                }
                var wasIdle = Options.UntilEmpty && IsIdle();
                var fetched = await Client
                    .FetchLeasedAsync(MailAddress, options with { NumMsgs = count }, _closing.Token)
                    .ConfigureAwait(false);
                if (Take(fetched.Messages, fetched.Lease, null, "") && !_isStopping.IsSet)
                {
                    await ReturnUnhandledAsync(NextAttemptDelay).ConfigureAwait(false);
                }
                var found = fetched.Messages.Count;
                var isRead = found > 0 && (found < count || count <= _inflight.Workers);
                var isIdle = found == 0 && IsIdle();
                windowLease = (isRead && TakesUnasked) || isIdle ? fetched.Lease : null;
                options = options with { ForceDeliver = false, Hold = true };
                pauses.Reset();
                if (wasIdle && found == 0 && await IsEmptyAsync().ConfigureAwait(false))
                {
                    StopFetching();
                }
            }
            catch (Mq9Exception failure) when (failure.Retryable)
            {
                Client.Log.Warning($"cannot fetch from {MailAddress}; retrying: {failure.Message}");
                // The lost reply may have leased messages to this connection. See FetchLeasedAsync.
                options = options with { Hold = !IsIdle() };
                windowLease = null;
                await _isStopping.WaitAsync(pauses.Next()).ConfigureAwait(false);
            }
        }
    }

    private bool IsIdle()
    {
        lock (Gate)
        {
            return _inflight.IsIdle;
        }
    }

    /// <summary>A FETCH also finds nothing while a limit of the mailbox holds messages back.</summary>
    private async Task<bool> IsEmptyAsync() =>
        Options is { Tags: [_, ..], FixedTags: false }
        || await Client
            .FindMailboxAsync(Client.KnownAddress(MailAddress), _closing.Token)
            .ConfigureAwait(false)
            is not { } info
        || !info.Groups.Any(group => group.Name == Options.GroupName && group.Lag > group.Unacked);

    /// <summary>How many messages the next FETCH requests, or 0 at the end.</summary>
    private async Task<int> WaitForCapacityAsync()
    {
        while (!_isStopping.IsSet)
        {
            int count;
            bool isBuffering;
            lock (Gate)
            {
                // Other members of the group can have the buffered messages if the workers do not keep up.
                GiveUp(Outcome.Release, _inflight.StopWaiting(Clock.Now));
                (count, isBuffering) = (
                    Math.Min(_inflight.FetchSize(), FetchMessagesMax),
                    _inflight.IsBuffering
                );
                _hasCapacity.Clear();
                _inflight.OnFetchSent();
            }
            await ReturnUnhandledAsync(TimeSpan.Zero).ConfigureAwait(false);
            if (_isStopping.IsSet || count > 0)
            {
                return _isStopping.IsSet ? 0 : count;
            }
            await (
                (
                    isBuffering
                        ? _hasCapacity.WaitAsync(InflightMessages.Stalled)
                        : _hasCapacity.Task
                ).ConfigureAwait(false)
            );
        }
        return 0;
    }

    /// <summary>Returns false if this consumer needs ordinary FETCHes.</summary>
    private bool OpenWindow(TimeSpan lease)
    {
        lock (Gate)
        {
            var isPossible = !Options.UntilEmpty && _inflight.Workers <= FetchMessagesMax;
            _window = isPossible && !_isStopping.IsSet ? new(this, _inflight, lease) : null;
            return _window is not null;
        }
    }

    /// <summary>Changes the size of the window until it is over, and then closes it.</summary>
    private async Task KeepWindowAsync(Window window)
    {
        while (!window.IsOver && !_isStopping.IsSet)
        {
            int size;
            lock (Gate)
            {
                _hasCapacity.Clear();
                _inflight.OnFetchSent(); // no reply to an earlier FETCH is on its way
                // An open window would get returned messages again, and a message on its way would overtake them.
                if (_unhandled.Count > 0 || _inflight.IsStalled(Clock.Now))
                {
                    window.End();
                }
                size = window.Fit();
            }
            if (size > 0)
            {
                window.Send(size);
            }
            if (!window.IsOver && !_isStopping.IsSet)
            {
                await (
                    window.IsIdle
                        ? _hasCapacity.Task
                        : _hasCapacity.WaitAsync(InflightMessages.Stalled)
                ).ConfigureAwait(false);
            }
        }
        await window.CloseAsync(_closing.Token).ConfigureAwait(false);
        _window = _isStopping.IsSet ? window : null; // see CloseOnceAsync
    }

    /// <summary>Buffers messages of one lease. Returns whether some go back to the group.</summary>
    /// <remarks>So do those whose previous attempts still run here, because their end would drop the new ones.</remarks>
    private bool Take(
        IReadOnlyList<Message> messages,
        TimeSpan length,
        Window? window,
        string outcome
    )
    {
        lock (Gate)
        {
            var now = Clock.Now;
            var wanted = new List<Message>(messages.Count);
            foreach (var message in messages)
            {
                if (_isStopping.IsSet || _inflight.IsNextAttempt(message, now))
                {
                    _unhandled.Add((Outcome.Release, new(message.Fence, message.MsgId)));
                }
                else
                {
                    wanted.Add(message);
                }
            }
            if (wanted.Count > 0)
            {
                var lease = new Lease(
                    MailAddress,
                    Options.GroupName,
                    messages[0].Fence,
                    length,
                    OnLost
                )
                {
                    Window = window,
                    Outcome = outcome,
                };
                lease.Begin(now, window?.Generation ?? Client.Connection.Generation);
                var added = _inflight.Add(wanted, lease, now);
                added.ForEach(message => message.Source = this);
                GiveUp(Outcome.Release, _inflight.ClearSurplus());
                Client.Keeper.Keep(lease);
                WakeWorkers(added.Count);
                _loop?.RequestTurn(this);
                if (_inflight.HasPendingAcks)
                {
                    _acks.Wake();
                }
            }
            return wanted.Count < messages.Count;
        }
    }

    private void WakeWorkers(int count)
    {
        if (Math.Min(count, _inflight.Workers - _hasMessages.CurrentCount) is > 0 and var missing)
        {
            _hasMessages.Release(missing);
        }
    }

    /// <summary>A message was taken or handled.</summary>
    private void OnCapacity()
    {
        if (_window is not { IsSteady: true })
        {
            _hasCapacity.Set();
        }
    }

    /// <summary>Returns the prefetched messages, so that none starts during the pause.</summary>
    internal async Task OnDeliveryPausedAsync()
    {
        lock (Gate)
        {
            GiveUp(Outcome.Release, _inflight.ClearBuffer());
        }
        await ReturnUnhandledAsync(TimeSpan.Zero).ConfigureAwait(false);
        _hasCapacity.Set();
    }

    /// <summary>Ends the consumer with an error that a retry cannot fix.</summary>
    private void OnFailure(Exception failure)
    {
        if (_isStopping.IsSet)
        {
            return;
        }
        _failure = ExceptionDispatchInfo.Capture(failure);
        StopFetching();
        if (_workers is not null)
        {
            Client.Log.Error($"the worker for {MailAddress} ends: {failure.Message}");
            _isCanceled.Set();
        }
    }

    /// <summary>Another worker has the message, or will get it, or its task has ended.</summary>
    private void OnLost(long msgId, Mq9Exception reason)
    {
        bool isInProgress;
        lock (Gate)
        {
            // If messages must not wait, the worker is not free for the next one before its function has ended.
            isInProgress =
                (_workers is not null && _inflight.IsUnbuffered && _inflight.IsInProgress(msgId))
                || _inflight.OnLost(msgId);
        }
        if (isInProgress)
        {
            Client.Log.Warning(
                $"the program should stop its work on message {msgId} of {MailAddress}: {reason.Message}"
            );
        }
        _workers?.StopFunction(msgId);
        _hasCapacity.Set();
    }

    /// <summary>Returns messages to the group, so that other members do not have to wait until the leases expire.</summary>
    private async Task ReturnUnhandledAsync(TimeSpan delay)
    {
        ILookup<(Outcome Outcome, string Fence), long> batches;
        lock (Gate)
        {
            batches = _unhandled.ToLookup(
                each => (each.Outcome, each.Message.Fence),
                each => each.Message.MsgId
            );
            _unhandled.Clear();
        }
        var requests = batches.Select(batch =>
            Client.SettleAsync(
                MailAddress,
                Options.GroupName,
                batch,
                new()
                {
                    Outcome = batch.Key.Outcome,
                    Fence = batch.Key.Fence,
                    Delay = delay,
                }
            )
        );
        // If this fails, the group gets the messages when their leases expire.
        await Task.WhenAll(requests).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
    }
}
