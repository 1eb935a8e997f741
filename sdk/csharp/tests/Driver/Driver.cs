using System.Collections.Concurrent;
using System.Security.Cryptography;
using System.Text.Json;
using System.Text.Json.Nodes;
using System.Threading.Channels;
using Mq9.Sealing;

namespace Mq9.Tests;

/// <summary>One line of the suite.</summary>
internal sealed record Call(string Id, string On, string Name, JsonArray Args, JsonObject Options);

/// <summary>Calls the client as JSON lines on standard input say. See sdk/conformance/README.md.</summary>
internal static class Driver
{
    public static readonly ConcurrentDictionary<string, object?> Objects = []; // the results of earlier calls, by their ids
    private static readonly ConcurrentDictionary<string, IAsyncEnumerator<object>> Loops = []; // the loops over these objects
    private static readonly ConcurrentDictionary<string, CancellationTokenSource> Calls = [];
    private static readonly ConcurrentDictionary<Agent, Mq9Client> AgentClients = [];
    private static readonly ConcurrentDictionary<string, ConcurrentQueue<Mq9Health>> Events = [];
    private static readonly Stream Output = Console.OpenStandardOutput();

    private static async Task Main(string[] arguments)
    {
        if (arguments is ["habits"])
        {
            await Habits.RunAsync();
            return;
        }
        if (arguments is ["interpreter", .. var addresses])
        {
            await Interpreter.RunAsync(addresses);
            return;
        }
        if (arguments is ["relay", var name])
        {
            await new Relay(name).RunAsync();
            return;
        }
        using var input = new StreamReader(Console.OpenStandardInput());
        while (input.ReadLine() is { } line)
        {
            var request = JsonNode.Parse(line)!;
            if (request["cancel"] is { } id)
            {
                _ = Calls.GetValueOrDefault($"{id}")?.CancelAsync();
                continue;
            }
            var (args, options) = (request["args"]!.AsArray(), request["options"]!.AsObject());
            var call = new Call(
                $"{request["id"]}",
                $"{request["on"]}",
                $"{request["call"]}",
                args,
                options
            );
            var target = Objects.GetValueOrDefault(call.On);
            if (target is Channel<Call> run)
            {
                run.Writer.TryWrite(call);
            }
            else
            {
                // This thread runs the call until its first wait, so that calls start in order.
                _ = AnswerAsync(call, () =>
                    ExecuteAsync(call, target, (Calls[call.Id] = new()).Token)
                );
            }
        }
    }

    public static void Emit(JsonObject line) => Print(line);

    public static void Print(JsonNode line)
    {
        lock (Output)
        {
            Output.Write([.. JsonSerializer.SerializeToUtf8Bytes(line), (byte)'\n']);
        }
    }

    /// <summary>Executes a call, and writes the result or the error. Returns the error.</summary>
    public static async Task<Exception?> AnswerAsync(Call call, Func<Task<object?>> execute)
    {
        try
        {
            var result = Objects[call.Id] = await execute();
            Emit(new() { ["id"] = call.Id, ["ok"] = Mapping.ToJson(result) });
            return null;
        }
        catch (OperationCanceledException)
            when (Objects.GetValueOrDefault(call.On) is Channel<Call>)
        {
            Emit(new() { ["id"] = call.Id, ["ok"] = null });
            throw; // a question or a wait ends the run
        }
        catch (Exception failure)
        {
            Emit(new() { ["id"] = call.Id, ["error"] = Mapping.ToError(failure) });
            return failure;
        }
        finally
        {
            Calls.TryRemove(call.Id, out _);
        }
    }

    public static async Task<object?> ExecuteAsync(
        Call call,
        object? target,
        CancellationToken cancellation
    )
    {
        if (
            target is Mq9Client timed
            && call.Name is not ("receive" or "drain")
            && call.Options.Remove("timeout_s", out var seconds)
        )
        {
            target = timed.WithTimeout(Mapping.To<TimeSpan>(seconds));
        }
        switch (target, call.Name)
        {
            case (null, "connect"):
                return await ConnectAsync(call, cancellation);
            case (null, "read_file"):
                return await ((Mq9File)Mapping.To<object>(call.Args[0])).ReadAsync(cancellation);
            case (RunningTask run, "file"):
                return run.Message.AsFile();
            case (null, _):
                return Function(call);
            case (Message message, "value"):
                return message.Value;
            case (Message message, "size"):
                return message.Size;
            case (Message message, "read"):
                return await ReadAsync(message.Open(), cancellation);
            case (Mq9Task task, "signal") when call.Args.Count == 1:
                return await task.SignalAsync(
                    $"{call.Args[0]}",
                    true,
                    (string?)call.Options["msg_id"],
                    cancellation
                );
            case (Mq9Task task, "retry") when call.Options.Remove("input", out var input):
                if (call.Options["from_step"]?.GetValueKind() == JsonValueKind.Number)
                {
                    call.Options.Remove("from_step", out var number);
                    call.Options["from_step_number"] = number;
                }
                var correction = call with { Name = "retry_with_input", Args = [input] };
                return await Mapping.InvokeAsync(task, correction, cancellation);
            case (Mq9Task task, "retry") when call.Options.Remove("from_step", out var step):
                return await Mapping.InvokeAsync(task, call with { Args = [step] }, cancellation);
            case (Mq9Task task, "answer") when call.Options.Remove("on_behalf_of", out var person):
                var claimed = call with
                {
                    Name = "answer_on_behalf_of",
                    Args = [$"{person}", call.Args[0]?.DeepClone()],
                };
                return await Mapping.InvokeAsync(task, claimed, cancellation);
            case (Mq9Task task, "token"):
                var ttl = Mapping.To<TimeSpan>(call.Options["ttl_s"]);
                return await task.TokenAsync(
                    ttl,
                    (bool?)call.Options["may_answer"] == true,
                    cancellation
                );
            case (Mq9Task task, "read_result"):
                var timeout = Mapping.To<TimeSpan?>(call.Options["timeout_s"]);
                return await ReadAsync(
                    await task.OpenResultAsync(timeout, cancellation),
                    cancellation
                );
            case (Mq9Client client, "send" or "submit") when FileIn(call.Args[1]) is { } path:
                var withFile = call with
                {
                    Name = $"{call.Name}_file",
                    Args = [call.Args[0]!.DeepClone(), path],
                };
                return await Mapping.InvokeAsync(client, withFile, cancellation);
            case (IAsyncEnumerable<object> items, "next"):
                var loop = Loops.GetOrAdd(call.On, _ =>
                    items.GetAsyncEnumerator(CancellationToken.None)
                );
                return await loop.MoveNextAsync() ? loop.Current : null;
            case (_, "leave"):
                await Loops[call.On].DisposeAsync();
                return null;
            case (Mq9Client client, "work"):
                return client.Work(
                    $"{call.Args[0]}",
                    Scripted(call),
                    Mapping.To<ConsumeOptions>(call.Options)
                );
            case (Mq9Client client, "replay_check"):
                return new ScriptedCheck(
                    client.CheckReplayAsync($"{call.Args[0]}", Scripted(call), false, cancellation)
                );
            case (Agent agent, "work"):
                return AgentClients[agent]
                    .Work(agent.Address, Scripted(call), Mapping.To<ConsumeOptions>(call.Options));
            case (Mq9Client client, "agent"):
                var started = (Agent)(await Mapping.InvokeAsync(client, call, cancellation))!;
                AgentClients[started] = client;
                return started;
            case (Agent agent, "report"):
                await agent.ReportAsync(call.Options, cancellation);
                return null;
            case (Mq9Client client, "task_bulk") when call.Options.Remove("on_progress"):
                return await BulkWithProgressAsync(client, call, cancellation);
            case (Mq9Client client, "health"):
                return client.Health;
            case (Mq9Client, "connection_events"):
                return Events[call.On].ToArray();
            case (Mq9Client client, "task"):
                return client.GetTask($"{call.Args[0]}");
            case (Mq9Client client, "task_group"):
                return client.GetTaskGroup($"{call.Args[0]}");
            case (Mq9Client client, "command"):
                var tokens = call.Args.Skip(1).Select(token => $"{token}");
                return await client.CommandAsync(
                    $"{call.Args[0]}",
                    tokens,
                    call.Options["fields"],
                    cancellation
                );
            default:
                return await Mapping.InvokeAsync(target, call, cancellation);
        }
    }

    private static async Task<object> BulkWithProgressAsync(
        Mq9Client client,
        Call call,
        CancellationToken cancellation
    )
    {
        List<int> progress = [];
        var (filter, options) = Mapping.Split<TaskFilter, BulkOptions>(call.Options);
        options = options with { OnProgress = each => progress.Add(each.Done) };
        var action = Mapping.To<BulkAction>(call.Args[1]);
        var result = await client.TaskBulkAsync(
            $"{call.Args[0]}",
            action,
            filter,
            options,
            cancellation
        );
        return new
        {
            result.Total,
            result.Done,
            result.Failed,
            result.Failures,
            Progress = progress,
        };
    }

    private static Func<RunningTask, CancellationToken, Task<object?>> Scripted(Call work)
    {
        var readsSnapshot = !work.Options.Remove("reads_snapshot", out var reads) || (bool)reads!;
        var runs = new ScriptedRuns(work.Id, readsSnapshot);
        return work.Options.Remove("forms")
            ? new FormPrograms(runs.TryStepAsync).RunAsync
            : runs.RunAsync;
    }

    public static string? FileIn(JsonNode? argument) => (string?)(argument as JsonObject)?["$file"];

    private static async Task<byte[]> ReadAsync(Stream stream, CancellationToken cancellation)
    {
        await using var content = stream;
        var copy = new MemoryStream();
        await content.CopyToAsync(copy, cancellation);
        return copy.ToArray();
    }

    private static Task<Mq9Client> ConnectAsync(Call call, CancellationToken cancellation)
    {
        var hasLog = Environment.GetEnvironmentVariable("MQ9_DRIVER_LOG") is not null;
        call.Options.Remove("token_function", out var tokenPath);
        call.Options.Remove("on_connection", out var collects);
        var options = Mapping.To<ConnectOptions>(call.Options) with
        {
            TokenProvider = tokenPath is null
                ? null
                : end => File.ReadAllTextAsync($"{tokenPath}", end),
            OnConnection = (bool?)collects == true ? (Events[call.Id] = []).Enqueue : null,
            Log = hasLog ? null : _ => { },
        };
        return call.Args[0] is JsonArray servers
            ? Mq9Client.ConnectAsync(Mapping.To<string[]>(servers), options, cancellation)
            : Mq9Client.ConnectAsync((string?)call.Args[0], options, cancellation);
    }

    /// <summary>What a driver can do besides calling the client.</summary>
    private static object? Function(Call call)
    {
        var args = call.Args;
        switch (call.Name)
        {
            case "value":
                return Values.Decode(
                    (byte[])Mapping.To<object>(args[0]),
                    Mapping.To<IReadOnlyDictionary<string, string>>(args[1])
                );
            case "defaults":
                return Defaults.Read();
            case "agent_address":
                return AgentNames.AddressOf($"{args[0]}");
            case "owner_token":
                return AgentNames.OwnerToken($"{args[0]}", $"{args[1]}");
            case "agent_key":
                return AgentKey.Own(new(_ => { })) ?? "";
            case "hpke_open":
                var bytes = args.Select(each => (byte[])Mapping.To<object>(each)).ToArray();
                var key = ECDiffieHellman.Create(Hpke.Parameters(bytes[1]) with { D = bytes[0] });
                return Hpke.Open(key, bytes[1], bytes[2], bytes[3], bytes[4]);
            case "backoff_s":
                var pauses = new Backoff(() => (double)args[1]!);
                return Enumerable.Range(0, (int)args[0]!).Select(_ => pauses.Next()).ToArray();
            case "replay_scenario":
                return new ReplayScenario(args[0]!).Run();
            case "inflight":
                var replay = new InflightReplay((int)args[0]!, (int)args[1]!);
                return args[2]!
                    .AsArray()
                    .Select(each =>
                        replay.Apply(
                            $"{each![0]}",
                            Mapping.To<TimeSpan>(each[1]),
                            Mapping.To<long[]>(each[2])
                        )
                    )
                    .ToArray();
            default:
                throw new MissingMethodException(call.Name);
        }
    }
}
