using System.Security.Cryptography;
using Mq9.Nats;

namespace Mq9.Objects;

internal sealed record ObjectReply(byte[]? Data) : Reply;

/// <summary>The content of an object as a stream, which requests a few parts ahead.</summary>
/// <remarks>
/// It checks the size and the hash before it returns the last part, so that a reader that stops after the last byte gets the
/// error too.
/// </remarks>
internal sealed class Download(Mq9Client client, Reference reference) : Stream
{
    private const int LoadBytesMax = 256 * 1024 * 1024; // of content that the client decodes for the program

    private readonly Transfers<byte[]> _transfers = new(client.Connection.Congestion);
    private readonly IncrementalHash _hash = IncrementalHash.CreateHash(HashAlgorithmName.SHA256);
    private ReadOnlyMemory<byte> _rest; // of the current part
    private long _requested; // parts
    private long _received; // parts
    private long _size; // of the received parts
    private string? _corruption;
    private bool _isDisposed;

    public override bool CanRead => !_isDisposed;

    public override bool CanSeek => false;

    public override bool CanWrite => false;

    public override long Length => reference.Size;

    public override long Position
    {
        get => _size - _rest.Length;
        set => throw new NotSupportedException();
    }

    /// <summary>Throws if the content is too large to load. The alternative names the methods for such content.</summary>
    public static void CheckSize(Reference? reference, string alternative)
    {
        if (reference?.Size > LoadBytesMax)
        {
            throw Errors.TooLarge(
                $"the content has {reference.Size} bytes, and the client loads up to {LoadBytesMax}; read it with {alternative}"
            );
        }
    }

    /// <summary>The whole content.</summary>
    public static async Task<byte[]> LoadAsync(
        Mq9Client client,
        Reference reference,
        string alternative,
        CancellationToken cancellation
    )
    {
        CheckSize(reference, alternative);
        using var download = new Download(client, reference);
        var content = GC.AllocateUninitializedArray<byte>((int)reference.Size);
        await download.CopyToAsync(new MemoryStream(content), cancellation).ConfigureAwait(false);
        return content;
    }

    /// <summary>Writes a stream to a file. The file is replaced only by complete content that is on the disk.</summary>
    public static async Task SaveAsync(Stream content, string path, CancellationToken cancellation)
    {
        var folder = Path.GetDirectoryName(Path.GetFullPath(path)) ?? path;
        var temporary = Path.Join(
            folder,
            $".mq9-{RandomNumberGenerator.GetHexString(16, lowercase: true)}.tmp"
        );
        var output = new FileStream(temporary, FileMode.CreateNew, FileAccess.Write);
        try
        {
            await using (output.ConfigureAwait(false))
            {
                await content.CopyToAsync(output, cancellation).ConfigureAwait(false);
                output.Flush(flushToDisk: true);
            }
            File.Move(temporary, path, overwrite: true);
        }
        finally
        {
            File.Delete(temporary);
        }
    }

    public override async ValueTask<int> ReadAsync(
        Memory<byte> buffer,
        CancellationToken cancellationToken = default
    )
    {
        ObjectDisposedException.ThrowIf(_isDisposed, this);
        while (_rest.IsEmpty && _received < reference.Parts && _corruption is null)
        {
            while (_requested < reference.Parts && !_transfers.IsFull)
            {
                _transfers.Start(ending => GetAsync(_requested++, ending));
            }
            Accept(await _transfers.TakeAsync(cancellationToken).ConfigureAwait(false));
        }
        var count = _corruption is null
            ? Math.Min(buffer.Length, _rest.Length)
            : throw Reference.Corrupted(_corruption);
        _rest[..count].CopyTo(buffer);
        _rest = _rest[count..];
        return count;
    }

    public override Task<int> ReadAsync(
        byte[] buffer,
        int offset,
        int count,
        CancellationToken cancellationToken
    ) => ReadAsync(buffer.AsMemory(offset, count), cancellationToken).AsTask();

    public override int Read(byte[] buffer, int offset, int count) =>
        ReadAsync(buffer, offset, count, CancellationToken.None).GetAwaiter().GetResult();

    public override void Flush() { }

    public override long Seek(long offset, SeekOrigin origin) => throw new NotSupportedException();

    public override void SetLength(long value) => throw new NotSupportedException();

    public override void Write(byte[] buffer, int offset, int count) =>
        throw new NotSupportedException();

    protected override void Dispose(bool disposing)
    {
        _isDisposed = true;
        _transfers.Dispose();
        _hash.Dispose();
        base.Dispose(disposing);
    }

    private void Accept(byte[] part)
    {
        (_rest, _size) = (part, _size + part.Length);
        _hash.AppendData(part);
        var isLast = ++_received == reference.Parts;
        if (_size > reference.Size || (isLast && _size < reference.Size))
        {
            _corruption = $"it does not have the {reference.Size} bytes of its reference";
        }
        else if (
            isLast
            && !Convert
                .ToHexString(_hash.GetHashAndReset())
                .Equals(reference.Sha256, StringComparison.OrdinalIgnoreCase)
        )
        {
            _corruption = "it does not have the SHA-256 of its reference";
        }
    }

    private async Task<byte[]> GetAsync(long number, CancellationToken cancellation)
    {
        var body = Wire.Body(new() { ["id"] = reference.Id, ["part"] = number });
        var request = new Request(Wire.Subject("OBJECT.GET", reference.Mailbox), body);
        var reply = await client
            .TransferAsync(request, WireJson.Default.ObjectReply, cancellation)
            .ConfigureAwait(false);
        return reference.Decrypt(number, reply.Data ?? []);
    }
}
