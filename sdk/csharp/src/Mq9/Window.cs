using System.Text.Json.Nodes;
using Mq9.Nats;
using Mq9.Replays;

namespace Mq9;

/// <summary>A FETCH that stays open, so that each message arrives at once and needs no request of its own.</summary>
/// <remarks>
/// <para>A window saves requests while messages arrive one by one. For many messages at once, ordinary FETCHes are cheaper. So a
/// consumer opens a window after a FETCH that has found all messages. It grows while it is full and the workers are fast, and
/// shrinks when they become slow. If it is full and cannot grow, it ends, and the consumer fetches batches.</para>
/// <para>A consumer whose messages must not arrive unasked has a window only while it is idle.</para>
/// <para>Each object opens once. Only the task that fetches sends its requests. The lock of the keeper protects its size.</para>
/// </remarks>
/// <param name="consumer">Gets the messages.</param>
/// <param name="inflight">Its messages in flight.</param>
/// <param name="lease">The length of the leases, from the last FETCH. The messages of a window do not say it.</param>
internal sealed class Window(Consumer consumer, InflightMessages inflight, TimeSpan lease)
    : IListener
{
    private const int BeyondWorkers = 16; // messages that it holds while all workers are busy, so that they never wait for them

    private readonly string _token = ReplyTokens.Next();
    private readonly int _workers = inflight.Workers;
    private readonly string _address = consumer.Client.KnownAddress(consumer.MailAddress);

    // Then an ordinary FETCH shows that the broker still serves the consumer, and which lease the mailbox defines now.
    private readonly TimeSpan _end =
        Clock.Now + Clock.Max(Consumer.DefaultWait, Clock.Bounded(consumer.Options.MaxWait));
    private volatile bool _isOver;
    private volatile bool _isSteady;
    private volatile bool _isClosed;
    private volatile bool _isIdle = inflight.IsIdle;
    private int _size;
    private bool _isFull; // since the last call of Fit
    private string _fence = ""; // of the latest message
    private bool _isFenceShared;
    private int _batched; // messages that have arrived in batches since the last single one

    public TimeSpan Lease => lease;

    /// <summary>The generation of the connection when the window was opened.</summary>
    public int Generation { get; } = consumer.Client.Connection.Generation;

    /// <summary>Whether it must be closed.</summary>
    public bool IsOver => _isOver;

    /// <summary>Whether it is open, and has a place for each worker. Then the end of a message changes nothing.</summary>
    public bool IsSteady => _isSteady;

    /// <summary>No message has been in flight since it opened. Then it stays open, without a request or a timer.</summary>
    public bool IsIdle => _isIdle;

    public bool IsClosed => _isClosed;

    /// <summary>Whether it has ended with the connection, so that messages may have been lost on their way.</summary>
    public bool IsBroken { get; private set; }

    private Mq9Client Client => consumer.Client;

    /// <summary>The size that the broker must get, or 0 if it stays or the window is over. The caller holds the lock.</summary>
    public int Fit()
    {
        var sizeMax = Math.Min(_workers + BeyondWorkers, Consumer.FetchMessagesMax);
        var (soon, others) = (inflight.Window, inflight.CountOutside(this));
        var (total, wanted) = (_size + others, Math.Max(_workers, Math.Min(soon, sizeMax)));
        var mustGrow =
            total < _workers
            || (_isFull && total < wanted && (2 * total <= wanted || wanted == sizeMax));
        var mustShrink = total > Math.Max(_workers, 2 * soon);
        var isResized = _size == 0 || mustGrow || mustShrink;
        var needsBatches = _isFull && total >= sizeMax && soon > sizeMax;
        var isWanted = _isIdle || (consumer.TakesUnasked && Clock.Now <= _end);
        if (needsBatches || (isResized && wanted <= others) || !isWanted)
        {
            _isOver = true;
        }
        isResized &= !_isOver;
        (_isFull, _size) = (false, isResized ? wanted - others : _size);
        _isSteady = !_isOver && _size >= _workers;
        return isResized ? _size : 0;
    }

    /// <summary>A message has arrived. Returns whether the size may have to change. The caller holds the lock.</summary>
    public bool OnTaken(Message message)
    {
        // Fast workers empty the window although many messages wait. The broker then sends several with one token.
        var isShared = message.Fence == _fence;
        _batched =
            isShared ? _batched + 1
            : _isFenceShared ? _batched
            : 0;
        (_isFenceShared, _fence) = (isShared, message.Fence);
        _isFull |= _batched >= _size || inflight.Count >= _size;
        var wasIdle = _isIdle;
        _isIdle = false;
        return wasIdle || (_isFull && inflight.Window > _size);
    }

    /// <summary>Opens the window, or changes its size.</summary>
    public void Send(int size)
    {
        if (!Client.Connection.Open(_token, NewRequest(size), this))
        {
            OnLost();
        }
    }

    /// <summary>Lets the task that fetches close the window.</summary>
    public void End()
    {
        _isOver = true;
        consumer.WakeFetching();
    }

    /// <summary>Gets no more messages: those on their way have arrived at the end. Throws an error if a retry may help.</summary>
    public async Task CloseAsync(CancellationToken cancellation)
    {
        var attempts = new Attempts(Client.Timeout, Client.Connection.Congestion, cancellation)
        {
            Token = _token,
        };
        try
        {
            await attempts.RunAsync(EndAsync, Decode).ConfigureAwait(false);
        }
        catch (Mq9Exception failure) when (!failure.Retryable)
        {
            // The next FETCH gets the same error.
        }
        Forget();

        Task<ReadOnlyMemory<byte>> EndAsync() =>
            Client.Connection.RequestAsync(attempts, NewRequest(0));

        static Reply? Decode(ReadOnlyMemory<byte> last) =>
            last.IsEmpty ? null : Reply.Decode(last.Span, WireJson.Default.Reply);
    }

    /// <summary>Messages that arrive after this are late.</summary>
    public void Forget()
    {
        _isClosed = true;
        Client.Connection.StopListening(_token);
    }

    /// <summary>A message, or the last reply. If that is an error that stays, the next FETCH gets it too.</summary>
    public void OnReply(Frame reply)
    {
        if (reply.ReplySubject.Length == 0)
        {
            End();
            return;
        }
        MessagesReply pushed = new([WireMessage.Pushed(reply)], null);
        var messages = Client.FetchedMessages(pushed, _address, hasGroup: true);
        consumer.OnPushed(this, messages[0], reply.ReplySubject);
    }

    public void OnLost()
    {
        IsBroken = true;
        End();
    }

    private Request NewRequest(int size)
    {
        var config = new JsonObject
        {
            ["window"] = size,
            ["num_msgs"] = Math.Max(1, size),
            ["ack_wait_ms"] = Wire.Milliseconds(lease),
            ["mailbox_ack_wait"] = Wire.Optional(consumer.Options.AckWait is null),
            ["fence"] = true,
            ["hold"] = true,
            ["worker"] = consumer.WorkerName,
            ["version"] = consumer.WorkerVersion,
            ["journal"] = consumer.WorkerVersion is null ? null : Journal.Format,
        };
        var body = new JsonObject
        {
            ["group_name"] = consumer.Options.GroupName,
            ["deliver"] = "earliest",
            ["tags"] = Wire.Tags(consumer.Options.Tags, consumer.Options.FixedTags),
            ["encoding"] = "base64",
            ["config"] = config.WithoutNulls(),
        };
        return new(Wire.Subject("MSG.FETCH", Client.OwnAgents.Complete(_address)), Wire.Body(body));
    }
}
