using Mq9.Runs;

namespace Mq9.Replays;

/// <summary>Decides which errors and cancellations run again after an attempt has failed.</summary>
/// <remarks>
/// A recorded error normally replays, so that <c>catch</c> takes the same path in each run. An
/// error that has ended the attempt must not, or each retry would fail in the same way. So an error
/// is
/// <i>final</i> only if a later call has succeeded: the function may have refunded the order. All
/// others are <i>void</i>.
/// </remarks>
internal sealed class Retries
{
    private readonly List<Call> _calls = []; // all, in their order
    private readonly HashSet<Call> _delivered = [];

    // The errors and cancellations, each with the number of calls before it.
    private readonly OrderedDictionary<Call, int> _failures = [];

    public IEnumerable<Call> Calls => _calls;

    public void OnCall(Call call) => _calls.Add(call);

    public void OnDropped(Call call) => _failures[call] = _calls.Count;

    public void OnDelivered(Call call)
    {
        _delivered.Add(call);
        if (call.HasError)
        {
            _failures[call] = _calls.Count;
        }
    }

    /// <summary>The failed and canceled calls that run again.</summary>
    /// <param name="causes">The calls whose errors are in the chain of the exception.</param>
    /// <param name="defers">The function itself has thrown a RetryLaterException.</param>
    public IEnumerable<Call> VoidCalls(HashSet<Call> causes, bool defers)
    {
        var again = Unhandled(causes, defers);
        if (defers)
        {
            // Repeating an error that the exception does not name could pay by card after a
            // fallback has paid by wallet.
            again.AddRange(_failures.Keys.Where(causes.Contains));
        }

        // An error cancels the other branches of its group. If it runs again, so must they.
        var first = again.Where(each => each.HasError).Min(each => each.Record!.Ended?.At);
        return again.Union(_failures.Keys.Where(each => each.Record!.Dropped?.After >= first));
    }

    /// <summary>Whether a step has a result or a subtask runs, even without a delivery.</summary>
    private static bool HasActed(Call call) =>
        call is { Kind: Kind.Step, IsDecision: false, Record.Ended.Error: false }
            or { Kind: Kind.Result, HasError: false };

    /// <summary>The failed and canceled calls after which nothing has succeeded.</summary>
    private List<Call> Unhandled(HashSet<Call> causes, bool defers)
    {
        // A fallback that submits a subtask has failed if the subtask has.
        var failedSubtasks = _failures
            .Keys.Where(each => each is { Kind: Kind.Result, HasError: true })
            .Select(each => each.Name)
            .ToHashSet();
        var (lastSuccess, lastJoin) = (-1, -1);
        var lastOrphan = -1; // the last success of a branch that is not known to follow any call
        HashSet<Call?> handled = [];
        foreach (var (number, call) in _calls.Index().Reverse())
        {
            var isInVain = call.Kind == Kind.Subtask && failedSubtasks.Contains(call.Name);
            // Before RetryLater, a sleep, a recorded value or a clean-up is no fallback.
            var isBackoff = defers && (call.Kind is Kind.Sleep or Kind.Cleanup || call.IsValue);
            var hasSucceeded =
                _delivered.Contains(call) && !call.HasError && !isInVain && !isBackoff;
            lastSuccess = Math.Max(lastSuccess, hasSucceeded ? number : -1);
            if (hasSucceeded && call is { Follows: null, Main: false, IsDecision: false })
            {
                lastOrphan = Math.Max(lastOrphan, number);
            }
            if (hasSucceeded || handled.Contains(call))
            {
                handled.UnionWith([call.Follows, .. call.Joined]);
                lastJoin = Math.Max(lastJoin, call.Joins ? number : -1);
            }
            else if (HasActed(call))
            {
                // Another branch has ended the attempt before this fallback got its outcome.
                Call?[] preceding = [call.Follows, .. call.Joined];
                handled.UnionWith(preceding.OfType<Call>().Where(each => !causes.Contains(each)));
            }
        }
        return [.. _failures.Keys.Where(call => !IsHandled(call, _failures[call]))];

        bool IsHandled(Call call, int callsBefore)
        {
            if (!causes.Contains(call) && !call.HasError)
            {
                return callsBefore < _calls.Count; // the function has gone on after a cancellation
            }
            if (causes.Count > 0 && !causes.Contains(call))
            {
                return handled.Contains(call) || callsBefore <= lastSuccess;
            }

            // A thread can hide which call it follows, and still be a fallback of the function.
            var hasHiddenFallback = call.Main && causes.Count == 0 && callsBefore <= lastOrphan;
            return handled.Contains(call) || callsBefore <= lastJoin || hasHiddenFallback;
        }
    }
}
