namespace Mq9.Objects;

/// <summary>The parts of one object that are in flight, in the order of their numbers.</summary>
internal sealed class Transfers<T> : IDisposable
{
    private const int PartsMax = 4;

    private readonly Queue<Task<T>> _running = [];
    private readonly CancellationTokenSource _ending = new();

    public bool IsFull => _running.Count >= PartsMax;

    public bool IsEmpty => _running.Count == 0;

    public void Start(Func<CancellationToken, Task<T>> transfer) =>
        _running.Enqueue(transfer(_ending.Token));

    /// <summary>Waits for the oldest part. After an error or a cancellation, it stays the oldest one.</summary>
    public async Task<T> TakeAsync(CancellationToken cancellation)
    {
        var result = await _running.Peek().WaitAsync(cancellation).ConfigureAwait(false);
        _ = _running.Dequeue();
        return result;
    }

    /// <summary>Cancels all parts. Nobody needs their errors.</summary>
    public void Dispose()
    {
        _ending.Cancel();
        while (_running.TryDequeue(out var transfer))
        {
            _ = transfer.ContinueWith(ended => ended.Exception, TaskScheduler.Default);
        }
    }
}
