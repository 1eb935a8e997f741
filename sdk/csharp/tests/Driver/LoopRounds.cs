using Mq9.Inspection;
using static Mq9.Tests.Concurrency;
using static Mq9.Tests.Habits;

namespace Mq9.Tests;

/// <summary>Equal steps without input after I/O: rounds of a loop replay, and twins pause.</summary>
internal static class LoopRounds
{
    private const string Ambiguous = "cannot be told apart";

    public static async Task RunAllAsync()
    {
        await RuntimeShowsEarlierAwaitersAsync();
        await CheckRoundsAsync(async item =>
            (await Task.WhenAll(WriteAsync("x", item), WriteAsync("y", item)))[0]
        );
        await CheckRoundsAsync(item => WriteAsync("x", item).WaitAsync(TimeSpan.FromDays(1)));
        await SiblingsOneAfterAnotherAsync();
        await LoserInTheNextRaceAsync();
        await LaterRoundComesFirstAsync(isCached: false);
        await LaterRoundComesFirstAsync(isCached: true);
    }

    private static async Task<string> WriteAsync(string name, string item, Task? io = null)
    {
        await (io ?? Task.CompletedTask).WaitAsync(RunningTask.Current!.Link.Stopping);
        await Task.Yield();
        return await WriteAtOnceAsync(name, item);
    }

    /// <summary>Fails at once for the outcome of another call, also if a pause follows.</summary>
    private static async Task<string> WriteAtOnceAsync(string name, string item)
    {
        var written = await StepAsync(name, item);
        Equal(written, item);
        return written;
    }

    /// <summary>This fails if a release of .NET forgets that a task has been in a race.</summary>
    private static async Task RuntimeShowsEarlierAwaitersAsync()
    {
        var (winner, loser) = (new TaskCompletionSource(), new TaskCompletionSource());
        var race = Task.WhenAny(winner.Task, loser.Task);
        winner.SetResult();
        await race;
        var fresh = new TaskCompletionSource();
        var join = Task.WhenAll(loser.Task, fresh.Task);
        Equal(Awaiters.ChainTo(join, fresh.Task).Count, 2);
        Equal(Awaiters.ChainTo(join, loser.Task).Count, 0);
    }

    private static Task CheckRoundsAsync(Func<string, Task<string>> round) =>
        CheckReplayAsync("abc", async _ =>
        {
            var results = await StepAsync("start", "");
            foreach (var item in "abc")
            {
                results += await StepAsync("merge", await round($"{item}"));
            }
            return results;
        });

    /// <summary>One branch has ended before the other calls, but only by chance.</summary>
    private static Task SiblingsOneAfterAnotherAsync() =>
        CheckPauseAsync(Ambiguous, async run =>
        {
            var io = new TaskCompletionSource();
            var (early, late) = run == 1 ? ("a", "b") : ("b", "a");
            return string.Concat(await Task.WhenAll(EarlyAsync(), WriteAsync("x", late, io.Task)));

            async Task<string> EarlyAsync()
            {
                await WriteAsync("x", early);
                io.SetResult();
                return early;
            }
        });

    /// <summary>Each race awaits one call, but both branches were in the first race.</summary>
    private static Task LoserInTheNextRaceAsync() =>
        CheckPauseAsync(Ambiguous, async run =>
        {
            var io = new TaskCompletionSource();
            var (early, late) = run == 1 ? ("a", "b") : ("b", "a");
            var loser = WriteAsync("x", late, io.Task);
            await StepAsync("merge", await await Task.WhenAny(WriteAsync("x", early), loser));
            io.SetResult();
            return await await Task.WhenAny(loser, new TaskCompletionSource<string>().Task);
        });

    /// <summary>Both branches start at once, and the first run looks like two rounds.</summary>
    private static Task LaterRoundComesFirstAsync(bool isCached) =>
        CheckPauseAsync(Ambiguous, async run =>
        {
            var io = new TaskCompletionSource();
            await StepAsync("start", "");
            var first = WriteAsync("x", "a", run == 1 ? null : io.Task);
            var second =
                run == 1 ? WriteAsync("x", "b", io.Task)
                : isCached ? WriteAtOnceAsync("x", "b")
                : WriteAsync("x", "b");
            var secondInTime = second.WaitAsync(TimeSpan.FromDays(1));
            await StepAsync("merge", await first.WaitAsync(TimeSpan.FromDays(1)));
            io.SetResult();
            return await secondInTime;
        });
}
