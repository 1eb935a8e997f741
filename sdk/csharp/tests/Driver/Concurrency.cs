using System.Collections.Concurrent;
using System.Net;
using Mq9.Inspection;
using Mq9.Testing;
using static Mq9.Tests.Habits;

namespace Mq9.Tests;

/// <summary>Tasks and exceptions as C# programs use them. The oracle is the first run. <see cref="Habits"/> runs this.</summary>
internal static class Concurrency
{
    private static readonly TimeSpan Day = TimeSpan.FromDays(1);
    private static readonly string[] Items = ["a", "b", "c", "d"];

    public static async Task RunAllAsync(Mq9Client client)
    {
        RuntimeShowsAwaiters();
        JoinIsLooseUntilAwaited();
        await OrderOfCompletionAsync();
        await SemaphoreAsync();
        await ParallelLoopAsync();
        await RecordedRaceAsync();
        await CanceledLosersAsync();
        await HandledErrorAsync();
        await EqualStepsAsync();
        await OtherWinnerInWhenEachAsync();
        await OrderAfterWhenEachAsync();
        await NewItemInWhenEachAsync();
        await WhenEachInBranchAsync();
        await TokenAfterWhenEachAsync();
        await NoStallInRaceAsync();
        await StepBeforeEqualStepAsync();
        await BusyBesideAWaitAsync(client);
    }

    public static Task<T> StepAsync<T>(string name, T result, object? input = null) =>
        RunningTask.Current!.StepAsync(name, _ => Task.FromResult(result), new() { Input = input });

    /// <summary>What the function returns in its first run, and in a replay.</summary>
    public static async Task CheckReplayAsync<T>(
        T expected,
        Func<RunningTask, Task<T>> function,
        Simulation? script = null
    )
    {
        List<T> seen = [];
        (await (script ?? new()).RunAsync(RunAsync, "go")).Result<object>();
        Equal((seen.Count, seen[0], seen[^1]), (2, expected, expected));

        async Task RunAsync(RunningTask task, CancellationToken stop)
        {
            seen.Add(await function(task));
            await task.SleepAsync("replay", Day, stop);
        }
    }

    /// <summary>The function gets the number of its run. The second run must pause.</summary>
    public static Task CheckPauseAsync(string reason, Func<int, Task<string>> function)
    {
        var runs = 0;
        return FailsAsync<ScriptException>(
            () => CheckReplayAsync("no pause", _ => function(++runs)),
            reason
        );
    }

    /// <summary>This fails if a release of .NET renames what the client reads.</summary>
    private static void RuntimeShowsAwaiters()
    {
        Task[] waits = [.. Items.Select(_ => new TaskCompletionSource().Task)];
        var function = waits[0].WithoutResultAsync();
        Equal(Awaiters.Stack(waits[0], function)[^1], function);
        Task<int>[] typed = [.. Items.Select(_ => new TaskCompletionSource<int>().Task)];
        Equal(Awaiters.IsWhenAll(Task.WhenAll(typed)), true);
        Equal(Awaiters.IsWhenAll(Task.WhenAll(typed.Cast<Task>())), true);
        foreach (var race in new[] { Task.WhenAny(waits[1], waits[2]), Task.WhenAny(waits[1..]) })
        {
            Equal(Awaiters.Reached([waits[1]], null).Contains(race), false);
            Equal(Awaiters.Reached(waits, null).Contains(race), true);
        }
    }

    /// <summary>After Task.Yield, a method can join its branches before its caller awaits it.</summary>
    private static void JoinIsLooseUntilAwaited()
    {
        Task[] calls = [.. Items.Select(_ => new TaskCompletionSource().Task)];
        var method = AwaitAsync(Task.WhenAll(calls.Select(AwaitAsync)));
        Equal(Awaiters.HasLooseRoot(calls[0], function: null), true);
        var function = AwaitAsync(method);
        Equal(Awaiters.HasLooseRoot(calls[0], function), false);

        static async Task AwaitAsync(Task task) => await task;
    }

    /// <summary>Each step ends when the function has seen the next item. Nothing but their order tells the steps apart.</summary>
    private static Task OrderOfCompletionAsync() => CheckReplayAsync("ddccbbaa", async task =>
        {
            await Task.Yield();
            var turns = Items.ToDictionary(item => item, _ => new TaskCompletionSource<string>());
            var (open, order) = (Items.Select(QuoteAsync).ToList(), "");
            foreach (var item in Items.OrderDescending())
            {
                turns[item].SetResult(item);
                var ended = await Task.WhenAny(open);
                open.Remove(ended);
                order += await ended;
            }
            return order;

            async Task<string> QuoteAsync(string item) =>
                item
                + await StepAsync("quote", await task.StepAsync("quote", _ => turns[item].Task));
        });

    /// <summary>The replay admits the items in the opposite order.</summary>
    private static Task SemaphoreAsync()
    {
        var (order, calls) = (Items.ToList(), 0);
        return CheckReplayAsync("a4b3c2d1", async task =>
        {
            order.Reverse();
            using var limit = new SemaphoreSlim(1);
            return string.Concat((await Task.WhenAll(order.Select(ReadAsync))).Order());

            async Task<string> ReadAsync(string item)
            {
                await limit.WaitAsync();
                using var branch = task.Branch(item);
                var number = await task.StepAsync("read", _ => Task.FromResult(++calls));
                limit.Release();
                return $"{item}{number}";
            }
        });
    }

    private static Task ParallelLoopAsync() => CheckReplayAsync("aabbccdd", async task =>
        {
            ConcurrentBag<string> pages = [];
            var options = new ParallelOptions { MaxDegreeOfParallelism = 2 };
            await Parallel.ForEachAsync(Items, options, async (item, _) =>
                pages.Add(item + await StepAsync("read", item, item))
            );
            return string.Concat(pages.Order());
        });

    /// <summary>In the replay, the other task has ended too.</summary>
    private static Task RecordedRaceAsync()
    {
        var slow = new TaskCompletionSource();
        return CheckReplayAsync(1, async task =>
        {
            var winner = await task.FirstAsync("race", [slow.Task, Task.CompletedTask]);
            slow.TrySetResult();
            return winner;
        });
    }

    /// <summary>The signal of a loser stays for the next call, and a replay does not run a canceled step.</summary>
    private static async Task CanceledLosersAsync()
    {
        var calls = 0;
        await CheckReplayAsync(
            3,
            RaceAsync,
            new() { Signals = { ["left"] = [1], ["right"] = [2] } }
        );
        Equal(calls <= 1, true);

        async Task<int> RaceAsync(RunningTask task)
        {
            using var losers = new CancellationTokenSource();
            _ = task.StepAsync("slow", end => Task.Delay(++calls * Day, end), null, losers.Token);
            var winner = await await Task.WhenAny(
                task.WaitForAsync<int>("left", losers.Token),
                task.WaitForAsync<int>("right", losers.Token)
            );
            await losers.CancelAsync();
            return winner + await task.WaitForAsync<int>(winner == 1 ? "right" : "left");
        }
    }

    private static Task HandledErrorAsync()
    {
        var status = HttpStatusCode.PaymentRequired;
        return CheckReplayAsync<(string, string?, Decision)>(
            ("declined", "reset", new Reject("no")),
            async task =>
            {
                try
                {
                    await task.StepAsync("pay", _ =>
                        throw new HttpRequestException(
                            "declined",
                            new IOException("reset"),
                            status++
                        )
                    );
                    return default;
                }
                catch (HttpRequestException declined)
                    when (declined.StatusCode == HttpStatusCode.PaymentRequired)
                {
                    var decision = await StepAsync<Decision>("decide", new Reject("no"));
                    return (
                        declined.Message,
                        (declined.InnerException as IOException)?.Message,
                        decision
                    );
                }
            }
        );
    }

    /// <summary>They are right one after another, also if a thread blocks. If timing orders them, the task pauses.</summary>
    private static async Task EqualStepsAsync()
    {
        await CheckReplayAsync("abc", async _ =>
            await LateAsync("a") + await LateAsync("b") + LateAsync("c").Result
        );
        await FailsAsync<ScriptException>(
            () => CheckReplayAsync("abcd", ConcurrentAsync),
            "cannot be told apart"
        );

        static async Task<string> ConcurrentAsync(RunningTask task) =>
            string.Concat(await Task.WhenAll(Items.Select(LateAsync)));

        static async Task<string> LateAsync(string item)
        {
            await Task.Yield();
            return await StepAsync("write", item);
        }
    }

    /// <summary>A cache wins in the replay, and all branches end before the loop begins.</summary>
    private static Task OtherWinnerInWhenEachAsync() =>
        CheckPauseAsync("the input of a call has changed", async run =>
        {
            var offers = Items.Select(item => StepAsync("offer", item, item)).ToList();
            Task<string>[] cached = run == 1 ? [] : [Task.FromResult("cached")];
            var ended = Task.WhenEach(offers.Concat(cached));
            await Task.WhenAll(offers);
            await Task.Yield();
            var winner = await await ended.FirstAsync();
            return await StepAsync("book", winner, new { winner });
        });

    private static Task OrderAfterWhenEachAsync() =>
        CheckPauseAsync("the input of a call has changed", BookWinnerAsync);

    /// <summary>The equal call beside it must not make the new winner another item.</summary>
    private static Task WhenEachInBranchAsync() =>
        CheckPauseAsync("the input of a call has changed", async run =>
        {
            var car = StepAsync("book", "car", new { winner = "car" });
            return string.Concat(await Task.WhenAll(car, BookWinnerAsync(run)));
        });

    /// <summary>Waits outside steps reverse the order, which a step after the loop uses.</summary>
    private static async Task<string> BookWinnerAsync(int run)
    {
        var turns = Items.ToDictionary(item => item, _ => new TaskCompletionSource());
        var offerCount = 0;
        var winner = await (await Task.WhenEach(Items.Select(OfferAsync)).ToListAsync())[0];
        return await StepAsync("book", winner, new { winner });

        async Task<string> OfferAsync(string item)
        {
            await StepAsync("offer", item, item);
            if (++offerCount == Items.Length)
            {
                var order = run == 1 ? Items.Order() : Items.OrderDescending();
                order.ToList().ForEach(each => turns[each].SetResult());
            }
            await turns[item].Task;
            return item;
        }
    }

    /// <summary>A semaphore admits an item without a record, which cannot be the loop.</summary>
    private static Task NewItemInWhenEachAsync()
    {
        var runs = 0;
        return CheckReplayAsync(true, async _ =>
        {
            using var permit = new SemaphoreSlim(1);
            string[] admitted = ++runs == 1 ? ["a", "b"] : ["a", "c", "b"];
            var ended = await Task.WhenEach(admitted.Select(GetsOwnOfferAsync)).ToListAsync();
            return ended.TrueForAll(each => each.Result);

            async Task<bool> GetsOwnOfferAsync(string item)
            {
                await permit.WaitAsync();
                var offer = await StepAsync("offer", item, new { item });
                permit.Release();
                return offer == item;
            }
        });
    }

    /// <summary>Only outcomes decide the order, so the new token is no other winner.</summary>
    private static Task TokenAfterWhenEachAsync() => CheckReplayAsync(4, async _ =>
        {
            var offers = Items.Select(item => StepAsync("offer", item, item));
            var ended = await Task.WhenEach(offers).ToListAsync();
            return await StepAsync("count", ended.Count, new { token = Guid.NewGuid() });
        });

    /// <summary>A stall would let a timer win the race, so the step must not wait for one.</summary>
    private static Task NoStallInRaceAsync() => CheckReplayAsync("a", async task =>
        {
            var timer = new TaskCompletionSource<string>();
            var winner = await await Task.WhenAny(QuoteAsync(), timer.Task);
            return await StepAsync("book", winner);

            async Task<string> QuoteAsync()
            {
                await Task.Yield(); // ends lockstep, like I/O
                var quote = await StepAsync("quote", "a");

                // Each stall sets this while a branch has an open call.
                var hasStalled = task.OwnRun.Dispatcher.With(replay =>
                    replay.Matcher.Lockstep.HasLimiter
                );
                Equal(hasStalled, false);
                return quote;
            }
        });

    /// <summary>A release delays the first of two equal steps, so the second comes first.</summary>
    private static Task StepBeforeEqualStepAsync() =>
        CheckPauseAsync("their order has changed", async run =>
        {
            return string.Concat(await Task.WhenAll(WriteAsync("a"), WriteAsync("b")));

            async Task<string> WriteAsync(string item)
            {
                if (run > 1 && item == "a")
                {
                    await StepAsync("added", item);
                }
                var written = await StepAsync("write", item);
                Equal(written, item);
                return written;
            }
        });

    /// <summary>The second task waits for the worker, so a run that only waits would end at once.</summary>
    private static async Task BusyBesideAWaitAsync(Mq9Client client)
    {
        var box = (await client.MailboxCreateAsync()).Address;
        Mq9Task[] tasks = [await client.SubmitAsync(box, 1200), await client.SubmitAsync(box, 0)];
        await using var worker = client.Work(box, async (task, stop) =>
            await await Task.WhenAny(task.WaitForAsync<string>("stop", stop), WorkAsync(task, stop))
        );
        Equal(
            string.Concat(
                await Task.WhenAll(tasks.Select(each => each.ResultAsync<string>(Patience)))
            ),
            "donedone"
        );

        static async Task<string> WorkAsync(RunningTask task, CancellationToken stop)
        {
            await Task.Delay(task.Message.As<int>(), stop); // the work outside steps that this test is about
            return await StepAsync("work", "done");
        }
    }

    private record Decision(string Reason);

    private sealed record Reject(string Reason) : Decision(Reason);
}
