using Mq9.Replays;
using Mq9.Runs;

namespace Mq9.Inspection;

/// <summary>Notices when more than the outcomes can have decided the order of calls.</summary>
/// <remarks>
/// A prompt <see cref="Turn"/> is the same in each run. So is a turn in which the function itself
/// continues after I/O. Any other turn of a branch ends lockstep. The lock of the dispatcher
/// protects this class.
/// </remarks>
internal sealed class Timing(Run run, Replay replay)
{
    // By the path of a sequence: its branches whose order of ending it can see.
    private readonly Dictionary<string, Rivals> _rivals = [];
    private bool _hasBranches; // since the latest call of the function itself

    private Task? Function => run.Owner.Function;

    /// <summary>
    /// Says for the calls of all turns that have just ended whether their order is certain.
    /// </summary>
    public void Judge(IEnumerable<OpenCall> calls)
    {
        foreach (var turn in calls.GroupBy(each => each.Turn))
        {
            // Only the function can start several of its own branches in one turn.
            var roots = turn.Select(each =>
                Awaiters.Lineage(each.Result, Function).LastOrDefault()
            );
            var isCertain =
                turn.Key.IsPrompt
                || turn.Any(each => Awaiters.Stack(each.Result, Function)[^1] == Function)
                || roots.Distinct().Skip(1).Any();
            foreach (var opened in turn)
            {
                opened.HasCertainOrder = isCertain;
            }
        }
    }

    /// <summary>
    /// Notes the timing of a call that <see cref="Branches"/> has described, before the replay gets
    /// it.
    /// </summary>
    public void OnCall(OpenCall opened)
    {
        var (call, isFunction) = (opened.Call, opened.Branch == Function);
        var wasTimed = replay.Matcher.Lockstep.IsTimed;

        // The end of a branch can have woken the function.
        var isWokenByBranch = isFunction && _hasBranches && !opened.Turn.IsPrompt;
        if (isWokenByBranch || !(opened.HasCertainOrder || opened.IsOfForm))
        {
            replay.OnTiming();
        }
        _hasBranches = !call.Main && (_hasBranches || !(isFunction || opened.IsOfForm));
        if (replay.Index.UnclaimedCount == 0)
        {
            return;
        }
        call.Raced = call.InSequence && FollowsRace(opened, wasTimed);
        if (!isFunction && !opened.IsOfForm)
        {
            AddRival(opened);
        }
    }

    /// <summary>The turn of an outcome has ended, and has made no call.</summary>
    public void OnSilentTurn(OpenCall receiver, IEnumerable<OpenCall> open)
    {
        var branch = receiver.Branch;
        var goesOn = branch is { IsCompleted: false } && branch != Function && !receiver.IsOfForm;
        if (!goesOn || replay.Matcher.Lockstep.IsTimed)
        {
            return;
        }

        // Unless it awaits further calls, timing decides when this branch ends.
        var waits = open.Select(each => each.Result).Concat(run.Forms.Joins.Keys);
        if (!Awaiters.Reached(waits, Function).Contains(branch!))
        {
            replay.OnTiming();
        }
    }

    public void Forget() => _rivals.Clear();

    private bool FollowsRace(OpenCall opened, bool wasTimed)
    {
        if (!_rivals.Remove(opened.Path ?? "", out var rivals))
        {
            return false;
        }
        var isBranchMissing =
            replay.Missing() is { } next && (next.Scope != opened.Call.Scope || !next.InSequence);
        var mayHaveLeftBranch =
            rivals.Unjoined.Count > 0
            && (isBranchMissing || rivals.Unjoined.Any(branch => !branch.IsCompleted));
        return rivals.HasRace
            || mayHaveLeftBranch
            || rivals.HasRaceInWhenEach(wasTimed)
            || rivals.HasSeveralErrors();
    }

    /// <summary>The explicit forms record their winner, so their branches are no rivals.</summary>
    private void AddRival(OpenCall opened)
    {
        foreach (var branch in Awaiters.Lineage(opened.Result, Function))
        {
            var join = Awaiters.Join(branch);
            var isRecorded =
                run.Forms.IsItem(branch)
                || (join is not null && run.Forms.Races.TryGetValue(join, out _));
            if (isRecorded)
            {
                continue;
            }
            foreach (var path in SequencesAround(opened))
            {
                _rivals.TryAdd(path, new());
                _rivals[path].Add(branch, join);
            }
        }
    }

    private static IEnumerable<string> SequencesAround(OpenCall opened)
    {
        var names = opened.Path?.Split('/') ?? [];
        var count = opened.Call.Ordered ? names.Length : names.Length + 1;
        return Enumerable.Range(0, count).Select(length => string.Join('/', names[..length]));
    }

    private sealed class Rivals
    {
        private readonly HashSet<Task> _all = [];
        private readonly HashSet<Queue<Task>> _whenEachQueues = [];

        /// <summary>The branches for which no WhenAll waits.</summary>
        public HashSet<Task> Unjoined { get; } = [];

        /// <summary>A WhenAny waits for one of them.</summary>
        public bool HasRace { get; private set; }

        public void Add(Task branch, Task? join)
        {
            _all.Add(branch);
            HasRace |= Awaiters.IsRace(join);
            if (!Awaiters.IsWhenAll(join))
            {
                Unjoined.Add(branch);
            }
            if (Awaiters.WhenEachQueue(branch) is { } queue)
            {
                _whenEachQueues.Add(queue);
            }
        }

        /// <summary>WhenEach shows the order of its branches, also when all have ended.</summary>
        /// <remarks>
        /// A call inside its loop acts on a winner. A call after the loop counts only if the
        /// branches have left lockstep, because their outcomes decide the order otherwise.
        /// </remarks>
        public bool HasRaceInWhenEach(bool wasTimed) =>
            _whenEachQueues.Any(queue => wasTimed || queue.Count > 0);

        /// <summary>WhenAll throws the error that came first, so two errors are a race.</summary>
        public bool HasSeveralErrors()
        {
            var errors = _all.Select(each => each.Exception?.InnerException).OfType<Exception>();
            return errors.Distinct().Skip(1).Any();
        }
    }
}
