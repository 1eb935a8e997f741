using Mq9.Testing;
using static Mq9.Tests.Habits;

namespace Mq9.Tests;

/// <summary>Steps as C# programs write them, in a <see cref="Simulation"/>. <see cref="Habits"/> runs these tests.</summary>
internal static class Simulations
{
    private static readonly TimeSpan Day = TimeSpan.FromDays(1);
    private static readonly string[] Cities = ["a", "b", "c"];

    public static async Task RunAllAsync()
    {
        await StepsAtTheSameTimeAsync();
        await AnotherFirstErrorAsync();
        await DeadlinesAsync();
        await CleanupAsync();
        await CaughtEndAsync();
        await CancellationAsync();
        await LateAnswersAndSignalsAsync();
        await ReportOfRepeatsAsync();
        await ItemsThatCompleteApartAreNoRepeatAsync();
        await StepWithTheNameOfAFanOutRowIsCountedAsync();
        await CauseOfTheLastTryAsync();
        await FallbackWithoutAnAgentAsync();
        await FailsAsync<ScriptException>(
            () =>
                new Simulation().RunAsync((task, stop) => task.AskAsync<bool>("Pay?", stop), "go"),
            "no answer to Pay?"
        );
    }

    private static async Task CancellationAsync()
    {
        foreach (var point in "hotel rest paid Fly? airline".Split(' '))
        {
            var effects = point;
            var simulation = new Simulation
            {
                CancelAt = point,
                Answers = { ["Fly?"] = [true] },
                Subtasks = { ["airline"] = ["7A"] },
            };
            var outcome = await simulation.RunAsync(BookAsync, "go");
            Equal((outcome.State, effects), (TaskState.Canceled, $"{point} booked canceled"));

            Task<string> ActAsync(string effect) => Task.FromResult(effects += $" {effect}");

            async Task BookAsync(RunningTask task, CancellationToken stop)
            {
                await task.OnAbortAsync("cancel hotel", _ => ActAsync("canceled"), null, stop);
                await task.StepAsync("hotel", _ => ActAsync("booked"), null, stop);
                await task.SleepAsync("rest", Day, stop);
                await task.WaitForAsync("paid", Day, 0, stop);
                await task.AskAsync<bool>("Fly?", stop);
                await task.CallAsync<string>("airline", "seat", null, stop);
                await task.StepAsync("mail", _ => ActAsync("mailed"), null, stop);
            }
        }
    }

    private static async Task LateAnswersAndSignalsAsync()
    {
        foreach (var (delay, expected) in new[] { (Day / 2, "5 Ana"), (Day * 2, "0 nobody") })
        {
            var simulation = new Simulation
            {
                Signals = { ["paid"] = [new After(delay, 5)] },
                Answers = { ["Who?"] = [new After(delay, "Ana")] },
            };
            Equal((await simulation.RunAsync(WaitAsync, "go")).Result<string>(), expected);
        }

        static async Task<string> WaitAsync(RunningTask task, CancellationToken stop)
        {
            var paid = await task.WaitForAsync("paid", Day, 0, stop);
            var rules = new AskOptions { Timeout = Day, Default = "nobody" };
            return $"{paid} {await task.AskAsync<string>("Who?", rules, stop)}";
        }
    }

    private static async Task ReportOfRepeatsAsync()
    {
        var (mails, charges) = (0, 0);
        var simulation = new Simulation
        {
            Effects = { ["mails"] = () => mails, ["charges"] = () => charges },
        };
        var report = await simulation.CrashReportAsync(ChargeAsync, "go");
        Equal(report.Repeats.Count, 2);
        Equal(report.Repeats[0], new("mails", "step 'charge'", 2, 1));
        Equal(report.Repeats[1], new("mails", "the last line", 2, 1));

        async Task ChargeAsync(RunningTask task, CancellationToken stop)
        {
            mails++;
            await task.StepAsync("charge", _ => Task.FromResult(++charges), null, stop);
        }
    }

    /// <summary>Without a crash, items can share a row. All other simulations have the limit 1.</summary>
    private static async Task ItemsThatCompleteApartAreNoRepeatAsync()
    {
        var limit = 8;
        Equal((await new Simulation().CrashReportAsync(DoubleAsync, "go")).Repeats.Count, 0);

        Task<int[]> DoubleAsync(RunningTask task, CancellationToken stop) =>
            task.MapAsync(
                "items",
                Enumerable.Range(1, 8),
                (number, _) => Task.FromResult(2 * number),
                new() { Limit = Interlocked.Exchange(ref limit, 1) },
                stop
            );
    }

    private static async Task StepWithTheNameOfAFanOutRowIsCountedAsync()
    {
        var payments = 1;
        var report = await new Simulation().CrashReportAsync(PayAgainAsync, "go");
        Equal(report.Repeats[0].What, "the step 'pay:done'");

        async Task PayAgainAsync(RunningTask task, CancellationToken stop)
        {
            var secrets = new Dictionary<string, string[]> { ["keys"] = Cities };
            await task.StepAsync("pay:start", _ => Task.FromResult(secrets), null, stop);
            for (var left = Interlocked.Exchange(ref payments, 2); left > 0; left--)
            {
                await task.StepAsync("pay:done", _ => Task.FromResult("paid"), null, stop);
            }
        }
    }

    private static async Task CauseOfTheLastTryAsync()
    {
        Equal((await new Simulation().RunAsync(PayAsync, "go")).Result<string>(), "declined");

        static async Task<string> PayAsync(RunningTask task, CancellationToken stop)
        {
            try
            {
                var declined = Task.FromException<string>(new IOException("declined"));
                return await task.StepAsync("pay", _ => declined, new() { Attempts = 2 }, stop);
            }
            catch (TaskFailedException failure) when (failure.InnerException is IOException cause)
            {
                await task.SleepAsync("forces a replay", Day, stop);
                return cause.Message;
            }
        }
    }

    /// <summary>A replay must not get the agent that has appeared meanwhile.</summary>
    private static async Task FallbackWithoutAnAgentAsync()
    {
        var simulation = new Simulation
        {
            Crashes = true,
            Subtasks =
            {
                ["translate a letter"] = [Simulation.NoAgent, "too late"],
                ["ask a person"] = ["hello"],
            },
        };
        Equal((await simulation.RunAsync(TranslateAsync, "go")).Result<string>(), "hello");

        static async Task<string> TranslateAsync(RunningTask task, CancellationToken stop)
        {
            try
            {
                return await task.CallAsync<string>(
                    new Capability("translate a letter"),
                    "hallo",
                    new() { Name = "one" },
                    stop
                );
            }
            catch (NotFoundException)
            {
                return await task.CallAsync<string>(
                    new Capability("ask a person"),
                    "hallo",
                    new() { Name = "two" },
                    stop
                );
            }
        }
    }

    private static async Task StepsAtTheSameTimeAsync()
    {
        var modelCalls = 0;
        var outcome = await new Simulation { Crashes = true }.RunAsync(
            async (_, _) =>
                string.Concat(
                    (await Task.WhenAll(Cities.Select(PlanAsync))).Select(order => order.City)
                ),
            "go"
        );
        Equal((outcome.Result<string>(), modelCalls), ("abc", 3));

        async Task<Order> PlanAsync(string city)
        {
            await Task.Yield(); // the branches arrive in any order
            return await RunningTask.Current!.StepAsync(
                "plan",
                _ =>
                    Task.FromResult(
                        new Order(city, Interlocked.Increment(ref modelCalls), DayOfWeek.Monday)
                    ),
                new() { Input = city }
            );
        }
    }

    /// <summary>The report of one error must not get the result of another's report.</summary>
    private static Task AnotherFirstErrorAsync()
    {
        var runs = 0;
        return FailsAsync<ScriptException>(
            () => new Simulation().RunAsync(ReportAsync, "go"),
            "The task is paused"
        );

        async Task ReportAsync(RunningTask task, CancellationToken stop)
        {
            var first = ++runs == 1 ? "a" : "b";
            Dictionary<string, Task> branches = [];
            branches["a"] = FailAsync("a");
            branches["b"] = FailAsync("b");
            try
            {
                await Task.WhenAll(branches.Values);
            }
            catch (IOException failure)
            {
                StepOptions options = new() { Input = new { failure.Message } };
                await task.StepAsync("report", _ => Task.FromResult(0), options, stop);
            }
            await task.SleepAsync("night", Day, stop);

            async Task FailAsync(string name)
            {
                using var scope = task.Branch(name);
                await task.StepAsync("load", _ => Task.FromResult(0), options: null, stop);
                await (name == first ? Task.CompletedTask : branches[first]).ConfigureAwait(
                    ConfigureAwaitOptions.ForceYielding | ConfigureAwaitOptions.SuppressThrowing
                );
                throw new IOException(name);
            }
        }
    }

    /// <summary>The signal has another type, and nobody answers.</summary>
    private static async Task DeadlinesAsync()
    {
        var outcome = await new Simulation { Signals = { ["paid"] = ["much"] } }.RunAsync(
            RemindAsync,
            "go"
        );
        Equal(outcome.Result<string>(), "0 late");

        static async Task<string> RemindAsync(RunningTask task, CancellationToken stop)
        {
            var paid = await task.WaitForAsync("paid", Day, 0, stop);
            return $"{paid} {await task.AskAsync<string>("Remind?", new() { Timeout = Day, Default = "late" }, stop)}";
        }
    }

    private static async Task CleanupAsync()
    {
        List<string> effects = [];
        var outcome = await new Simulation { Crashes = true }.RunAsync(BookAsync, "go");
        Equal(string.Join(' ', effects), "booked canceled");
        await FailsAsync<IOException>(() => Task.FromResult(outcome.Result<object>()), "no flight");

        async Task BookAsync(RunningTask task, CancellationToken stop)
        {
            await task.OnAbortAsync(
                "cancel hotel",
                end => Task.Run(() => effects.Add("canceled"), end),
                null,
                stop
            );
            await task.StepAsync(
                "hotel",
                end => Task.Run(() => effects.Add("booked"), end),
                null,
                stop
            );
            await task.StepAsync(
                "flight",
                _ => Task.FromException(new IOException("no flight")),
                null,
                stop
            );
        }
    }

    private static async Task CaughtEndAsync()
    {
        var payments = 0;
        var outcome = await new Simulation { Answers = { ["Pay?"] = [false] } }.RunAsync(
            PayAsync,
            "go"
        );
        Equal((outcome.Result<int>(), payments), (0, 0));

        async Task<int> PayAsync(RunningTask task, CancellationToken stop)
        {
            var isApproved = true;
            try
            {
                isApproved = await task.AskAsync<bool>("Pay?", stop);
            }
            catch (OperationCanceledException)
            {
                // Some frameworks catch everything.
            }
            return isApproved
                ? await task.StepAsync(
                    "pay",
                    _ => Task.FromResult(++payments),
                    null,
                    CancellationToken.None
                )
                : 0;
        }
    }
}
