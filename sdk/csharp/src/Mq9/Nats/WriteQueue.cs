using System.Threading.Channels;

namespace Mq9.Nats;

/// <summary>A request that waits for its turn, and is not copied into a frame yet.</summary>
internal interface IDeferredFrame
{
    /// <summary>The frame; empty if the request has ended meanwhile.</summary>
    byte[] TakeFrame();
}

/// <summary>What one link has not written yet, in order. Only its writer takes from it.</summary>
/// <remarks>
/// Requests become frames only while the queue has capacity. Later ones keep their place, but are
/// copied when their turn comes. So a slow link needs bounded memory, and a request whose call has
/// ended meanwhile never reaches the broker.
/// </remarks>
internal sealed class WriteQueue
{
    private const int CopiedBytesMax = 1024 * 1024;

    private readonly Channel<Entry> _entries = Channel.CreateUnbounded<Entry>(
        new() { SingleReader = true }
    );
    private long _bytes; // also those of deferred frames
    private long _addedCount;

    /// <summary>How many frames it has got so far.</summary>
    public long AddedCount => Volatile.Read(ref _addedCount);

    public bool HasCapacity => Volatile.Read(ref _bytes) < CopiedBytesMax;

    public void Add(byte[] frame) => Add(new Entry(frame, null, frame.Length));

    public void Defer(IDeferredFrame request, int bytes) => Add(new Entry(null, request, bytes));

    public void Close() => _entries.Writer.TryComplete();

    /// <summary>Waits for a frame. Returns false after the end.</summary>
    public ValueTask<bool> WaitAsync() => _entries.Reader.WaitToReadAsync();

    /// <summary>The next frame, or null if there is none of at most about this size.</summary>
    public byte[]? Take(int bytesMax)
    {
        if (!_entries.Reader.TryPeek(out var entry) || entry.Bytes > bytesMax)
        {
            return null;
        }
        _entries.Reader.TryRead(out _);
        Interlocked.Add(ref _bytes, -entry.Bytes);
        return entry.Frame ?? entry.Deferred!.TakeFrame();
    }

    private void Add(Entry entry)
    {
        Interlocked.Add(ref _bytes, entry.Bytes);
        Interlocked.Increment(ref _addedCount);
        _entries.Writer.TryWrite(entry);
    }

    private readonly record struct Entry(byte[]? Frame, IDeferredFrame? Deferred, int Bytes);
}
