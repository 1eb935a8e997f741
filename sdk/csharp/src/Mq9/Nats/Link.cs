using System.Buffers;
using System.Net.Security;
using System.Net.Sockets;
using System.Net.WebSockets;
using System.Text.Json;
using System.Threading.Channels;

namespace Mq9.Nats;

/// <summary>What a link reports, on the task that reads its socket.</summary>
internal interface ILinkEvents
{
    void OnMessage(Frame message);

    void OnInfo(Server server, ServerInfo info);

    void OnServerError(string text);
}

/// <summary>The server has ended the handshake with -ERR.</summary>
internal sealed class RejectedException(string text) : IOException(text);

/// <summary>One connection to one server: the socket, TLS, the handshake, and frames in both directions.</summary>
/// <remarks>
/// A link never reconnects: <see cref="Connection"/> opens the next one. The handshake: open the socket, read INFO, start TLS if
/// one side requires it, send CONNECT and PING, read PONG.
/// </remarks>
internal sealed class Link(Server server, ILinkEvents events)
{
    private const int WriteBytes = 64 * 1024; // a longer write contains only one frame, because servers limit WebSocket messages

    private readonly Socket _socket = new(SocketType.Stream, ProtocolType.Tcp) { NoDelay = true };
    private readonly Channel<byte[]> _outbox = Channel.CreateUnbounded<byte[]>(new() { SingleReader = true });
    private readonly Queue<TaskCompletionSource> _pongs = new();
    private readonly TaskCompletionSource _lost = new(TaskCreationOptions.RunContinuationsAsynchronously);
    private Stream _stream = Stream.Null;
    private FrameReader _reader = null!; // the handshake creates it

    public Server Server => server;

    /// <summary>Frames wait until this task has ended. Set it before the first one.</summary>
    public Task Predecessor { get; set; } = Task.CompletedTask;

    public ServerInfo Info { get; private set; } = null!; // the handshake reads it

    /// <summary>Ends when the link has ended, after all messages that have arrived.</summary>
    public Task Lost => _lost.Task;

    /// <summary>How often data has arrived.</summary>
    public long Reads => _reader.Reads;

    /// <summary>Why the link is lost, for example the text of the last -ERR.</summary>
    public string LastError { get; private set; } = "";

    /// <summary>Whether the last frame of the server was -ERR.</summary>
    public bool IsRejected { get; private set; }

    /// <summary>Connects, and sends CONNECT with the fields for the INFO of the server.</summary>
    public async Task OpenAsync(TlsSettings tls, Func<ServerInfo, string> connectFields, CancellationToken cancellation)
    {
        try
        {
            if (server.Scheme == "ws" && tls.IsRequired)
            {
                throw new IOException("the server has no TLS: its URL must begin with wss");
            }
            await _socket.ConnectAsync(server.Host, server.Port, cancellation).ConfigureAwait(false);
            _stream = new NetworkStream(_socket, ownsSocket: true);
            if (server.IsWebSocket)
            {
                await StartWebSocketAsync(tls, cancellation).ConfigureAwait(false);
            }
            _reader = new(_stream);
            await ReadUntilAsync("INFO", cancellation).ConfigureAwait(false);
            if (!server.IsWebSocket && (tls.IsRequired || Info.TlsRequired))
            {
                await StartTlsAsync(tls, cancellation).ConfigureAwait(false);
            }
            await _stream.WriteAsync((byte[])[.. Frames.Connect(connectFields(Info)), .. Frames.Ping], cancellation)
                .ConfigureAwait(false);
            await ReadUntilAsync("PONG", cancellation).ConfigureAwait(false);
        }
        catch
        {
            Abort();
            _stream.Dispose();
            throw;
        }
        _ = Task.Run(ReadFramesAsync, CancellationToken.None);
        _ = Task.Run(WriteFramesAsync, CancellationToken.None);
    }

    /// <summary>Sends a frame in the background. After the end of the link, it is lost.</summary>
    public void Write(byte[] frame) => _outbox.Writer.TryWrite(frame);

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
        _outbox.Writer.TryComplete();
        _socket.Dispose();
    }

    private async Task StartWebSocketAsync(TlsSettings tls, CancellationToken cancellation)
    {
        if (server.Scheme == "wss") // not in the HTTP handler, which accepts only the host of the URL as the name of the server
        {
            await StartTlsAsync(tls, cancellation).ConfigureAwait(false);
        }
        var connected = _stream;
        using var http = new HttpMessageInvoker(new SocketsHttpHandler
        {
            UseProxy = false,
            AllowAutoRedirect = false,
            ConnectCallback = (_, _) => ValueTask.FromResult(connected),
        });
        var webSocket = new ClientWebSocket();
        await webSocket.ConnectAsync(new($"{server with { Scheme = "ws" }}"), http, cancellation).ConfigureAwait(false);
        _stream = WebSocketStream.Create(webSocket, WebSocketMessageType.Binary, ownsWebSocket: true);
    }

    private async Task StartTlsAsync(TlsSettings tls, CancellationToken cancellation)
    {
        if (!server.IsWebSocket && !Info.TlsRequired && !Info.TlsAvailable)
        {
            throw new IOException("the server has no TLS");
        }
        var secure = new SslStream(_stream);
        (_stream, _reader) = (secure, new(secure)); // a new reader, because data from before the handshake is not protected
        await secure.AuthenticateAsClientAsync(tls.For(server), cancellation).ConfigureAwait(false);
    }

    private async Task ReadUntilAsync(string verb, CancellationToken cancellation)
    {
        Frame frame;
        do
        {
            frame = await _reader.ReadAsync(cancellation).ConfigureAwait(false);
            OnFrame(frame);
        }
        while (frame.Verb != verb && !IsRejected);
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
            LastError = IsRejected ? LastError : failure.Message;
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
                Info = JsonSerializer.Deserialize(frame.Argument, WireJson.Default.ServerInfo)
                    ?? throw new IOException("this is no NATS server");
                events.OnInfo(server, Info);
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
            while (await _outbox.Reader.WaitToReadAsync().ConfigureAwait(false))
            {
                await Predecessor.ConfigureAwait(false);
                batch.ResetWrittenCount();
                while (_outbox.Reader.TryPeek(out var frame) && batch.WrittenCount + frame.Length <= WriteBytes)
                {
                    batch.Write(frame);
                    _outbox.Reader.TryRead(out _);
                }
                var data = batch.WrittenCount == 0 && _outbox.Reader.TryRead(out var large) ? large : batch.WrittenMemory;
                await _stream.WriteAsync(data).ConfigureAwait(false);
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
