using System.Collections.Concurrent;
using System.Security.Cryptography;
using System.Text;
using System.Text.RegularExpressions;

namespace Mq9.Nats;

/// <summary>What one call publishes.</summary>
internal sealed record Request(
    string Subject,
    ReadOnlyMemory<byte> Payload,
    IReadOnlyDictionary<string, string>? Headers = null
)
{
    /// <summary>
    /// The payload is a buffer of the program, which may reuse it after the call.
    /// </summary>
    public bool IsPayloadBorrowed { get; init; }
}

/// <summary>Gets all replies to a request that stays open, on the task that reads the socket.</summary>
internal interface IListener
{
    void OnReply(Frame reply);

    /// <summary>The link has broken, or has lost its inbox.</summary>
    void OnLost();
}

/// <summary>Requests and their replies: which requests wait, and what happens to them when the link breaks.</summary>
/// <remarks>
/// <para>All replies arrive in one wildcard inbox. A random token in the subject identifies the request, so that another client
/// that has seen one reply subject cannot answer a later request.</para>
/// <para>A server closes the connection after some errors, for example if a request exceeds a limit that the client does not
/// know. All requests that were waiting are then repeated, one of them for ever the wrong one. So the client sends each of these
/// <i>suspects</i> alone, with a PING. If the server closes the connection again before its PONG, only this request fails.</para>
/// </remarks>
/// <param name="inboxPrefix">The beginning of all reply subjects.</param>
/// <param name="servers">Errors name them.</param>
/// <param name="connected">Waits for a link.</param>
internal sealed partial class Exchange(
    string inboxPrefix,
    Servers servers,
    Func<Attempts, ValueTask<Link>> connected
)
{
    public const int PayloadBytesMax = 1024 * 1024; // of a server that does not say it

    private const string Fetch = "$mq9.AI.MSG.FETCH.";
    private const string Suggestion = "move"; // the token for the address of a better broker
    private const string InboxSuffix = "-p-move"; // tells the broker that the client can move, and stays on its path
    private const int SubjectBytesMax = 1024; // four times the longest address
    private const int LineBytes = 200; // about those of a frame before its headers
    private const int HeadersBytesMax = 16 * 1024; // the broker rejects a command with more

    private static readonly TimeSpan Late = TimeSpan.FromSeconds(10); // in a cluster, a message can follow the last reply
    private static readonly TimeSpan EndPause = TimeSpan.FromMilliseconds(250); // a FETCH may not wait yet, or be repeated

    private readonly string _inbox =
        $"{inboxPrefix}.{RandomNumberGenerator.GetHexString(22, lowercase: true)}{InboxSuffix}.";
    private readonly Lock _gate = new(); // protects the next field
    private readonly Dictionary<string, Waiting> _waiting = []; // by reply subject
    private readonly ConcurrentDictionary<string, IListener> _listeners = []; // the same
    private readonly SemaphoreSlim _checking = new(1); // one suspect at a time

    public byte[] Subscription => Frames.Subscribe($"{_inbox}*");

    /// <summary>The reply subject for <see cref="ReleaseCheck"/>.</summary>
    public string ProbeInbox => $"{_inbox}probe";

    public bool HasListeners => !_listeners.IsEmpty;

    public bool HasRequests
    {
        get
        {
            lock (_gate)
            {
                return _waiting.Count > 0;
            }
        }
    }

    /// <summary>Wakes the <see cref="LinkWatcher"/>, which clears it.</summary>
    public Signal RequestSent { get; } = new();

    /// <summary>
    /// Marks the waiting requests. Returns whether an earlier call has marked one.
    /// </summary>
    public bool MarkRequests()
    {
        var hasMarked = false;
        foreach (var request in AllWaiting())
        {
            hasMarked |= request.IsMarked;
            request.IsMarked = true;
        }
        return hasMarked;
    }

    /// <summary>Sends a request when the client is connected, and waits for the payload of the reply.</summary>
    public async Task<ReadOnlyMemory<byte>> RequestAsync(Attempts attempts, Request request)
    {
        var replySubject = _inbox + attempts.Token;
        var waiting = new Waiting(request.Subject, replySubject);
        try
        {
            if (attempts.IsSuspect)
            {
                await SendAloneAsync(attempts, request, replySubject, waiting)
                    .ConfigureAwait(false);
            }
            else
            {
                Send(
                    await connected(attempts).ConfigureAwait(false),
                    request,
                    replySubject,
                    waiting
                );
            }
            using var canceling = attempts.Cancellation.UnsafeRegister(
                static (state, token) => ((Waiting)state!).TrySetCanceled(token),
                waiting
            );
            var reply = await waiting.Task.ConfigureAwait(false);
            return reply.HasNoResponders
                ? throw Errors.Unavailable(
                    $"{servers.Names} has no mq9 broker that answers on {Log.HideTokens(request.Subject)}"
                )
                : reply.Payload;
        }
        finally
        {
            lock (_gate)
            {
                _waiting.Remove(replySubject);
            }
            waiting.TrySetCanceled(CancellationToken.None); // for WaitIdleAsync
            var isUnsent = waiting.Withdraw();
            if (waiting.Task.IsCanceled && !isUnsent)
            {
                EndWait(waiting);
            }
            else if (waiting.Task.IsCanceled && !attempts.HasLostResponse)
            {
                attempts.BlockedBy = $"not sent: {servers.Names} has not read earlier requests";
            }
        }
    }

    /// <summary>Sends a request that stays open. Returns false if the link is lost.</summary>
    public bool Open(Link link, string token, Request request, IListener listener)
    {
        _listeners[_inbox + token] = listener;
        link.Write(Frames.Publish(request.Subject, _inbox + token, [], request.Payload.Span));
        return !link.Lost.IsCompleted; // FailAll may have run already
    }

    /// <summary>The listener still gets late replies.</summary>
    public async Task StopListeningAsync(string token)
    {
        await Task.Delay(Late).ConfigureAwait(false);
        _listeners.TryRemove(_inbox + token, out _);
    }

    /// <summary>Waits until every request has its reply. A FETCH waits for no more messages.</summary>
    public async Task WaitIdleAsync()
    {
        while (AllWaiting() is { Length: > 0 } requests)
        {
            var fetches = Array.FindAll(requests, each =>
                each.Subject.StartsWith(Fetch, StringComparison.Ordinal)
            );
            Array.ForEach(fetches, EndWait);
            await Task.WhenAll(
                    (fetches.Length > 0 ? fetches : requests).Select(Task (each) => each.Task)
                )
                .EndsWithinAsync(fetches.Length > 0 ? EndPause : Timeout.InfiniteTimeSpan)
                .ConfigureAwait(false);
        }
    }

    public bool IsSuggestion(Frame message) =>
        message.Argument.Length == _inbox.Length + Suggestion.Length
        && message.Argument == _inbox + Suggestion;

    public void OnMessage(Frame message)
    {
        if (_listeners.TryGetValue(message.Argument, out var listener))
        {
            listener.OnReply(message);
            if (message.ReplySubject.Length > 0)
            {
                return; // not the last reply, for which a request may wait
            }
        }
        Waiting? waiting;
        lock (_gate)
        {
            _waiting.TryGetValue(message.Argument, out waiting);
        }
        waiting?.TrySetResult(message); // this wakes a thread that needs the lock
    }

    /// <summary>Fails the requests that the server has rejected. If it rejects the inbox, no reply can arrive.</summary>
    public void OnServerError(string text)
    {
        if (!text.StartsWith("permissions violation", StringComparison.OrdinalIgnoreCase))
        {
            return;
        }
        foreach (
            var request in AllWaiting()
                .Where(each => text.Contains($"\"{each.Subject}\"") || text.Contains(_inbox))
        )
        {
            request.TrySetException(
                Errors.Forbidden($"permissions violation for {Log.HideTokens(request.Subject)}")
            );
        }
        if (text.Contains(_inbox))
        {
            LoseListeners();
        }
    }

    /// <summary>Each request gets its own exception, because an exception contains the stack of one caller.</summary>
    /// <param name="failure">Creates it.</param>
    /// <param name="next">The requests for this link continue.</param>
    public void FailAll(Func<Exception> failure, Link? next)
    {
        foreach (var request in AllWaiting().Where(each => next is null || each.Link != next))
        {
            request.TrySetException(failure());
        }
        LoseListeners();
    }

    /// <summary>The subjects of the requests that can wait, with their address.</summary>
    [GeneratedRegex(
        @"^\$mq9\.AI\.(?:MSG\.FETCH\.(?<to>.+)|(?:TASK\.(?:GET|STREAM|SIGNALS)|TASKGROUP\.GET)\.(?<to>.+)\.[^.]+)$"
    )]
    private static partial Regex Waits();

    /// <summary>
    /// Ends the wait of a request at the broker, so that it gets its reply at once and frees its
    /// place.
    /// </summary>
    private static void EndWait(Waiting request)
    {
        if (Waits().Match(request.Subject) is { Success: true } found)
        {
            var payload = Encoding.UTF8.GetBytes(request.ReplySubject);
            request.Link?.Write(
                Frames.Publish($"$mq9.AI.WAIT.END.{found.Groups["to"].Value}", "", [], payload)
            );
        }
    }

    private void LoseListeners()
    {
        foreach (var listener in _listeners.Values)
        {
            listener.OnLost();
        }
    }

    private Waiting[] AllWaiting()
    {
        lock (_gate)
        {
            return [.. _waiting.Values.Where(each => !each.Task.IsCompleted)];
        }
    }

    private void Send(Link link, Request request, string replySubject, Waiting waiting)
    {
        var header = Frames.HeaderBlock(request.Headers);
        CheckSizes(request, header.Length, link.Info.MaxPayload ?? PayloadBytesMax);
        waiting.Link = link;
        lock (_gate)
        {
            _waiting[replySubject] = waiting;
        }
        if (link.Lost.IsCompleted) // FailAll may have run already
        {
            throw Errors.Unavailable(
                $"the connection broke: {link.LastError}",
                Outage.ResponseLost
            );
        }
        RequestSent.Set();
        if (link.Outbox.HasCapacity)
        {
            link.Write(Frames.Publish(request.Subject, replySubject, header, request.Payload.Span));
            return;
        }
        var payload = request.IsPayloadBorrowed ? request.Payload.ToArray() : request.Payload;
        waiting.Keep(header, payload);
        link.Outbox.Defer(waiting, LineBytes + header.Length + payload.Length);
    }

    private async Task SendAloneAsync(
        Attempts attempts,
        Request request,
        string replySubject,
        Waiting waiting
    )
    {
        await _checking.WaitAsync(attempts.Cancellation).ConfigureAwait(false);
        try
        {
            // The first PING shows that the server has accepted everything that other calls have sent before.
            var link = await connected(attempts).ConfigureAwait(false);
            while (!await link.PingAsync().WaitAsync(attempts.Cancellation).ConfigureAwait(false))
            {
                await Task.Yield();
                link = await connected(attempts).ConfigureAwait(false);
            }
            Send(link, request, replySubject, waiting);
            if (
                !await link.PingAsync().WaitAsync(attempts.Cancellation).ConfigureAwait(false)
                && link.HasSuspects
            )
            {
                throw Errors.InvalidRequest(
                    $"the server has closed the connection because of it: {link.LastError}"
                );
            }
        }
        finally
        {
            _checking.Release();
        }
    }

    /// <summary>A server closes the connection of a client that exceeds its limits, so the client must know them.</summary>
    private static void CheckSizes(Request request, int headerBytes, int payloadBytesMax)
    {
        if (Encoding.UTF8.GetByteCount(request.Subject) is var subjectBytes and > SubjectBytesMax)
        {
            throw Errors.InvalidAddress(
                $"the subject has {subjectBytes} bytes, and the limit is {SubjectBytesMax}"
            );
        }
        if (headerBytes > HeadersBytesMax)
        {
            var longest = request.Headers!.MaxBy(header => header.Value.Length).Key;
            throw Errors.InvalidHeader(
                longest,
                $"all headers together have {headerBytes} bytes, and the limit is {HeadersBytesMax}"
            );
        }
        if (request.Payload.Length + (long)headerBytes is var size && size > payloadBytesMax)
        {
            var hint = request.Subject.StartsWith("$mq9.AI.MSG.SEND.", StringComparison.Ordinal)
                ? "; send larger content as a file, with SendFileAsync or SubmitFileAsync"
                : "";
            throw Errors.TooLarge($"{size} bytes with its headers, limit {payloadBytesMax}{hint}");
        }
    }

    private sealed class Waiting(string subject, string replySubject)
        : TaskCompletionSource<Frame>(TaskCreationOptions.RunContinuationsAsynchronously),
            IDeferredFrame
    {
        private Unsent? _unsent; // either the writer of the link takes it, or the end of the call

        public string Subject => subject;

        public string ReplySubject => replySubject;

        /// <summary>The link that carries the request, or null until it is sent.</summary>
        public Link? Link { get; set; }

        /// <summary>See <see cref="MarkRequests"/>.</summary>
        public bool IsMarked { get; set; }

        /// <summary>Keeps the content until the write queue asks for the frame.</summary>
        public void Keep(byte[] header, ReadOnlyMemory<byte> payload) =>
            _unsent = new(header, payload);

        /// <summary>
        /// Returns whether the request was still deferred. Then it is never sent.
        /// </summary>
        public bool Withdraw() => Interlocked.Exchange(ref _unsent, null) is not null;

        public byte[] TakeFrame() =>
            !Task.IsCompleted && Interlocked.Exchange(ref _unsent, null) is { } unsent
                ? Frames.Publish(subject, replySubject, unsent.Header, unsent.Payload.Span)
                : [];

        private sealed record Unsent(byte[] Header, ReadOnlyMemory<byte> Payload);
    }
}
