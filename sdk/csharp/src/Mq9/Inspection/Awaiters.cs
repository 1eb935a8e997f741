using System.Reflection;

namespace Mq9.Inspection;

/// <summary>Who waits for a task. This says which branch has made a call, and whether a function can continue.</summary>
/// <remarks>
/// .NET has no public way to learn it, so this reads the field from which debuggers build their async stacks. Without that field,
/// or with a continuation of an unknown kind, each call counts as a branch of its own: a replay is slower, and still in order.
/// </remarks>
internal static class Awaiters
{
    private static readonly FieldInfo? Continuation = typeof(Task).GetField(
        "m_continuationObject",
        BindingFlags.Instance | BindingFlags.NonPublic
    );

    /// <summary>The task, and the async methods that wait for nothing else, from the innermost one to the function.</summary>
    public static List<Task> Stack(Task task, Task? function)
    {
        List<Task> stack = [task];
        while (
            stack[^1] != function
            && Of(stack[^1]) is [Task next]
            && IsAwait(next)
            && !stack.Contains(next)
        )
        {
            stack.Add(next);
        }
        return stack;
    }

    /// <summary>The branch of a task, and those around it. The function is no branch.</summary>
    public static IEnumerable<Task> Lineage(Task task, Task? function)
    {
        HashSet<Task> seen = [];
        for (Task? next = task; next is not null && seen.Add(next);)
        {
            var branch = Stack(next, function)[^1];
            if (branch == function)
            {
                yield break;
            }
            yield return branch;
            next = Join(branch);
        }
    }

    /// <summary>
    /// The task, and all methods and joins through which the function awaits it. Empty if the
    /// function does not, if a race is between them, or if one has ever had another awaiter.
    /// </summary>
    /// <remarks>
    /// The runtime turns the field into a list when it adds a second continuation or removes one,
    /// and never turns it back. So a branch that has outlasted a timeout or a race has no chain.
    /// </remarks>
    public static List<Task> ChainTo(Task? function, Task task)
    {
        List<Task> chain = [task];
        while (chain[^1] != function)
        {
            var continuation = Continuation?.GetValue(chain[^1]);
            if (continuation is not Task next || IsRace(next) || chain.Contains(next))
            {
                return [];
            }
            chain.Add(next);
        }
        return chain;
    }

    /// <summary>Whether nobody waits for the branch of this task yet.</summary>
    public static bool IsLoose(Task task, Task? function) =>
        Stack(task, function)[^1] is var top && top != function && Of(top) is [];

    /// <summary>Whether nobody waits yet for the outermost branch around this task.</summary>
    public static bool HasLooseRoot(Task task, Task? function) =>
        Lineage(task, function).LastOrDefault() is { } outermost && Of(outermost) is [];

    /// <summary>The WhenAll or the like that waits for a task.</summary>
    public static Task? Join(Task task) =>
        Of(task).OfType<Task>().FirstOrDefault(each => !IsAwait(each));

    /// <summary>If a WhenEach waits for a task: the ended tasks that it has yet to yield.</summary>
    public static Queue<Task>? WhenEachQueue(Task task) =>
        Of(task).OfType<Queue<Task>>().FirstOrDefault();

    /// <summary>Whether somebody blocks a thread until this task has ended.</summary>
    public static bool BlocksThread(Task task, Task? function) =>
        Reached([task], function, armsMin: 1).Any(each => each is ManualResetEventSlim);

    /// <summary>All that cannot end before one of these tasks has. A race in which only one of them takes part can.</summary>
    public static HashSet<object> Reached(IEnumerable<Task> tasks, Task? function, int armsMin = 2)
    {
        HashSet<object> reached = [];
        Dictionary<object, int> arms = [];
        for (var left = new Stack<object>(tasks); left.TryPop(out var next);)
        {
            arms[next] = arms.GetValueOrDefault(next) + 1;
            var isHeld = !IsRace(next) || arms[next] >= armsMin;
            if (isHeld && reached.Add(next) && next is Task task && task != function)
            {
                Array.ForEach(Of(task), left.Push);
            }
        }
        return reached;
    }

    public static bool IsWhenAll(Task? task) =>
        task?.GetType().Name is "WhenAllPromise" or "WhenAllPromise`1";

    public static bool IsRace(object? task) =>
        task?.GetType().Name is "TwoTaskWhenAnyPromise`1" or "CompleteOnInvokePromise`1";

    public static bool IsAwait(Task task) =>
        task.GetType().Name is "AsyncStateMachineBox`1" or "UnwrapPromise`1";

    private static object[] Of(Task task)
    {
        var found = Continuation is null ? new object() : Continuation.GetValue(task);
        if (found is not List<object?> several)
        {
            return found is null ? [] : [found];
        }
        lock (several) // as the runtime does
        {
            return [.. several.OfType<object>()];
        }
    }
}
