using System.Globalization;
using System.Security.Cryptography;
using Mq9.Nats;
using Mq9.Sealing;

namespace Mq9.Objects;

/// <summary>Stores content as one object in a mailbox, in parts and with bounded memory.</summary>
internal sealed class Upload(Mq9Client client, string address, bool isSealed)
{
    public const int PartBytesMax = 512 * 1024;
    private const long ObjectBytesMax = 4L << 30; // the broker accepts no more

    private readonly Reference _object = new(
        RandomNumberGenerator.GetHexString(32, lowercase: true),
        Mailbox: "",
        Key: isSealed ? RandomNumberGenerator.GetBytes(Reference.KeyBytes) : null
    );

    /// <summary>The running task that needs the upload. Its parts may use the overdraft of a limit.</summary>
    public string? ForTask { get; init; }

    /// <summary>Makes the request for a part, once or several times.</summary>
    public Func<Func<Task<Reply>>, CancellationToken, Task<Reply>> Send { get; init; } =
        (put, _) => put();

    /// <summary>Content up to this size is an ordinary message. The other half is for headers and the envelope.</summary>
    public static int InlineBytesMax(Mq9Client client) => client.Connection.MaxPayload / 2;

    /// <summary>Up to this many bytes of a stream; fewer only at its end.</summary>
    public static async Task<ReadOnlyMemory<byte>> ReadAsync(
        Stream content,
        int count,
        CancellationToken cancellation
    )
    {
        var buffer = GC.AllocateUninitializedArray<byte>(count);
        var length = await content
            .ReadAtLeastAsync(buffer, count, throwOnEndOfStream: false, cancellation)
            .ConfigureAwait(false);
        return buffer.AsMemory(0, length);
    }

    /// <summary>Stores the bytes and then the rest of the stream. Returns when all parts are durable.</summary>
    public async Task<Reference> StoreAsync(
        ReadOnlyMemory<byte> start,
        Stream rest,
        CancellationToken cancellation
    )
    {
        CheckSize(rest.CanSeek ? start.Length + rest.Length - rest.Position : 0);
        var partBytes = Math.Min(PartBytesMax, InlineBytesMax(client));
        using var hash = IncrementalHash.CreateHash(HashAlgorithmName.SHA256);
        using var transfers = new Transfers<Reply>(client.Connection.Congestion);
        var (size, count, isLast) = (0L, 0L, false);
        while (!isLast)
        {
            var part = start[..Math.Min(start.Length, partBytes)];
            start = start[part.Length..];
            if (part.Length < partBytes)
            {
                var more = await ReadAsync(rest, partBytes - part.Length, cancellation)
                    .ConfigureAwait(false);
                part = part.IsEmpty ? more : (byte[])[.. part.Span, .. more.Span];
            }
            isLast = part.Length < partBytes;
            if (part.IsEmpty && count > 0) // only empty content has an empty part
            {
                break;
            }
            CheckSize(size += part.Length);
            hash.AppendData(part.Span);
            while (transfers.IsFull)
            {
                await transfers.TakeAsync(cancellation).ConfigureAwait(false);
            }
            var number = count++;
            transfers.Start(ending =>
                Send(
                    () =>
                        client.AtMailboxAsync(
                            address,
                            to => PutAsync(RequestFor(to, number, part), ending),
                            ending
                        ),
                    ending
                )
            );
        }
        while (!transfers.IsEmpty)
        {
            await transfers.TakeAsync(cancellation).ConfigureAwait(false);
        }
        var (mailbox, digest) = (
            Wire.PublicAddress(client.KnownAddress(address)),
            hash.GetHashAndReset()
        );
        return _object with
        {
            Mailbox = mailbox,
            Size = size,
            Parts = count,
            Sha256 = Convert.ToHexStringLower(digest),
        };
    }

    /// <summary>
    /// A received file needs a copy only between a sealed task and a plain one, or two clusters.
    /// </summary>
    public async Task<Reference> StoreAsync(Mq9File file, CancellationToken cancellation)
    {
        if (
            file.Reference is { } stored
            && (stored.Key is null) == (_object.Key is null)
            && FileFields.ClusterOf(stored.Mailbox) == FileFields.ClusterOf(address)
        )
        {
            return stored;
        }
        using var content = file.Open();
        return await StoreAsync(default, content, cancellation).ConfigureAwait(false);
    }

    private static void CheckSize(long size)
    {
        if (size > ObjectBytesMax)
        {
            throw Errors.TooLarge(
                $"the content has more than {ObjectBytesMax} bytes, which is the limit"
            );
        }
    }

    private Request RequestFor(string to, long number, ReadOnlyMemory<byte> part)
    {
        var headers = new Dictionary<string, string>
        {
            [Reference.Header] = _object.Id,
            ["mq9-part"] = number.ToString(CultureInfo.InvariantCulture),
        };
        if (_object.Key is not null)
        {
            headers[Sealer.Header] = "part";
        }
        if (ForTask is not null)
        {
            headers["mq9-for-task"] = ForTask;
        }
        return new(Wire.Subject("OBJECT.PUT", to), _object.Encrypt(number, part), headers);
    }

    private Task<Reply> PutAsync(Request request, CancellationToken cancellation) =>
        client.TransferAsync(request, WireJson.Default.Reply, cancellation);
}
