using System.Collections.Concurrent;
using Mq9.Forms;
using Mq9.Testing;
using static Mq9.Tests.Concurrency;
using static Mq9.Tests.Habits;

namespace Mq9.Tests;

/// <summary>
/// Fan-outs and timeouts as C# programs use them. <see cref="Habits"/> runs this.
/// </summary>
internal static class ExplicitForms
{
    private static readonly TimeSpan Day = TimeSpan.FromDays(1);
    private static readonly string[] Items = ["a", "b", "c", "d"];

    public static async Task RunAllAsync()
    {
        await ThreadsAndTokensAsync();
        await ChangedItemsAsync();
        await FirstKeyAsync();
        await DeferralDoesNotPostponeATimeoutAsync();
        await HandledDeferralAsync();
        await RenamedFanOutAsync();
        await CaughtItemErrorAsync();
        await StopSparesACompletedItemAsync();
        await NestedTimeoutAsync();
        await ExpiryOutsideStepsAsync();
        await NativeTimeoutAsync();
        await SaveWhileAFormIsOpenAsync();
        await BlockDisposedAtTheEndOfARunAsync();
    }

    /// <summary>
    /// The loop cannot tell the fan-out of its error, so that records a plain stop.
    /// </summary>
    public static async Task PassingErrorInTheLoopAsync(Mq9Client client, string box)
    {
        var (payments, mails) = (new ConcurrentBag<string>(), 0);
        await using var worker = client.Work(box, async (task, stop) =>
        {
            var results = task.AsCompletedAsync("pay", Items, PayAsync, new() { Limit = 2 }, stop);
            await foreach (var (item, _) in results)
            {
                await task.StepAsync("mail", MailAsync, new() { Input = item }, stop);
            }
        });
        var submitted = await client.SubmitAsync(box, "go");
        await submitted.SignalAsync("a", true);
        await submitted.EventsAsync().FirstAsync(_ => mails > 1);
        foreach (var item in Items[1..])
        {
            await submitted.SignalAsync(item, true);
        }
        await submitted.ResultAsync();
        Equal((string.Concat(payments.Order()), mails), ("abcd", 5));

        Task MailAsync(CancellationToken stop) =>
            ++mails == 1
                ? throw new IOException("down")
                : RunningTask.Current!.ProgressAsync("sent", stop);

        async Task<bool> PayAsync(string item, CancellationToken stop)
        {
            var task = RunningTask.Current!;
            await task.StepAsync("pay", end => Task.Run(() => payments.Add(item), end), null, stop);
            return await task.WaitForAsync<bool>(item, stop);
        }
    }

    /// <summary>In threads, a position says nothing about the item.</summary>
    public static async Task PauseNamesTheArgumentAsync(Mq9Client client, string box)
    {
        var runs = 0;
        await using var worker = client.Work(box, async (task, stop) =>
        {
            var token = ++runs;
            await Task.WhenAll(Items.Select(item => Task.Run(() => PayAsync(item, token))));
            await task.AskAsync<bool>("Done?", stop);
        });
        var id = (await client.SubmitAsync(box, "go")).Id;
        var submitted = client.GetTask($"{box}/{id.Split('/')[^1]}"); // only the owner sees calls
        await submitted.EventsAsync().FirstAsync(each => each.State == TaskState.InputRequired);
        await submitted.AnswerAsync(true);
        Mq9TaskStatus status;
        do
        {
            status = await submitted.StatusAsync();
        } while (status.WaitingCode != "paused");
        var (site, argument) = ("at ExplicitForms.cs:", "differs in `input.token`");
        var actual = status.Pause!.Actual;
        Equal((actual.Contains(site), actual.Contains(argument)), (true, true));

        static Task<int> PayAsync(string item, int token) =>
            RunningTask.Current!.StepAsync(
                "pay",
                _ => Task.FromResult(token),
                new() { Input = new { item, token } }
            );
    }

    /// <summary>Each run has other timing, another order of the items, and other inputs.</summary>
    private static async Task ThreadsAndTokensAsync()
    {
        var calls = 0;
        var outcome = await new Simulation { Crashes = true }.RunAsync(ReadAllAsync, "go");
        Equal((outcome.Result<string>(), calls), ("aabbccdd", 4));

        async Task<string> ReadAllAsync(RunningTask task, CancellationToken stop)
        {
            string[] items = [.. Items.Shuffle()];
            var pages = await task.MapAsync("read", items, ReadAsync, new() { Limit = 1 }, stop);
            return string.Concat(items.Zip(pages, string.Concat).Order());
        }

        async Task<string> ReadAsync(string item, CancellationToken stop)
        {
            await Task.Yield();
            var options = new StepOptions { Input = new { Token = Guid.NewGuid() } };
            return await RunningTask.Current!.StepAsync("read", CountAsync, options, stop);

            Task<string> CountAsync(CancellationToken _)
            {
                Interlocked.Increment(ref calls);
                return Task.FromResult(item);
            }
        }
    }

    private static Task ChangedItemsAsync()
    {
        var runs = 0;
        return FailsAsync<ScriptException>(
            () =>
                CheckReplayAsync(1, async task =>
                    (await task.MapAsync("all", [++runs], (item, _) => StepAsync("one", item)))[0]
                ),
            "the items of a fan-out have changed"
        );
    }

    private static async Task FirstKeyAsync()
    {
        var (runs, calls) = (0, 0);
        await CheckReplayAsync("abcd", async task =>
        {
            MapOptions<string>? options = ++runs == 1 ? null : new() { Key = item => item[0] + 1 };
            return string.Concat(await task.MapAsync("all", Items, PayAsync, options));

            Task<string> PayAsync(string item, CancellationToken stop) =>
                task.StepAsync("pay", _ => Task.FromResult(Count(item)), null, stop);
        });
        Equal(calls, Items.Length);

        string Count(string item)
        {
            Interlocked.Increment(ref calls);
            return item;
        }
    }

    private static async Task DeferralDoesNotPostponeATimeoutAsync()
    {
        Func<RunningTask, CancellationToken, Task>[] bodies =
        [
            (_, stop) => DeferAsync(stop),
            (task, stop) => task.StepAsync("poll", DeferAsync, null, stop),
            (task, stop) => task.MapAsync("all", Items, (_, end) => DeferAsync(end), null, stop),
            (task, stop) => task.TimeoutAsync("inner", 2 * Day, DeferAsync, stop),
            async (_, stop) =>
            {
                await StepAsync("poll", 1);
                await DeferAsync(stop);
            },
        ];
        foreach (var body in bodies)
        {
            await CheckReplayAsync(24.0, task => HoursToExpiryAsync(task, body));
        }

        static async Task<double> HoursToExpiryAsync(
            RunningTask task,
            Func<RunningTask, CancellationToken, Task> body
        )
        {
            var start = await task.NowAsync();
            try
            {
                await task.TimeoutAsync("day", Day, stop => body(task, stop));
                return 0;
            }
            catch (TimeoutException)
            {
                return Math.Round((await task.NowAsync() - start).TotalHours);
            }
        }
    }

    /// <summary>The replay comes after the deadline, and gets the deferral too.</summary>
    private static Task HandledDeferralAsync() =>
        CheckReplayAsync("handled", async task =>
        {
            try
            {
                await task.TimeoutAsync("half a day", Day / 2, DeferAsync);
                return "in time";
            }
            catch (RetryLaterException)
            {
                return "handled";
            }
        });

    private static Task<int> DeferAsync(CancellationToken stop) =>
        throw new RetryLaterException(9 * Day);

    private static async Task RenamedFanOutAsync()
    {
        var (runs, calls) = (0, 0);
        await FailsAsync<ScriptException>(() => CheckReplayAsync(1, PayAllAsync), "paused");
        Equal(calls, 1);

        async Task<int> PayAllAsync(RunningTask task)
        {
            var receipts = await task.MapAsync($"release {++runs}", ["a"], (_, stop) =>
                task.StepAsync("pay", _ => Task.FromResult(++calls), null, stop)
            );
            return receipts[0];
        }
    }

    /// <summary>The error cancels a wait that has not got the token of its item.</summary>
    private static Task CaughtItemErrorAsync() =>
        CheckReplayAsync("declined", async task =>
        {
            try
            {
                await task.MapAsync("pay", Items, (item, _) =>
                    item == "c"
                        ? task.StepAsync("pay", Decline, null, default)
                        : task.WaitForAsync<bool>("never", default)
                );
                return "paid";
            }
            catch (IOException failure)
            {
                return await StepAsync("refund", failure.Message);
            }

            static Task Decline(CancellationToken _) => throw new IOException("declined");
        });

    /// <summary>
    /// A release adds a step to the item "a", which has completed before "c" stops the fan-out. So
    /// the replay reaches the stop while "a" is still in a call. The stop must cancel only "b".
    /// </summary>
    private static async Task StopSparesACompletedItemAsync()
    {
        var (runs, payments, reports) = (0, 0, 0);
        await CheckReplayAsync("declined", async task =>
        {
            runs++;
            try
            {
                await task.MapAsync("all", Items, RunItemAsync, new() { Limit = 2 });
                return "paid";
            }
            catch (IOException failure)
            {
                return failure.Message;
            }
        });
        Equal((payments, reports), (1, 1));

        async Task<int> RunItemAsync(string item, CancellationToken stop)
        {
            var task = RunningTask.Current!;
            if (item == "b")
            {
                return await task.WaitForAsync<int>("never", stop);
            }
            if (item == "c")
            {
                throw new IOException("declined");
            }
            var receipt = await task.StepAsync("pay", _ => Task.FromResult(++payments), null, stop);
            if (runs > 1)
            {
                await task.StepAsync("report", _ => Task.FromResult(++reports), null, stop);
            }
            return receipt;
        }
    }

    /// <summary>The outer deadline ends a fan-out inside another timeout.</summary>
    private static Task NestedTimeoutAsync() =>
        CheckReplayAsync("the timeout outer has expired", async task =>
        {
            try
            {
                await task.TimeoutAsync("outer", Day, outer =>
                    task.TimeoutAsync("inner", 2 * Day, WaitForAllAsync, outer)
                );
                return "in time";
            }
            catch (TimeoutException expiry)
            {
                return expiry.Message;
            }

            Task WaitForAllAsync(CancellationToken stop) =>
                task.MapAsync("all", Items, task.WaitForAsync<bool>, null, stop);
        });

    /// <summary>The body of the replay is quick, and expires too.</summary>
    private static Task ExpiryOutsideStepsAsync()
    {
        var runs = 0;
        return CheckReplayAsync(false, async task =>
        {
            var slow = ++runs == 1 ? new TaskCompletionSource().Task : Task.CompletedTask;
            var limited = task.TimeoutAsync("soon", TimeSpan.Zero, slow.WaitAsync);
            await limited.ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
            return limited.IsCompletedSuccessfully;
        });
    }

    private static async Task SaveWhileAFormIsOpenAsync()
    {
        var outcome = await new Simulation().RunAsync(TrySavesAsync, "go");
        Equal(outcome.Result<string>(), "saved");

        static async Task<string> TrySavesAsync(RunningTask task, CancellationToken stop)
        {
            var results = task.AsCompletedAsync("all", ["a"], EchoAsync, null, stop);
            await foreach (var _ in results)
            {
                await CheckRefusalAsync();
            }
            var refused = new TaskCompletionSource();
            var limited = task.TimeoutAsync("limit", Day, refused.Task.WaitAsync, stop);
            await CheckRefusalAsync();
            refused.SetResult();
            await limited;
            await task.SaveAsync(1, stop);
            return "saved";

            Task CheckRefusalAsync() =>
                FailsAsync<Exception>(() => task.SaveAsync(0, stop), "cannot be inside a fan-out");
        }

        static Task<string> EchoAsync(string item, CancellationToken _) => Task.FromResult(item);
    }

    /// <summary>The latest callback of a token runs first, here before the block's link.</summary>
    private static async Task BlockDisposedAtTheEndOfARunAsync()
    {
        var disposed = new TaskCompletionSource<Block>();
        (await new Simulation().RunAsync(SuspendAsync, "go")).Result<object>();
        var first = await disposed.Task;
        Equal(first.Token.IsCancellationRequested, true);
        first.Cancel();

        async Task SuspendAsync(RunningTask task, CancellationToken stop)
        {
            var block = new Block(task.OwnRun, CancellationToken.None);
            task.OwnRun.Waits.Over.Register(() =>
            {
                block.Dispose();
                disposed.TrySetResult(block);
            });
            await task.SleepAsync("rest", Day, stop);
        }
    }

    private static async Task NativeTimeoutAsync()
    {
        using var limit = new CancellationTokenSource(Day);
        Equal(await WarningsAsync(stop => stop), 0);
        Equal(await WarningsAsync(_ => limit.Token), 1);

        static async Task<int> WarningsAsync(Func<CancellationToken, CancellationToken> token)
        {
            var outcome = await new Simulation().RunAsync(
                (task, stop) => task.SleepAsync("rest", Day, token(stop)),
                "go"
            );
            return outcome.Steps.Count(each => each.Kind == "warning");
        }
    }
}
