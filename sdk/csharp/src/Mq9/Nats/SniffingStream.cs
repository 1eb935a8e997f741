using System.Net.Sockets;

namespace Mq9.Nats;

/// <summary>The server has answered the first TLS record with clear text.</summary>
internal sealed class NotTlsFirstException() : IOException("the server does not expect TLS first");

/// <summary>A TCP stream that shows how the server begins: with silence, with TLS, or with clear text.</summary>
internal sealed class SniffingStream(Socket socket) : NetworkStream(socket, ownsSocket: true)
{
    private const byte TlsAlert = 21;
    private const byte TlsHandshake = 22;

    /// <summary>Whether the next data must be a TLS record.</summary>
    public bool ExpectsTls { get; set; }

    /// <summary>Waits for data, and leaves it unread.</summary>
    public async Task<bool> StaysSilentAsync(TimeSpan time, CancellationToken cancellation)
    {
        using var deadline = CancellationTokenSource.CreateLinkedTokenSource(cancellation);
        deadline.CancelAfter(time);
        try
        {
            await Socket.ReceiveAsync(Memory<byte>.Empty, deadline.Token).ConfigureAwait(false);
            return false;
        }
        catch (OperationCanceledException) when (!cancellation.IsCancellationRequested)
        {
            return !DataAvailable;
        }
    }

    public override ValueTask<int> ReadAsync(
        Memory<byte> buffer,
        CancellationToken cancellationToken = default
    ) =>
        ExpectsTls && !buffer.IsEmpty
            ? ReadTlsAsync(buffer, cancellationToken)
            : base.ReadAsync(buffer, cancellationToken);

    private async ValueTask<int> ReadTlsAsync(Memory<byte> buffer, CancellationToken cancellation)
    {
        ExpectsTls = false;
        var count = await base.ReadAsync(buffer, cancellation).ConfigureAwait(false);
        return count == 0 || buffer.Span[0] is TlsAlert or TlsHandshake
            ? count
            : throw new NotTlsFirstException();
    }
}
