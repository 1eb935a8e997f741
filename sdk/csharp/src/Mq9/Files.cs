using System.Text;
using System.Text.Json.Serialization.Metadata;
using Mq9.Nats;
using Mq9.Objects;

namespace Mq9;

/// <summary>A file as the result of a task: <c>return new ResultFile(path)</c>.</summary>
/// <remarks>
/// The worker sends it after the end of the function, and the caller reads it with <see cref="Mq9Task.SaveResultAsync"/> or
/// <see cref="Mq9Task.OpenResultAsync"/>. If the worker cannot read it, the task fails.
/// </remarks>
public sealed class ResultFile
{
    private readonly string? _path;
    private readonly Stream? _stream;

    /// <summary>The content of this file, which must still exist after the end of the function.</summary>
    public ResultFile(string path) => _path = path ?? throw new ArgumentNullException(nameof(path));

    /// <summary>A stream from its current position. The function must leave it open: the worker disposes it.</summary>
    public ResultFile(Stream content) =>
        _stream = content ?? throw new ArgumentNullException(nameof(content));

    internal Stream Open() => _stream ?? File.OpenRead(_path!);

    /// <summary>Closes the stream, also if the worker has not sent it.</summary>
    internal void Close(Log log)
    {
        try
        {
            _stream?.Dispose();
        }
        catch (Exception failure) // the stream belongs to the program, and must not end the worker
        {
            log.Warning($"cannot dispose the stream of a result: {failure.GetType().Name}");
        }
    }
}

// Files as messages and as the input of tasks. The folder Objects transfers their parts.
public sealed partial class Mq9Client
{
    // For all objects of a client together, so that its other requests, for example to renew a lease, wait only briefly.
    private const int PartsInFlightMax = 8;

    private readonly SemaphoreSlim _partPlaces = new(PartsInFlightMax);

    /// <summary>Stores a message with the content of a file of up to 4 GiB, and returns once it is durable.</summary>
    /// <remarks>
    /// Content up to half of the setting max_payload of the broker is an ordinary message. Larger content is sent in parts, each
    /// with the deadline of a call, and the message refers to them. This needs an address in this cluster. Readers use
    /// <see cref="Message.Open"/> or <see cref="Message.SaveAsync"/>.
    /// </remarks>
    /// <exception cref="IOException">The file cannot be read. Then no message is stored.</exception>
    public async Task<Receipt> SendFileAsync(
        string mailAddress,
        string path,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        using var content = File.OpenRead(path);
        return await SendFileAsync(mailAddress, content, options, cancellationToken)
            .ConfigureAwait(false);
    }

    /// <summary>Sends a file to an agent that has this capability.</summary>
    public async Task<Receipt> SendFileAsync(
        Capability capability,
        string path,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        using var content = File.OpenRead(path);
        return await SendFileAsync(capability, content, options, cancellationToken)
            .ConfigureAwait(false);
    }

    /// <summary>
    /// Sends a stream from its current position. Its size need not be known, and it stays open.
    /// </summary>
    public async Task<Receipt> SendFileAsync(
        string mailAddress,
        Stream content,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var message = await WithContentAsync(
                Outgoing.To(mailAddress, "", options),
                content,
                cancellationToken
            )
            .ConfigureAwait(false);
        var reply = await PostAsync(message, cancellationToken).ConfigureAwait(false);
        return reply.ToReceipt();
    }

    /// <summary>Sends a stream to an agent that has this capability.</summary>
    public async Task<Receipt> SendFileAsync(
        Capability capability,
        Stream content,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var message = await WithContentAsync(
                Outgoing.To(capability, "", options),
                content,
                cancellationToken
            )
            .ConfigureAwait(false);
        var reply = await PostAsync(message, cancellationToken).ConfigureAwait(false);
        return reply.ToReceipt();
    }

    /// <summary>Opens a task whose input is the content of a file. The rules are those of <c>SendFileAsync</c>.</summary>
    public async Task<Mq9Task> SubmitFileAsync(
        string mailAddress,
        string path,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        using var content = File.OpenRead(path);
        return await SubmitFileAsync(mailAddress, content, options, cancellationToken)
            .ConfigureAwait(false);
    }

    /// <summary>Submits a file as a task to an agent that has this capability.</summary>
    public async Task<Mq9Task> SubmitFileAsync(
        Capability capability,
        string path,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        using var content = File.OpenRead(path);
        return await SubmitFileAsync(capability, content, options, cancellationToken)
            .ConfigureAwait(false);
    }

    /// <summary>
    /// Submits a stream from its current position as a task. Its size need not be known, and it
    /// stays open.
    /// </summary>
    public async Task<Mq9Task> SubmitFileAsync(
        string mailAddress,
        Stream content,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var message = await WithContentAsync(
                Outgoing.To(mailAddress, "", options),
                content,
                cancellationToken
            )
            .ConfigureAwait(false);
        return await SubmitAsync(message, cancellationToken).ConfigureAwait(false);
    }

    /// <summary>Submits a stream as a task to an agent that has this capability.</summary>
    public async Task<Mq9Task> SubmitFileAsync(
        Capability capability,
        Stream content,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var message = await WithContentAsync(
                Outgoing.To(capability, "", options),
                content,
                cancellationToken
            )
            .ConfigureAwait(false);
        return await SubmitAsync(message, cancellationToken).ConfigureAwait(false);
    }

    /// <summary>Sends the request for a part when the client has capacity for it. Its deadline begins then.</summary>
    internal async Task<T> TransferAsync<T>(
        Request request,
        JsonTypeInfo<T> type,
        CancellationToken cancellation
    )
        where T : Reply
    {
        await _partPlaces.WaitAsync(cancellation).ConfigureAwait(false);
        try
        {
            var attempts = NewAttempts(TimeSpan.Zero, retries: true, cancellation);
            return await RequestAsync(attempts, () => request, type).ConfigureAwait(false);
        }
        finally
        {
            _partPlaces.Release();
        }
    }

    /// <summary>The input of a task, after the upload of its files.</summary>
    internal async Task<Outgoing> InputOfAsync(Outgoing message, CancellationToken cancellation)
    {
        if (message.Value is Mq9File { Reference: null } file)
        {
            using var content = file.Open();
            return await WithContentAsync(message with { Value = "" }, content, cancellation)
                .ConfigureAwait(false);
        }
        var files = new FileFields();
        var input = files.Collect(() => message.Frozen(Values));
        input = input with { LiteralJson = files.Collect(() => LiteralJsonOf(message, input)) };
        if (files.IsEmpty)
        {
            return input;
        }
        var marked = Encoding.UTF8.GetString((byte[])input.Value!);
        (var uploads, input) = await PrepareUploadsAsync(input, cancellation).ConfigureAwait(false);
        var (json, header) = await files
            .StoreAsync(marked, uploads, cancellation)
            .ConfigureAwait(false);
        return input.WithHeader(FileFields.Header, header) with
        {
            Value = json,
            LiteralJson = input.LiteralJson is { } literal ? files.WithReferences(literal) : null,
        };
    }

    private string? LiteralJsonOf(Outgoing message, Outgoing frozen)
    {
        if (message.Parent is null || message.Value is string or byte[])
        {
            return null;
        }
        var literal = Values.Literal.Encode(message.Value, []).Span;
        return literal.SequenceEqual((byte[])frozen.Value!)
            ? null
            : Encoding.UTF8.GetString(literal);
    }

    /// <summary>The agent of a subtask is chosen when the broker stores it, so its files stay with the parent.</summary>
    private async Task<(Func<Upload>, Outgoing)> PrepareUploadsAsync(
        Outgoing message,
        CancellationToken cancellation
    )
    {
        message.Encode(Values, Sealer, msgId: null); // wrong options must fail before the upload
        var (address, pinned) = message is { IsCapability: true, Parent: { } parent }
            ? (parent.Address, message)
            : await PinAsync(message, message.Options.MsgId, cancellation).ConfigureAwait(false);
        return (
            () =>
                new(this, address, isSealed: message.Head is not null)
                {
                    ForTask = message.Parent?.Name,
                    Send = (put, ending) =>
                        message.Parent?.RepeatAsync(_ => put(), ending) ?? put(),
                },
            pinned
        );
    }

    /// <summary>A message with the content if that fits into it; otherwise with the reference, after the upload.</summary>
    private async Task<Outgoing> WithContentAsync(
        Outgoing message,
        Stream content,
        CancellationToken cancellation
    )
    {
        var inlineBytesMax = Upload.InlineBytesMax(this);
        var start = await Upload
            .ReadAsync(content, inlineBytesMax + 1, cancellation)
            .ConfigureAwait(false);
        if (start.Length <= inlineBytesMax)
        {
            return message with { Value = start };
        }
        (var uploads, message) = await PrepareUploadsAsync(message, cancellation)
            .ConfigureAwait(false);
        var reference = await uploads()
            .StoreAsync(start, content, cancellation)
            .ConfigureAwait(false);
        return message.WithHeader(Reference.Header, reference.HeaderValue) with
        {
            Value = Wire.Json(reference.ToJson()),
        };
    }
}
