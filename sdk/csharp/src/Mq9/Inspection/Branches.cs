using System.Runtime.CompilerServices;
using Mq9.Replays;
using Mq9.Runs;

namespace Mq9.Inspection;

/// <summary>Tells the replay which branch has made a call. The lock of the dispatcher protects it.</summary>
/// <remarks>A branch is the stack of async methods that await the call.</remarks>
internal sealed class Branches(Run run, Replay replay)
{
    // The rest of the time since the last outcome of a branch has probably passed in a queue, and a replay does not need it.
    private static readonly TimeSpan OverlapMax = TimeSpan.FromSeconds(5);

    private readonly ConditionalWeakTable<Task, OpenCall> _received = []; // last, by each async method

    // The branches that await others which have received an outcome. They have not just started.
    private readonly ConditionalWeakTable<Task, OpenCall> _parents = [];

    // Each WhenEach whose branches have received an outcome in this phase of a replay. It hides
    // their parent, so any branch outside it can be that parent.
    private readonly HashSet<Queue<Task>> _whenEachQueues = [];
    private readonly Dictionary<string, OpenCall> _owners = []; // a call of each scope's owner
    private readonly Rounds _rounds = new(run, replay);
    private OpenCall? _latest; // that was delivered or dropped

    /// <summary>The time before the latest stall does not make a call late, or stalls would double in each run.</summary>
    public TimeSpan Stalled { get; set; }

    private Task? Function => run.Owner.Function;

    /// <summary>Completes the description of a call whose turn is over.</summary>
    public void Describe(OpenCall opened)
    {
        var (call, stack) = (opened.Call, Awaiters.Stack(opened.Result, Function));
        var last = stack
            .Select(each => _received.TryGetValue(each, out var found) ? found : null)
            .FirstOrDefault(each => each is not null);
        var isFunction = stack[^1] == Function;
        (opened.Branch, opened.Join) = (stack[^1], isFunction ? null : Awaiters.Join(stack[^1]));
        call.Main = isFunction && opened.Path is null;
        call.Cause = opened.Path is null ? last?.Call.Id ?? 0 : run.NumberFor(opened.Path);
        call.Forked = last is null && !isFunction && !_parents.TryGetValue(stack[^1], out _);
        call.MayFollowChildren = _whenEachQueues.Any(queue => queue != WhenEachAround(opened));
        var hasScopeOfPath = opened.Path is not null && call.Scope == call.Cause;
        call.Ordered = hasScopeOfPath && OwnsScope(opened, stack);
        if (!run.Owner.IsCleanup) // its next step is no reaction to a failed one, which a retry must repeat
        {
            call.Follows = last?.Call ?? opened.Turn.Cause;
            call.Joins = isFunction && last != _latest && !run.Forms.HasFanOut;
            call.Joined = run.Forms.Errors.GetValueOrDefault(opened.Path ?? "") ?? [];
        }
        var since = Clock.Max(
            last?.Returned ?? run.Owner.Started,
            (_latest?.Returned - OverlapMax) ?? TimeSpan.Zero
        );
        call.LateMs = opened.Turn.IsPrompt ? 0 : Run.AgeMs(Clock.Max(since, Stalled));
        call.Shuffled &= call.InSequence;
        if (call.Main)
        {
            call.Captured = "";
            _whenEachQueues.Clear();
        }
        else if (call is { IsBare: true, Captured: "", Kind: not Kind.Answer })
        {
            call.Captured = Call.InBranch;
        }
        if (call is { IsBare: true, InSequence: false, Kind: not Kind.Sleep })
        {
            _rounds.Describe(opened);
        }
    }

    /// <summary>The function is about to get the outcome or the cancellation of this call.</summary>
    public void OnReceived(OpenCall opened)
    {
        _latest = opened;
        if (opened.IsTimer) // the next call reacts to the body of the timeout
        {
            return;
        }
        Awaiters
            .Stack(opened.Result, Function)
            .ForEach(each => _received.AddOrUpdate(each, opened));
        foreach (var parent in Awaiters.Lineage(opened.Result, Function).Skip(1))
        {
            _parents.AddOrUpdate(parent, opened);
        }
        if (replay.Index.UnclaimedCount > 0 && WhenEachAround(opened) is { } queue)
        {
            _whenEachQueues.Add(queue);
        }
    }

    private Queue<Task>? WhenEachAround(OpenCall opened) =>
        Awaiters
            .Lineage(opened.Result, Function)
            .Select(Awaiters.WhenEachQueue)
            .FirstOrDefault(queue => queue is not null);

    /// <summary>Forgets all branches, as in a run that starts from the snapshot.</summary>
    public void Forget()
    {
        _received.Clear();
        _parents.Clear();
        _whenEachQueues.Clear();
        _owners.Clear();
        _rounds.Forget();
        _latest = null;
    }

    /// <summary>What the function does while all of its open calls wait.</summary>
    public Activity ActivityBeside(ICollection<OpenCall> open)
    {
        var waits = open.Where(each => each is { Race: null, IsTimer: false })
            .Select(each => each.Result)
            .Concat(run.Forms.Joins.Keys)
            .ToList();
        var blocked = waits.SelectMany(each => Awaiters.Stack(each, Function)).ToHashSet();
        var reached = Awaiters.Reached(waits, Function);
        var isInRace = open.Any(each => each.Race is { } race && reached.Contains(race));
        var isUnknown = waits is [] || isInRace || reached.Any(each => each is not Task);
        return run.Forms.RunningItems.Append(Function!).Max(ActivityOf);

        Activity ActivityOf(Task code) =>
            blocked.Contains(code) ? Activity.Blocked
            : isUnknown || reached.Contains(code) ? Activity.Unknown
            : Activity.Busy;
    }

    /// <summary>
    /// Whether the branch of a call has entered its scope, and not only inherited it.
    /// </summary>
    /// <remarks>.NET does not show this, so the first branch that uses a scope owns it.</remarks>
    private bool OwnsScope(OpenCall opened, List<Task> stack)
    {
        var owner = _owners.GetValueOrDefault(opened.Path!);
        if (owner is null || opened.IsOfForm || stack.Contains(owner.Branch!))
        {
            _owners[opened.Path!] = opened;
            return true;
        }
        var isSibling = owner.Join is not null && owner.Join == opened.Join;
        if (isSibling)
        {
            CheckSibling(owner, opened);
            return false;
        }
        var isOuter = opened.Branch == Function || run.Forms.IsItem(opened.Branch!);
        if (isOuter || owner.Branch!.IsCompleted)
        {
            _owners[opened.Path!] = opened;
            return true;
        }
        return false;
    }

    /// <summary>The owner of a scope has turned out to be one of several equal branches.</summary>
    private void CheckSibling(OpenCall owner, OpenCall sibling)
    {
        var (first, second) = (owner.Call, sibling.Call);
        var isTwin =
            second is { IsBare: true, Kind: not Kind.Sleep }
            && (first.Kind, first.Name, first.Input) == (second.Kind, second.Name, second.Input);
        if (!isTwin || owner.HasCertainOrder)
        {
            return;
        }
        var twins = new MismatchException(Difference.Ambiguous, first.Record, second);
        var isReplayed = first.Record?.Id <= replay.Journal.Last;
        replay.Warnings.Enqueue(isReplayed ? throw twins : twins);
    }
}
