using Mq9.Runs;

namespace Mq9.Forms;

/// <summary>The code inside a form: an item of a fan-out, or the body of a timeout.</summary>
/// <remarks>
/// The form cancels its block in reaction to an outcome, so each replay does it at the same point
/// of the journal. That cancels each call in the block that has no outcome yet, whatever token it
/// has got. Later calls are refused, and leave no record.
/// <para>
/// A step that is canceled halfway has no stored result, and may run again. So a block that is
/// about to be canceled is <i>closed</i>: no step starts in it. This delays only new work, and
/// cannot change the path of a replay.
/// </para>
/// </remarks>
internal sealed class Block : IDisposable
{
    // A fan-out that stops waits so long for its running steps.
    private static readonly TimeSpan CloseMax = TimeSpan.FromSeconds(60);

    private readonly Run _run;
    private readonly Block? _outer;
    private readonly CancellationTokenSource _source;
    private readonly Lock _gate = new(); // protects the next fields
    private readonly Signal _isIdle = new();
    private int _runningSteps;
    private bool _isClosed;
    private volatile bool _isCanceled;
    private volatile bool _hasEnded;

    /// <summary>A block inside that of the caller.</summary>
    public Block(Run run, CancellationToken cancellation)
    {
        (_run, _outer) = (run, Scope.BlockOf(run.Owner));
        var outer = _outer?.Token ?? run.Waits.Over;
        _source = CancellationTokenSource.CreateLinkedTokenSource(outer, cancellation);
        Token = _source.Token;
        OwnsToken = !cancellation.CanBeCanceled || NativeTimeouts.IsKnown(run, cancellation);
    }

    public CancellationToken Token { get; }

    /// <summary>No token of the program can cancel it.</summary>
    public bool OwnsToken { get; }

    /// <summary>The time of the task at which the block closes.</summary>
    public long? DeadlineMs { get; init; }

    /// <summary>
    /// Whether the block's cancellation has interrupted or refused a durable call.
    /// </summary>
    public bool HasInterrupted { get; private set; }

    /// <summary>This block and those around it.</summary>
    public IEnumerable<Block> Chain
    {
        get
        {
            for (var block = this; block is not null; block = block._outer)
            {
                yield return block;
            }
        }
    }

    /// <summary>Whether a form has canceled this block, or one around it.</summary>
    public bool IsCanceled => _isCanceled || _outer is { IsCanceled: true };

    /// <summary>The caller is in this block and in this branch, until its method returns.</summary>
    public void Enter(string branch) =>
        Scope.Current = Scope.Of(_run.Owner).InBranch(branch) with { Block = this };

    /// <summary>Lets no further step start, and waits for the running ones.</summary>
    public Task CloseAsync()
    {
        lock (_gate)
        {
            _isClosed = true;
            return _runningSteps == 0 ? Task.CompletedTask : _isIdle.WaitAsync(CloseMax);
        }
    }

    /// <summary>The callbacks of the program run in the turn of the caller.</summary>
    public void Cancel() => CancelAll([this]);

    /// <summary>All blocks count as canceled before the first callback runs.</summary>
    public static void CancelAll(List<Block> blocks)
    {
        blocks.ForEach(block => block._isCanceled = true);
        blocks.ForEach(block => block.CancelToken());
    }

    public void OnInterrupted()
    {
        foreach (var block in Chain)
        {
            block.HasInterrupted |= block._isCanceled;
        }
    }

    /// <summary>Counts a step as running in all blocks around it. False: one is closed.</summary>
    public bool TryBeginStep()
    {
        lock (_gate)
        {
            var isOverdue = !_hasEnded && DeadlineMs <= Decisions.ClockMs(_run);
            if (_isClosed || isOverdue || _outer?.TryBeginStep() == false)
            {
                return false;
            }
            _runningSteps++;
            _isIdle.Clear();
            return true;
        }
    }

    public void EndStep()
    {
        lock (_gate)
        {
            if (--_runningSteps == 0)
            {
                _isIdle.Set();
            }
        }
        _outer?.EndStep();
    }

    /// <summary>
    /// The form has ended. Branches that its code has left behind have no deadline.
    /// </summary>
    public void Dispose()
    {
        _hasEnded = true;

        // The end of the run may not have reached the source yet, and disposing it cuts the link.
        if (_run.Waits.Over.IsCancellationRequested)
        {
            CancelToken();
        }
        _source.Dispose();
    }

    private void CancelToken()
    {
        try
        {
            _source.Cancel();
        }
        catch (ObjectDisposedException)
        {
            // At the end of a run, the consumer of a fan-out can leave before its coordinator.
        }
        catch (AggregateException failure)
        {
            _run.Link.Client.Log.Error("a callback of a canceled token has failed", failure);
        }
    }
}
