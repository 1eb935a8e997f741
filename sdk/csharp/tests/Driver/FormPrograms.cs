using System.Text.Json.Nodes;

namespace Mq9.Tests;

/// <summary>The programs of sdk/conformance/python_forms.py.</summary>
internal sealed class FormPrograms(Func<string, CancellationToken, Task<object?>> tryStep)
{
    private static readonly TimeSpan Day = TimeSpan.FromDays(1);

    private int _offerRuns;

    public async Task<object?> RunAsync(RunningTask task, CancellationToken stop)
    {
        var payload = task.Message.As<JsonNode>();
        string[] items = [.. payload["items"]!.AsArray().Select(each => $"{each}")];
        object? result = $"{payload["program"]}" switch
        {
            "orders" => await OrdersAsync(task, items),
            "payments" => await task.MapAsync(
                "payments",
                items,
                (item, _) => StepAsync(task, "pay", item),
                new() { Limit = 2 },
                stop
            ),
            "first_key" => await task.MapAsync(
                "payments",
                items,
                (item, _) => StepAsync(task, "pay", item),
                new()
                {
                    Limit = 1,
                    Key = task.Message.Attempt > 1 ? item => item.ToUpperInvariant() : null,
                },
                stop
            ),
            "deferral" => await DeferralAsync(task),
            "checkout" => await CheckoutAsync(task, items),
            "deadline" => await DeadlineAsync(task, items),
            "approvals" => await ApprovalsAsync(task, items),
            "offer" => await OfferAsync(task, items),
            _ => await ValuesAsync(task),
        };
        await task.WaitForAsync<object>("end", stop);
        return result;
    }

    private async Task<string> DeferralAsync(RunningTask task)
    {
        try
        {
            return await task.TimeoutAsync<string>("day", Day, async _ =>
            {
                await StepAsync(task, "poll", "poll");
                throw new RetryLaterException(7 * Day, "pending");
            });
        }
        catch (TimeoutException)
        {
            return "expired";
        }
    }

    private async Task<object?> CheckoutAsync(RunningTask task, string[] items)
    {
        foreach (var item in items)
        {
            try
            {
                await StepAsync(task, item, item);
            }
            catch (Exception failure) when (failure is not OperationCanceledException)
            {
                await StepAsync(task, "fallback", "fallback");
                if (item == items[^1])
                {
                    throw new RetryLaterException(TimeSpan.Zero, "later", failure);
                }
            }
        }
        return null;
    }

    private static async Task<List<string>> DeadlineAsync(RunningTask task, string[] items)
    {
        List<string> arrived = [];
        try
        {
            await task.TimeoutAsync("day", Day, async stop =>
            {
                foreach (var item in items)
                {
                    await task.WaitForAsync<object>(item, stop);
                    arrived.Add(item);
                }
            });
        }
        catch (TimeoutException)
        {
            arrived.Add("expired");
        }
        return arrived;
    }

    private static async Task<List<bool>> ApprovalsAsync(RunningTask task, string[] items)
    {
        List<bool> answers = [];
        foreach (var item in items)
        {
            answers.Add(await task.ApproveAsync(item, new() { Name = "approval", Timeout = Day }));
        }
        return answers;
    }

    private Task<bool> OfferAsync(RunningTask task, string[] items)
    {
        var item = Interlocked.Increment(ref _offerRuns) == 1 ? items[0] : items[1];
        return task.ApproveAsync(item, new() { Name = "approval" });
    }

    private Task<object?> StepAsync(RunningTask task, string name, string label) =>
        task.StepAsync(name, stop => tryStep(label, stop));

    private async Task<List<object?[]>> OrdersAsync(RunningTask task, string[] items)
    {
        List<object?[]> completed = [];
        var results = task.AsCompletedAsync("orders", items, OrderAsync, new() { Limit = 2 });
        await foreach (var (item, receipt) in results)
        {
            completed.Add([item, receipt]);
            if (item == "stop")
            {
                break;
            }
        }
        return completed;

        async Task<object?> OrderAsync(string item, CancellationToken stop)
        {
            var receipt = await StepAsync(task, "pay", item);
            await task.WaitForAsync<object>(item, stop);
            return receipt;
        }
    }

    private async Task<string> ValuesAsync(RunningTask task)
    {
        var timeMs = (await task.NowAsync()).ToUnixTimeMilliseconds();
        var (id, random) = (await task.NewGuidAsync(), await task.RandomAsync());
        var text = FormattableString.Invariant($"{timeMs} {id} {random.NextDouble()}");
        await StepAsync(task, "show", text);
        return text;
    }
}
