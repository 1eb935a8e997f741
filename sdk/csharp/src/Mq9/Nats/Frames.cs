using System.Globalization;
using System.Text;
using System.Text.Json.Serialization;

namespace Mq9.Nats;

/// <summary>The fields of INFO that the client uses.</summary>
internal sealed record ServerInfo(
    int? MaxPayload,
    bool TlsRequired,
    bool TlsAvailable,
    bool AuthRequired,
    string? Nonce,
    string[]? ConnectUrls,
    string? Cluster,
    int? ClientPort,
    string? ServerIp,
    int? Port,
    [property: JsonPropertyName("mq9_level")] int? Level
);

/// <summary>A frame of the server. The argument of MSG and HMSG is the subject; that of others is the rest of the line.</summary>
internal sealed record Frame(string Verb, string Argument, byte[] Content, int HeaderBytes)
{
    /// <summary>The reply subject of a message, or empty.</summary>
    public string ReplySubject { get; init; } = "";

    public ReadOnlyMemory<byte> Payload => Content.AsMemory(HeaderBytes);

    /// <summary>Whether the server says that nobody has subscribed to the subject of the request.</summary>
    public bool HasNoResponders => Payload.IsEmpty && Content.AsSpan().StartsWith("NATS/1.0 503"u8);

    public Dictionary<string, string> Headers()
    {
        var block = Encoding.UTF8.GetString(Content, 0, HeaderBytes).AsSpan();
        var headers = new Dictionary<string, string>(
            block.Count('\n'),
            StringComparer.OrdinalIgnoreCase
        );
        foreach (var range in block.Split("\r\n"))
        {
            var line = block[range];
            if (line.IndexOf(':') is >= 0 and var colon)
            {
                headers[line[..colon].ToString()] = line[(colon + 1)..].Trim(" \t").ToString();
            }
        }
        return headers;
    }
}

/// <summary>The frames that the client sends.</summary>
internal static class Frames
{
    public static readonly byte[] Ping = "PING\r\n"u8.ToArray();
    public static readonly byte[] Pong = "PONG\r\n"u8.ToArray();

    public static byte[] Connect(string fields) => Encoding.UTF8.GetBytes($"CONNECT {fields}\r\n");

    public static byte[] Subscribe(string subject) =>
        Encoding.UTF8.GetBytes($"SUB {subject} 1\r\n");

    /// <summary>A subscription that ends after one message.</summary>
    public static byte[] SubscribeOnce(string subject) =>
        Encoding.UTF8.GetBytes($"SUB {subject} 0\r\nUNSUB 0 1\r\n");

    /// <summary>The encoded headers. The caller has checked their names and values.</summary>
    public static byte[] HeaderBlock(IReadOnlyDictionary<string, string>? headers)
    {
        if (headers is not { Count: > 0 })
        {
            return [];
        }
        var block = new StringBuilder("NATS/1.0\r\n", capacity: 96);
        foreach (var (name, value) in headers)
        {
            block.Append(name).Append(": ").Append(value).Append("\r\n");
        }
        return Encoding.UTF8.GetBytes(block.Append("\r\n").ToString());
    }

    public static byte[] Publish(
        string subject,
        string reply,
        ReadOnlySpan<byte> header,
        ReadOnlySpan<byte> payload
    )
    {
        var line = header.IsEmpty
            ? $"PUB {subject} {reply}{(reply.Length > 0 ? " " : "")}{payload.Length}\r\n"
            : $"HPUB {subject} {reply} {header.Length} {header.Length + payload.Length}\r\n";
        var frame = new byte[Encoding.UTF8.GetByteCount(line) + header.Length + payload.Length + 2];
        var rest = frame.AsSpan(Encoding.UTF8.GetBytes(line, frame));
        header.CopyTo(rest);
        payload.CopyTo(rest[header.Length..]);
        "\r\n"u8.CopyTo(rest[^2..]);
        return frame;
    }
}

/// <summary>Reads the frames of a server. It throws an <see cref="IOException"/> at the end, and for other data.</summary>
internal sealed class FrameReader(Stream stream)
{
    private const int LineBytesMax = 64 * 1024; // an INFO with two thousand servers fits
    private const int WordsMax = 5; // after HMSG: the subject, the subscription, the reply subject, and two sizes
    private const int MessageBytesMax = 256 * 1024 * 1024; // four times the largest max_payload of a NATS server

    private readonly byte[] _buffer = new byte[LineBytesMax];
    private int _start;
    private int _end;

    public async ValueTask<Frame> ReadAsync(CancellationToken cancellation)
    {
        var frame = Begin(await ReadLineAsync(cancellation).ConfigureAwait(false));
        if (frame.Verb is not ("MSG" or "HMSG"))
        {
            return frame;
        }
        var content = frame.Content;
        var count = Math.Min(content.Length, _end - _start);
        _buffer.AsSpan(_start, count).CopyTo(content);
        _start += count;
        while (count < content.Length)
        {
            count += await ReceiveAsync(content.AsMemory(count), cancellation)
                .ConfigureAwait(false);
        }
        var rest = await ReadLineAsync(cancellation).ConfigureAwait(false);
        return rest.Length == 0 ? frame : throw new IOException("a message has a wrong size");
    }

    /// <summary>The frame that begins with this line. The caller fills the content of a message.</summary>
    private static Frame Begin(ReadOnlySpan<char> line)
    {
        var verbEnd = line.IndexOfAny(' ', '\t') is >= 0 and var space ? space : line.Length;
        var verb = line[..verbEnd].ToString().ToUpperInvariant();
        var argument = line[verbEnd..].Trim();
        if (verb is "PING" or "PONG" or "INFO" or "+OK" or "-ERR")
        {
            return new(verb, argument.ToString(), [], 0);
        }
        Span<Range> words = stackalloc Range[WordsMax];
        words = words[..argument.SplitAny(words, " \t", StringSplitOptions.RemoveEmptyEntries)];
        if (verb is not ("MSG" or "HMSG") || words.Length < 3)
        {
            throw new IOException("this is no NATS server");
        }
        var content = new byte[Size(argument[words[^1]], MessageBytesMax)];
        var headerBytes = verb == "HMSG" ? Size(argument[words[^2]], content.Length) : 0;
        return new(verb, argument[words[0]].ToString(), content, headerBytes)
        {
            ReplySubject =
                words.Length > (verb == "HMSG" ? 4 : 3) ? argument[words[2]].ToString() : "",
        };
    }

    private static int Size(ReadOnlySpan<char> word, int limit) =>
        int.TryParse(word, NumberStyles.None, CultureInfo.InvariantCulture, out var size)
        && size <= limit
            ? size
            : throw new IOException("a message has a wrong size");

    private async ValueTask<string> ReadLineAsync(CancellationToken cancellation)
    {
        var scanned = _start;
        int end;
        while ((end = Array.IndexOf(_buffer, (byte)'\n', scanned, _end - scanned)) < 0)
        {
            _buffer.AsSpan(_start.._end).CopyTo(_buffer);
            (scanned, _end, _start) = (_end - _start, _end - _start, 0);
            if (_end == _buffer.Length)
            {
                throw new IOException("this is no NATS server");
            }
            _end += await ReceiveAsync(_buffer.AsMemory(_end), cancellation).ConfigureAwait(false);
        }
        var line = Encoding.UTF8.GetString(_buffer.AsSpan(_start..end).TrimEnd((byte)'\r'));
        _start = end + 1;
        return line;
    }

    private async ValueTask<int> ReceiveAsync(Memory<byte> target, CancellationToken cancellation)
    {
        var count = await stream.ReadAsync(target, cancellation).ConfigureAwait(false);
        return count > 0 ? count : throw new IOException("the server closed the connection");
    }
}
