using System.Runtime.ExceptionServices;
using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Replays;
using Mq9.Runs;

namespace Mq9.Forms;

/// <summary>Runs a function for each item, and records the order of completion.</summary>
/// <remarks>
/// The row <c>NAME:start</c> fixes the limit and the order in which the items start. An item's
/// <i>position</i> is its place in this order. A <i>coordinator</i> then makes one call
/// <c>NAME:done</c> after another. The outcome of each is the positions that have completed since
/// the previous one, or the decision to stop. The <i>consumer</i> is the loop over the results.
/// <para>
/// Items start, results are handed out, and items are canceled only in reaction to such an outcome.
/// So a replay does the same at the same point of the journal, however its threads are scheduled.
/// Each call begins when the previous one has ended, and not when an item ends. Otherwise it would
/// follow the error of an item, count as a reaction, and make the error final.
/// </para>
/// </remarks>
internal sealed class FanOut<TItem, TResult>(
    Run run,
    FanOutPlan<TItem> plan,
    Func<TItem, CancellationToken, Task<TResult>> function
) : IAsyncDisposable
{
    // From the first row.
    private string _id = "";
    private int _limit;
    private int[] _indexes = []; // in the plan, by position
    private bool _isActive; // from the start of the items until the consumer has left
    private CancellationTokenRegistration _watchingRun;
    private IDisposable? _form; // null if it stores no rows

    // It protects all further fields. An open item has started, and no outcome has named it yet.
    private readonly Condition _state = new();
    private readonly List<Block> _blocks = []; // of the started items, by position
    private readonly HashSet<int> _open = [];
    private readonly List<int> _ended = []; // the open items whose function has ended
    private readonly Queue<int> _completed = []; // named by an outcome, and not consumed yet
    private readonly Dictionary<int, Task<TResult>> _outcomes = []; // of the functions
    private int _runningCount;
    private bool _isConsumerWaiting;
    private bool _hasConsumerLeft;
    private bool _isRunOver;
    private bool _hasCoordinatorEnded;
    private ExceptionDispatchInfo? _failure; // that has ended the coordinator
    private List<Call>? _failedCalls; // behind that failure, if it is the error of an item

    /// <summary>The items run from now until the consumer disposes the fan-out.</summary>
    public async Task StartAsync(CancellationToken cancellation)
    {
        _form = Decisions.CanRecord(run) ? run.Forms.OpenRecorded() : null;
        try
        {
            await RecordStartAsync(cancellation).ConfigureAwait(false);
        }
        catch
        {
            _form?.Dispose();
            throw;
        }
        _isActive = true;
        _watchingRun = run.Waits.Over.Register(() => _state.Change(() => _isRunOver = true));
        run.Forms.CountFanOuts(1);
        _ = CoordinateAsync(cancellation);
    }

    /// <summary>The next completed item, or null after the last.</summary>
    public async Task<(int Index, TItem Item, TResult Result)?> NextAsync()
    {
        if (await NextPositionAsync().ConfigureAwait(false) is not { } position)
        {
            return null;
        }
        var outcome = _state.Read(() => _outcomes.Remove(position, out var own) ? own : null);

        // This throws if the code of the item has changed since it completed.
        var result = await outcome!.ConfigureAwait(false);
        return (_indexes[position], plan.Items[_indexes[position]], result);
    }

    /// <summary>The consumer leaves. No item outlasts this.</summary>
    public ValueTask DisposeAsync() => _isActive ? new(LeaveAsync()) : default;

    private async Task RecordStartAsync(CancellationToken cancellation)
    {
        var start = await Decisions
            .DecideAsync(run, plan.Name + Decisions.Start, ChooseStartAsync, cancellation)
            .ConfigureAwait(false);
        var keys = start.GetProperty("keys").EnumerateArray().Select(key => $"{key}");
        if (plan.IndexesFor(run.Link.Client.Values, [.. keys]) is not { } indexes)
        {
            var detail = $"other items for {plan.Name}";
            run.Dispatcher.Apply(_ =>
                throw new MismatchException(Difference.Items, null, null, detail)
            );
            indexes = await run.Waits.HaltAsync<int[]>().ConfigureAwait(false);
        }
        (_id, _indexes) = ($"{start.GetProperty("id")}", indexes);
        _limit = start.GetProperty("limit").GetInt32();

        Task<JsonNode> ChooseStartAsync(string id) =>
            Task.FromResult<JsonNode>(
                new JsonObject
                {
                    ["id"] = id,
                    ["limit"] = plan.Limit,
                    ["keys"] = Wire.List(plan.Keys) ?? [],
                }
            );
    }

    /// <summary>
    /// Returns the position of the next completed item, or null after the last. Completed items
    /// come first, also after an error.
    /// </summary>
    private async Task<int?> NextPositionAsync()
    {
        _state.Change(() => _isConsumerWaiting = true);
        await JoinAsync(() => _completed.Count > 0 || _hasCoordinatorEnded).ConfigureAwait(false);
        var position = _state.Read<int?>(() =>
        {
            _isConsumerWaiting = false;
            return _completed.TryDequeue(out var next) ? next : null;
        });
        if (position is null)
        {
            ThrowFailure();
            return null;
        }

        // In a replay, the outcome can arrive before the function of the item has returned.
        await JoinAsync(() => _outcomes.ContainsKey(position.Value)).ConfigureAwait(false);
        return position;
    }

    /// <summary>
    /// Gives the consumer the error that has ended the coordinator, if any. Only its later calls
    /// react to this error, and not those for the results that came first.
    /// </summary>
    private void ThrowFailure()
    {
        if (_failedCalls is not null)
        {
            run.Forms.Errors[Scope.PathOf(run.Owner) ?? ""] = _failedCalls;
        }
        _failure?.Throw();
    }

    /// <summary>Lets the coordinator stop the remaining items at a recorded point.</summary>
    private async Task LeaveAsync()
    {
        try
        {
            var isEarly = _state.Read(() => !_hasCoordinatorEnded);
            _state.Change(() => _hasConsumerLeft = true);
            await JoinAsync(() => _hasCoordinatorEnded && _runningCount == 0).ConfigureAwait(false);
            if (isEarly)
            {
                ThrowFailure(); // the decision is not stored
            }
        }
        finally
        {
            _form?.Dispose();
            run.Forms.CountFanOuts(-1);
            _watchingRun.Unregister();
            _state.Read(_blocks.ToList).ForEach(block => block.Dispose());
            _isActive = false;
        }
    }

    /// <summary>The consumer waits for a state, or throws the end of the run.</summary>
    private async Task JoinAsync(Func<bool> isMet)
    {
        var waiting = _state.Until(() => isMet() || _isRunOver);
        run.Forms.Joins[waiting] = true;
        await waiting.ConfigureAwait(false);
        run.Forms.Joins.TryRemove(waiting, out _);
        if (!_state.Read(isMet))
        {
            run.Waits.Over.ThrowIfCancellationRequested();
        }
    }

    private async Task CoordinateAsync(CancellationToken cancellation)
    {
        try
        {
            await RunItemsAsync(cancellation).ConfigureAwait(false);
        }
        catch (Exception failure) // the consumer gets it
        {
            _failure = ExceptionDispatchInfo.Capture(failure);
        }
        Block.CancelAll(BlocksOfOpenItems());
        _state.Change(() => _hasCoordinatorEnded = true);
    }

    /// <summary>The blocks that a stop closes and cancels.</summary>
    /// <remarks>
    /// It spares a completed item, because the consumer needs its result. In a replay, such an item
    /// can still be in a call, for example one that a release has changed or added.
    /// </remarks>
    private List<Block> BlocksOfOpenItems() =>
        _state.Read(() => _open.Order().Select(position => _blocks[position]).ToList());

    private Task CloseOpenItemsAsync() =>
        Task.WhenAll(BlocksOfOpenItems().Select(block => block.CloseAsync()));

    /// <summary>Returns when all items have completed, or the fan-out stops.</summary>
    private async Task RunItemsAsync(CancellationToken cancellation)
    {
        var started = 0;
        for (var number = 1; started < _indexes.Length || _open.Count > 0; number++)
        {
            while (started < _indexes.Length && _open.Count < _limit)
            {
                StartItem(started++, cancellation);
            }
            int[] positions;
            try
            {
                var done = await DecideAsync(number, cancellation).ConfigureAwait(false);
                positions = [.. done.EnumerateArray().Select(each => each.GetInt32())];
            }
            catch (FanOutFailedException recorded)
            {
                if (await IsStopConfirmedAsync(recorded.Item).ConfigureAwait(false))
                {
                    ThrowCause(recorded);
                    return;
                }
                continue;
            }
            if (positions is [] && await IsStopConfirmedAsync(null).ConfigureAwait(false))
            {
                return;
            }
            _state.Change(() =>
            {
                _open.ExceptWith(positions);
                _ended.RemoveAll(each => !_open.Contains(each));
                Array.ForEach(positions, _completed.Enqueue);
            });
        }
    }

    private async Task<JsonElement> DecideAsync(int number, CancellationToken cancellation)
    {
        Scope.Current = Scope.Of(run.Owner).InBranch(_id);
        var (name, key) = (plan.Name + Decisions.Done, $"{number}");
        return await Decisions
            .DecideAsync(run, name, _ => ChooseAsync(), cancellation, key)
            .ConfigureAwait(false);
    }

    /// <summary>
    /// The next decision: the completed positions, or none if the consumer has left.
    /// </summary>
    private async Task<JsonNode> ChooseAsync()
    {
        await _state.Until(() => _ended.Count > 0 || _hasConsumerLeft).ConfigureAwait(false);
        var (ended, failed) = _state.Read(() => (_ended.ToList(), _ended.FindAll(HasFailed)));
        if (failed is [] && !_hasConsumerLeft)
        {
            return new JsonArray([.. ended.Select(position => (JsonNode)position)]);
        }

        // The results of running steps must precede the stop in the journal, or they would be lost.
        // And the run must not end between the last of these steps and the decision.
        using var work = _form is null
            ? null
            : await run.Waits.BeginWorkAsync().ConfigureAwait(false);
        await CloseOpenItemsAsync().ConfigureAwait(false);
        return _hasConsumerLeft ? new JsonArray() : throw new FanOutFailedException(failed[0]);
    }

    /// <summary>
    /// Waits for the recorded cause of a stop: this item fails, or the consumer leaves.
    /// </summary>
    /// <remarks>
    /// In a replay, a thread can lag behind the journal. The cause can also stay away, because it
    /// was a passing error. That shows when the item succeeds, or when the consumer needs a further
    /// result. The fan-out then continues.
    /// </remarks>
    private async Task<bool> IsStopConfirmedAsync(int? item)
    {
        await _state.Until(() => _hasConsumerLeft || IsSettled()).ConfigureAwait(false);
        if (!_state.Read(() => _hasConsumerLeft || (item is { } position && HasFailed(position))))
        {
            return false;
        }
        await CloseOpenItemsAsync().ConfigureAwait(false);
        return true;

        bool IsSettled() =>
            item is { } position
                ? _outcomes.ContainsKey(position)
                : _isConsumerWaiting && _completed.Count == 0;
    }

    /// <summary>
    /// Throws the error that has stopped the fan-out. If the item's error ends the attempt, the
    /// recorded stop is void with it.
    /// </summary>
    private void ThrowCause(FanOutFailedException recorded)
    {
        var outcome = _state.Read(() =>
            recorded.Item is { } position && !_hasConsumerLeft ? _outcomes[position] : null
        );
        try
        {
            outcome?.GetAwaiter().GetResult();
        }
        catch (Exception cause)
        {
            run.Ending.OnThrown(cause, run.Ending.CallsBehind(recorded));
            _failedCalls = run.Ending.CallsBehind(cause);
            throw;
        }
    }

    private bool HasFailed(int position) =>
        _outcomes.GetValueOrDefault(position) is { IsCompletedSuccessfully: false };

    private void StartItem(int position, CancellationToken cancellation)
    {
        var block = new Block(run, cancellation);
        _state.Change(() =>
        {
            _blocks.Add(block);
            _open.Add(position);
            _runningCount++;
        });
        run.Forms.AddItem(FollowItemAsync(CallFunctionAsync(block, position), position));
    }

    private async Task<TResult> CallFunctionAsync(Block block, int position)
    {
        block.Enter($"{_id}.{position}");
        return await function(plan.Items[_indexes[position]], block.Token).ConfigureAwait(false);
    }

    private async Task FollowItemAsync(Task<TResult> item, int position)
    {
        await ((Task)item).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        _state.Change(() =>
        {
            _outcomes[position] = item;
            _runningCount--;
            if (_open.Contains(position))
            {
                _ended.Add(position);
            }
        });
    }
}
