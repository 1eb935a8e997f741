using System.Collections.Concurrent;
using System.Runtime.CompilerServices;
using System.Text.Json.Nodes;

namespace Mq9.Tests;

/// <summary>
/// One run of a random program. sdk/conformance/replay/interpreter.py is its model.
/// </summary>
internal sealed class ProgramRun(
    JsonNode program,
    ProgramHistory history,
    RunningTask task,
    string echo,
    Signal crash
)
{
    private static readonly TimeSpan Jitter = TimeSpan.FromMilliseconds(20);

    private readonly int _number = ++history.Runs;
    private readonly string _token = $"{Guid.NewGuid()}";
    private int _news;
    private volatile bool _isCrashing;
    private volatile bool _hasEnded;

    private string Release => _number > 1 ? $"{program["release"]}" : "none";

    public async Task RunAsync(CancellationToken stop)
    {
        try
        {
            try
            {
                await RunNodeAsync(program["root"]!, stop);
            }
            catch (OverloadedException failure) when (Flag(program, "retries"))
            {
                throw new RetryLaterException(TimeSpan.Zero, "later", failure);
            }
            catch (Exception failure) when (IsFailure(failure) && !Flag(program, "in_contract"))
            {
                await DecideAsync("failure", failure.GetType().Name, stop);
            }
            await CallAsync(Step("end", "end"), stop);
            await Task.Delay(_isCrashing ? Timeout.Infinite : 0, stop);
        }
        finally
        {
            _hasEnded = true;
        }
    }

    private static bool IsFailure(Exception failure) =>
        failure is OverloadedException or TaskFailedException or TimeoutException;

    private static bool Flag(JsonNode node, string name) => (bool?)node[name] == true;

    private static JsonObject Step(string name, string path) =>
        new()
        {
            ["kind"] = "step",
            ["name"] = name,
            ["path"] = path,
            ["form"] = "input",
        };

    /// <summary>Varies the order of events. Nothing relies on its length.</summary>
    // It always waits: I/O that only one run has is a limit of this client (docs/design/replay.md).
    // So it also yields, because on a busy machine the delay can end before it is awaited.
    private static ConfiguredTaskAwaitable JitterAsync(bool isWanted = true) =>
        isWanted
            ? Task.Delay(1 + (Random.Shared.Next(2) * Random.Shared.Next(Jitter.Milliseconds)))
                .ConfigureAwait(ConfigureAwaitOptions.ForceYielding)
            : Task.CompletedTask.ConfigureAwait(false);

    private void Print(string kind, string path, JsonNode? value)
    {
        if (!_hasEnded)
        {
            Driver.Print(new JsonArray((int)program["seed"]!, _number, kind, path, value));
        }
    }

    private void Observe(string kind, string path, JsonNode? value)
    {
        lock (history.Known)
        {
            if (_isCrashing || _hasEnded)
            {
                return;
            }
            Print(kind, path, value);
            _news += history.Known.Add(path) ? 1 : 0;
            if (history.Crashes < (int)program["crashes"]! && _news == (int)program["stride"]!)
            {
                history.Crashes++;
                _isCrashing = true;
                crash.Set();
            }
        }
    }

    private async Task<string> RunNodeAsync(JsonNode node, CancellationToken stop)
    {
        await JitterAsync(Flag(node, "first_io"));
        if (Flag(node, "is_changed") && Release == "added step")
        {
            await CallAsync(Step("added", $"{node["path"]}+"), stop);
        }
        await (node["children"] is null ? CallAsync(node, stop) : RunBlockAsync(node, stop));
        await JitterAsync(Flag(node, "then_io"));
        return $"{node["path"]}";
    }

    private async Task CallAsync(JsonNode node, CancellationToken stop)
    {
        var path = $"{node["path"]}";
        try
        {
            var kind = $"{node["kind"]}" switch
            {
                "sleep" => "other",
                "signal" or "poll" => "signal",
                _ => "own",
            };
            Observe(kind, path, await BeginAsync(node, stop));
        }
        catch (OverloadedException failure)
        {
            Observe("own", path, new JsonArray(failure.Path, failure.Token, failure.Message));
            throw;
        }
        catch (Exception failure) when (IsFailure(failure))
        {
            Observe("other", path, new JsonArray(failure.GetType().Name, "failed"));
            throw;
        }
    }

    private async Task<JsonNode?> BeginAsync(JsonNode node, CancellationToken stop)
    {
        var (kind, name, path) = ($"{node["kind"]}", $"{node["name"]}", $"{node["path"]}");
        var payload = new { Path = path, Shared = $"{node["shared"]}", Extra = Extra() };
        var digit = path[^1] - '0';
        switch (kind)
        {
            case "sleep":
                await task.SleepAsync(name, Jitter * (1 + (2 * digit)), stop);
                return null;
            case "signal":
                return await task.WaitForAsync<JsonNode>(name, stop);
            case "poll":
                return await task.WaitForAsync<JsonNode?>(name, Jitter * digit, null, stop);
            case "question":
                return await task.AskAsync<JsonNode>(payload, new() { Name = name }, stop);
            case "subtask":
                return await task.CallAsync<JsonNode>(echo, payload, new() { Name = name }, stop);
        }

        // An input is the key of a step in C#.
        var isBlind = $"{node["form"]}" == "blind" && Release != "added key";
        var options = new StepOptions
        {
            Input = isBlind ? null : payload,
            Attempts = kind == "retried" ? 2 : null,
            RetryDelay = kind == "retried" ? [Jitter / 2] : null,
            Timeout = kind == "slow" ? Jitter / 4 : null,
        };
        return await task.StepAsync(name, _ => PerformAsync(kind, path), options, stop);
    }

    /// <summary>The argument that can vary.</summary>
    private string Extra() =>
        $"{program["varying"]}" switch
        {
            "token" => _token,
            "uuid" => $"{Guid.NewGuid()}",
            "sometimes" when Random.Shared.Next(3) == 0 => _token,
            _ => "v1",
        };

    private async Task<JsonNode> PerformAsync(string kind, string path)
    {
        Print("key", path, task.StepKey);
        await JitterAsync();
        return kind is "flaky" or "retried" && Random.Shared.Next(2) == 0
            ? throw new OverloadedException(path, Random.Shared.NextDouble())
            : new JsonArray(path, Random.Shared.NextDouble());
    }

    /// <summary>
    /// Acts on a choice. One that depends on timing counts when its step is stored.
    /// </summary>
    private async Task DecideAsync(string path, string choice, CancellationToken stop)
    {
        await CallAsync(Step("decide", $"{path}={choice}"), stop);
        if (!_isCrashing)
        {
            Print("other", path, choice);
        }
    }

    private async Task RunBlockAsync(JsonNode node, CancellationToken stop)
    {
        JsonNode[] children = [.. node["children"]!.AsArray().OfType<JsonNode>()];
        if (Flag(node, "shuffled"))
        {
            Random.Shared.Shuffle(children);
        }
        switch ($"{node["kind"]}")
        {
            case "sequence":
                foreach (var child in children)
                {
                    await RunNodeAsync(child, stop);
                }
                break;
            case "gather":
                await Task.WhenAll(children.Select(child => RunBranchAsync(child, stop)));
                break;
            case "semaphore":
                var limit = new SemaphoreSlim(2);
                await Task.WhenAll(children.Select(child => RunLimitedAsync(child, limit, stop)));
                break;
            case "queue":
                ConcurrentQueue<JsonNode> queue = new(children);
                await Task.WhenAll(ConsumeAsync(queue, stop), ConsumeAsync(queue, stop));
                break;
            case "except" or "finally":
                await RunGuardedAsync(children, isFinally: $"{node["kind"]}" == "finally", stop);
                break;
            case "race" or "select" or "as_completed":
                await RaceAsync(node, children, stop);
                break;
            default:
                await RunContractBlockAsync(node, children, stop);
                break;
        }
    }

    private async Task RunContractBlockAsync(
        JsonNode node,
        JsonNode[] children,
        CancellationToken stop
    )
    {
        var (name, limit) = ($"{node["name"]}", (int?)node["limit"] ?? 1);
        switch ($"{node["kind"]}")
        {
            case "map":
                await task.MapAsync(name, children, RunNodeAsync, new() { Limit = limit }, stop);
                break;
            case "completions":
                var place = 0;
                var results = task.AsCompletedAsync(
                    name,
                    children,
                    RunNodeAsync,
                    new() { Limit = limit },
                    stop
                );
                await foreach (var (_, winner) in results)
                {
                    await DecideAsync($"{node["path"]}.{++place}", winner, stop);
                    if (place == (int)node["take"]!)
                    {
                        break;
                    }
                }
                break;
            case "timeout":
                var time = TimeSpan.FromMilliseconds((int)node["ms"]!);
                await FallBackAsync<TimeoutException>(
                    task.TimeoutAsync(name, time, own => RunNodeAsync(children[0], own), stop)
                );
                break;
            case "fallback":
                await FallBackAsync<TaskFailedException>(RunNodeAsync(children[0], stop));
                break;
            case "patch" when _number >= (int)node["from_run"]! && task.Patched(name):
                await RunNodeAsync(children[0], stop);
                break;
        }

        async Task FallBackAsync<TError>(Task first)
            where TError : Exception
        {
            try
            {
                await first;
            }
            catch (TError)
            {
                await RunNodeAsync(children[1], stop);
            }
        }
    }

    private async Task<string> RunBranchAsync(JsonNode node, CancellationToken stop)
    {
        var isScoped = Flag(program, "scoped") || Release == "added scopes";
        using var scope = isScoped ? task.Branch($"{node["path"]}") : null;
        return await RunNodeAsync(node, stop);
    }

    private async Task RunLimitedAsync(JsonNode node, SemaphoreSlim limit, CancellationToken stop)
    {
        await JitterAsync(Flag(node, "first_io"));
        await limit.WaitAsync(stop);
        try
        {
            await RunBranchAsync(node, stop);
        }
        finally
        {
            limit.Release();
        }
    }

    private async Task ConsumeAsync(ConcurrentQueue<JsonNode> queue, CancellationToken stop)
    {
        while (queue.TryDequeue(out var child))
        {
            await RunNodeAsync(child, stop);
        }
    }

    private async Task RunGuardedAsync(JsonNode[] children, bool isFinally, CancellationToken stop)
    {
        try
        {
            await RunNodeAsync(children[0], stop);
        }
        catch (Exception failure) when (IsFailure(failure))
        {
            await RunNodeAsync(children[1], stop);
            if (isFinally)
            {
                throw;
            }
        }
        if (isFinally)
        {
            await RunNodeAsync(children[1], stop);
        }
    }

    private async Task RaceAsync(JsonNode node, JsonNode[] children, CancellationToken stop)
    {
        var (kind, path) = ($"{node["kind"]}", $"{node["path"]}");
        var losers = CancellationTokenSource.CreateLinkedTokenSource(stop);
        var branches = children.Select(child => RunBranchAsync(child, losers.Token)).ToList();
        if (kind == "as_completed")
        {
            var place = 0;
            await foreach (var branch in Task.WhenEach(branches))
            {
                await DecideAsync($"{path}.{place++}", await branch, stop);
            }
            return;
        }
        var winner = await Task.WhenAny(branches);
        if (kind == "select")
        {
            losers.Cancel();
        }
        await DecideAsync(path, await winner, stop);
    }

    /// <summary>A replay must restore its fields without its constructor.</summary>
    private sealed class OverloadedException(string path, double token)
        : Exception($"{path} is overloaded")
    {
        public string Path { get; } = path;

        public double Token { get; } = token;
    }
}
