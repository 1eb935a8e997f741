using System.Buffers;
using System.Net;
using System.Net.Security;
using System.Net.Sockets;
using System.Net.WebSockets;
using System.Text.Json;

namespace Mq9.Nats;

/// <summary>What a link reports, on the task that reads its socket.</summary>
internal interface ILinkEvents
{
    void OnMessage(Frame message);

    void OnInfo(Link link);

    void OnServerError(string text);
}

/// <summary>The server has ended the handshake with -ERR.</summary>
internal sealed class RejectedException(string text) : IOException(text)
{
    public bool IsForCredentials =>
        Message.Contains("authorization", StringComparison.OrdinalIgnoreCase);

    /// <summary>Whether the server has stopped waiting for the login.</summary>
    public bool IsTimeout =>
        Message.Equals("Authentication Timeout", StringComparison.OrdinalIgnoreCase);
}

/// <summary>One connection to one server: the socket, TLS, the handshake, and frames in both directions.</summary>
/// <remarks>
/// A link never reconnects: a <see cref="Race"/> opens the next one, with <see cref="GreetAsync"/> and <see cref="LogInAsync"/>.
/// </remarks>
internal sealed class Link(Server server, IPAddress ip, TlsSettings tls, ILinkEvents events)
{
    private const int WriteBytes = 64 * 1024; // a longer write contains only one frame, because servers limit WebSocket messages

    private const string Expired = "User Authentication Expired";

    private static readonly TimeSpan TlsFirstWait = TimeSpan.FromMilliseconds(250);

    private readonly Socket _socket = new(SocketType.Stream, ProtocolType.Tcp) { NoDelay = true };
    private readonly Queue<TaskCompletionSource> _pongs = new();
    private readonly TaskCompletionSource _lost = new(
        TaskCreationOptions.RunContinuationsAsynchronously
    );
    private SniffingStream? _tcp;
    private volatile string? _abortReason;
    private Stream _stream = Stream.Null;
    private FrameReader _reader = null!; // the handshake creates it

    public Server Server => server;

    public IPAddress Ip => ip;

    public bool IsTls { get; private set; }

    /// <summary>What the link sends in the background. After its end, the rest is lost.</summary>
    public WriteQueue Outbox { get; } = new();

    /// <summary>Whether the server sees the same ends of the socket as the client.</summary>
    public bool IsUnrelayed { get; private set; }

    /// <summary>Frames wait until this task has ended. Set it before the first one.</summary>
    public Task Predecessor { get; set; } = Task.CompletedTask;

    public ServerInfo Info { get; private set; } = null!; // the handshake reads it

    /// <summary>Ends when the link has ended, after all messages that have arrived.</summary>
    public Task Lost => _lost.Task;

    /// <summary>How often data has arrived.</summary>
    public long Reads => _tcp?.Reads ?? 0;

    /// <summary>Why the link is lost, for example the text of the last -ERR.</summary>
    public string LastError { get; private set; } = "";

    /// <summary>Whether the last frame of the server was -ERR.</summary>
    public bool IsRejected { get; private set; }

    /// <summary>
    /// Whether a request may have ended the link. An expired token is no such end.
    /// </summary>
    public bool HasSuspects =>
        IsRejected && !LastError.Equals(Expired, StringComparison.OrdinalIgnoreCase);

    /// <summary>
    /// Whether the other side has accepted the connection, and closed it without INFO.
    /// </summary>
    public bool IsClosedBeforeGreeting(Exception failure)
    {
        var isReset =
            failure.GetBaseException()
            is SocketException
            {
                SocketErrorCode: SocketError.ConnectionReset
                    or SocketError.ConnectionAborted
                    or SocketError.Shutdown,
            };
        return Info is null && (isReset || _tcp is { HasEnded: true });
    }

    /// <summary>Connects, and reads the first INFO. Sends no NATS frame.</summary>
    public async Task GreetAsync(TlsStart start, CancellationToken cancellation)
    {
        if (server.Scheme == "ws" && tls.IsRequired(server))
        {
            throw new IOException("the server has no TLS: its URL must begin with wss");
        }
        await _socket.ConnectAsync(ip, server.Port, cancellation).ConfigureAwait(false);
        await ReadGreetingAsync(start, cancellation).ConfigureAwait(false);
        tls.OnGreeting(server, IsTls);
        var hasSamePorts =
            (Info.ClientPort, Info.Port)
            == (((IPEndPoint)_socket.LocalEndPoint!).Port, server.Port);
        IsUnrelayed =
            hasSamePorts
            && IPAddress.TryParse(Info.ServerIp, out var seen)
            && seen.MapToIPv6().Equals(ip.MapToIPv6());
        if (server.Origin is { } origin && !origin.IsSameCluster(Info))
        {
            throw new IOException("the server belongs to another cluster");
        }
    }

    /// <summary>Starts TLS if one side requires it, sends CONNECT and PING, and reads PONG.</summary>
    public async Task LogInAsync(Login login, CancellationToken cancellation)
    {
        if (!IsTls && !server.IsWebSocket && (tls.IsRequired(server) || Info.TlsRequired))
        {
            if (!Info.TlsRequired && !Info.TlsAvailable)
            {
                throw new IOException("the server has no TLS");
            }
            await StartTlsAsync(cancellation).ConfigureAwait(false);
        }
        var fields = await login.FieldsAsync(server, Info, cancellation).ConfigureAwait(false);
        await _stream
            .WriteAsync((byte[])[.. Frames.Connect(fields), .. Frames.Ping], cancellation)
            .ConfigureAwait(false);
        await ReadUntilAsync("PONG", cancellation).ConfigureAwait(false);
    }

    /// <summary>Sends one request between the login and <see cref="Start"/>, and reads its reply.</summary>
    public async Task<Frame> RequestAsync(
        string subject,
        string inbox,
        byte[] payload,
        CancellationToken cancellation
    )
    {
        var request = Frames.Publish(subject, inbox, [], payload);
        byte[] frames = [.. Frames.SubscribeOnce(inbox), .. request];
        await _stream.WriteAsync(frames, cancellation).ConfigureAwait(false);
        while (true)
        {
            var frame = await _reader.ReadAsync(cancellation).ConfigureAwait(false);
            if (frame.Verb is "MSG" or "HMSG")
            {
                return frame;
            }
            OnFrame(frame);
            if (IsRejected)
            {
                throw new RejectedException(LastError);
            }
        }
    }

    /// <summary>Reads and writes in the background, until the link is lost.</summary>
    public void Start()
    {
        _ = Task.Run(ReadFramesAsync, CancellationToken.None);
        _ = Task.Run(WriteFramesAsync, CancellationToken.None);
    }

    /// <summary>Sends a frame in the background. After the end of the link, it is lost.</summary>
    public void Write(byte[] frame) => Outbox.Add(frame);

    /// <summary>Whether the server responds after everything that was sent, and before the link is lost.</summary>
    public async Task<bool> PingAsync()
    {
        var pong = new TaskCompletionSource(TaskCreationOptions.RunContinuationsAsynchronously);
        lock (_pongs)
        {
            _pongs.Enqueue(pong);
            Write(Frames.Ping);
        }
        await Task.WhenAny(pong.Task, Lost).ConfigureAwait(false);
        return pong.Task.IsCompleted;
    }

    /// <summary>Closes now, and discards the data that the socket has not accepted.</summary>
    public void Abort()
    {
        Outbox.Close();
        _socket.Dispose();
    }

    /// <summary>Aborts the link, with a reason for <see cref="LastError"/>.</summary>
    public void Abort(string reason)
    {
        _abortReason = reason;
        Abort();
    }

    /// <summary>Closes a link whose handshake has failed.</summary>
    public void Discard()
    {
        Abort();
        _stream.Dispose();
    }

    private async Task ReadGreetingAsync(TlsStart start, CancellationToken cancellation)
    {
        var tcp = _tcp = new SniffingStream(_socket);
        (_stream, _reader) = (tcp, new(tcp));
        var isSilent = false;
        try
        {
            if (server.IsWebSocket)
            {
                await StartWebSocketAsync(cancellation).ConfigureAwait(false);
            }
            else if (start == TlsStart.AfterGreeting)
            {
                isSilent = await tcp.StaysSilentAsync(TlsFirstWait, cancellation)
                    .ConfigureAwait(false);
            }
            else if (
                start == TlsStart.First
                || await tcp.StaysSilentAsync(TlsFirstWait, cancellation).ConfigureAwait(false)
            )
            {
                tcp.ExpectsTls = true;
                await StartTlsAsync(cancellation).ConfigureAwait(false);
            }
            await ReadUntilAsync("INFO", cancellation).ConfigureAwait(false);
        }
        catch (Exception failure)
            when (failure is OperationCanceledException || (isSilent && Reads == 0))
        {
            var hint =
                server.IsWebSocket || tls.IsRequired(server)
                    ? ""
                    : ": if it expects TLS first, use tls://"
                        + "; if this is its monitoring port, use its NATS port (4222 by default)";
            throw new IOException($"the server sent no greeting{hint}");
        }
    }

    private async Task StartWebSocketAsync(CancellationToken cancellation)
    {
        if (server.Scheme == "wss") // not in the HTTP handler, which accepts only the host of the URL as the name of the server
        {
            await StartTlsAsync(cancellation).ConfigureAwait(false);
        }
        var connected = _stream;
        using var http = new HttpMessageInvoker(
            new SocketsHttpHandler
            {
                UseProxy = false,
                AllowAutoRedirect = false,
                ConnectCallback = (_, _) => ValueTask.FromResult(connected),
            }
        );
        var webSocket = new ClientWebSocket();
        await webSocket
            .ConnectAsync(new($"{server with { Scheme = "ws" }}"), http, cancellation)
            .ConfigureAwait(false);
        _stream = WebSocketStream.Create(
            webSocket,
            WebSocketMessageType.Binary,
            ownsWebSocket: true
        );
        _reader = new(_stream);
    }

    private async Task StartTlsAsync(CancellationToken cancellation)
    {
        var secure = new SslStream(_stream);
        (_stream, _reader) = (secure, new(secure)); // a new reader, because data from before the handshake is not protected
        await secure.AuthenticateAsClientAsync(tls.For(server), cancellation).ConfigureAwait(false);
        IsTls = true;
    }

    private async Task ReadUntilAsync(string verb, CancellationToken cancellation)
    {
        Frame frame;
        do
        {
            frame = await _reader.ReadAsync(cancellation).ConfigureAwait(false);
            OnFrame(frame);
        } while (frame.Verb != verb && !IsRejected);
        if (IsRejected)
        {
            throw new RejectedException(LastError);
        }
    }

    private async Task ReadFramesAsync()
    {
        try
        {
            while (true)
            {
                OnFrame(await _reader.ReadAsync(CancellationToken.None).ConfigureAwait(false));
            }
        }
        catch (Exception failure) // sockets, TLS and WebSocket each have their own exceptions, and all end the link
        {
            LastError = IsRejected ? LastError : _abortReason ?? failure.Message;
        }
        Abort();
        _lost.SetResult();
        _stream.Dispose();
    }

    private void OnFrame(Frame frame)
    {
        IsRejected = frame.Verb == "-ERR";
        switch (frame.Verb)
        {
            case "MSG" or "HMSG":
                events.OnMessage(frame);
                break;
            case "PING":
                Write(Frames.Pong);
                break;
            case "PONG":
                lock (_pongs)
                {
                    if (_pongs.TryDequeue(out var pong))
                    {
                        pong.SetResult();
                    }
                }
                break;
            case "INFO":
                Info =
                    JsonSerializer.Deserialize(frame.Argument, WireJson.Default.ServerInfo)
                    ?? throw new IOException("this is no NATS server");
                events.OnInfo(this);
                break;
            case "-ERR":
                LastError = frame.Argument.Trim('\'');
                events.OnServerError(LastError);
                break;
        }
    }

    /// <summary>Writes the frames that wait, several of them with one system call.</summary>
    private async Task WriteFramesAsync()
    {
        var batch = new ArrayBufferWriter<byte>();
        try
        {
            while (await Outbox.WaitAsync().ConfigureAwait(false))
            {
                await Predecessor.ConfigureAwait(false);
                batch.ResetWrittenCount();
                while (Outbox.Take(WriteBytes - batch.WrittenCount) is { } frame)
                {
                    batch.Write(frame);
                }
                var data =
                    batch.WrittenCount == 0 && Outbox.Take(int.MaxValue) is { } large
                        ? large
                        : batch.WrittenMemory;
                if (!data.IsEmpty)
                {
                    await _stream.WriteAsync(data).ConfigureAwait(false);
                }
            }
        }
        catch (Exception) // see ReadFramesAsync
        {
            // The reader usually ends by itself. It must first read the -ERR that says why the server has closed the connection.
            await Task.WhenAny(Lost, Task.Delay(TimeSpan.FromSeconds(1))).ConfigureAwait(false);
            Abort();
        }
    }
}
