using Mq9.Replays;
using Mq9.Runs;

namespace Mq9.Inspection;

/// <summary>Tells equal calls in the rounds of a loop from twins.</summary>
/// <remarks>
/// The client first sees a branch at its call, so the first calls of all branches have the same
/// cause. But if one method awaits two branches one after the other, and each makes its call while
/// it is awaited, they are like consecutive calls of that method. A race is no round, because its
/// loser can be a twin that has left no record. The lock of the dispatcher protects this class.
/// </remarks>
internal sealed class Rounds(Run run, Replay replay)
{
    // Equal calls in a certain order are no twins, so they share this as their unseen object.
    private static readonly object InCertainOrder = new();

    private readonly Dictionary<(Identity, long Cause), AwaitedCall> _latest = [];

    /// <summary>Sets the unseen object of a call in a branch that has no arguments.</summary>
    public void Describe(OpenCall opened)
    {
        var call = opened.Call;
        var key = (call.Identity, call.Cause);
        var chain = Awaiters.ChainTo(run.Owner.Function, opened.Result);
        var previous = _latest.GetValueOrDefault(key);
        var hasRecordedRounds = previous?.HasRecordedRounds ?? HasRecordedRounds(call);
        if (previous is not null && IsNextRound(previous.Chain, chain))
        {
            call.Unseen = previous.Call.Unseen;
        }
        else
        {
            call.Unseen = opened.HasCertainOrder ? InCertainOrder : new();
            call.Twin = hasRecordedRounds && chain is [] && MayBeEarly(opened);
        }
        _latest[key] = new(call, chain, hasRecordedRounds);
    }

    public void Forget() => _latest.Clear();

    /// <summary>Whether a method has finished awaiting one call, and now awaits the other.</summary>
    private static bool IsNextRound(List<Task> previousChain, List<Task> chain)
    {
        var awaiter = previousChain.Find(each => !each.IsCompleted);
        return awaiter is not null && Awaiters.IsAwait(awaiter) && chain.Skip(1).Contains(awaiter);
    }

    /// <summary>Whether the journal repeats this call after I/O.</summary>
    private bool HasRecordedRounds(Call call)
    {
        if (call.Keyed || call.Optional || replay.Index.UnclaimedCount == 0)
        {
            return false;
        }
        var equal = replay.Index.WithInputAndCause(call)
            .Where(each => each.Identity == call.Identity);
        return equal.Skip(1).Any(each => each.Began is { Timed: true, LateMs: > 0 });
    }

    /// <summary>Whether a call without a chain can belong to a later round.</summary>
    /// <remarks>
    /// The journal does not mark rounds as twins, so such a call would take the first record. That
    /// includes a call in a certain order: its I/O can have ended at once, as with a cache hit.
    /// </remarks>
    private bool MayBeEarly(OpenCall opened)
    {
        if (!opened.HasCertainOrder || run.Owner.Function is not { } function)
        {
            return true;
        }
        return !Awaiters.Reached([opened.Result], function, armsMin: 1).Contains(function);
    }

    private sealed record AwaitedCall(Call Call, List<Task> Chain, bool HasRecordedRounds);
}
