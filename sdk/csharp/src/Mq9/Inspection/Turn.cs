using Mq9.Replays;
using Mq9.Runs;

namespace Mq9.Inspection;

/// <summary>What a function does in one thread until it next awaits. The dispatcher decides nothing meanwhile.</summary>
/// <remarks>
/// A turn is prompt if the client has begun it, with the start of the function or with an outcome. A replay has the same ones, in
/// the same order. Any other turn follows something that the journal does not know, such as IO or a semaphore.
/// </remarks>
internal sealed class Turn
{
    private static readonly TimeSpan TimeMax = TimeSpan.FromSeconds(1); // a longer one blocks its thread

    // On a busy machine, or in the compiler, a thread can need this long to reach its await.
    private static readonly TimeSpan RunningMax = TimeSpan.FromSeconds(5);

    [ThreadStatic]
    private static Turn? _current;

    private readonly Thread _thread = Thread.CurrentThread;
    private TimeSpan _latestCall = Clock.Now; // or its start

    public bool IsPrompt { get; private init; }

    /// <summary>The call whose outcome has begun it.</summary>
    public Call? Cause { get; private init; }

    public Signal Ended { get; } = new();

    public bool IsOld => Clock.Now - _latestCall > TimeMax;

    public bool IsOver =>
        Ended.IsSet || (IsOld && IsBlocked) || Clock.Now - _latestCall > RunningMax;

    private bool IsBlocked => _thread.ThreadState.HasFlag(ThreadState.WaitSleepJoin);

    /// <summary>The code still runs, and needs some time to await its call.</summary>
    public void OnCall() => _latestCall = Clock.Now;

    /// <summary>Returns the turn of the caller.</summary>
    public static Turn Current()
    {
        var turn = _current ??= new();
        if (Scope.Current is null) // the context of the function has not reached this thread, so nobody sees the end
        {
            OnContextLeft();
        }
        return turn;
    }

    public static void Run(Call? cause, Action<Turn> code)
    {
        var (outer, turn) = (_current, new Turn { IsPrompt = true, Cause = cause });
        _current = turn;
        try
        {
            code(turn);
        }
        finally
        {
            _current = outer;
            turn.Ended.Set();
        }
    }

    /// <summary>The thread runs no code of the same function any more.</summary>
    public static void OnContextLeft()
    {
        if (_current is { IsPrompt: false } turn)
        {
            _current = null;
            turn.Ended.Set();
        }
    }
}
