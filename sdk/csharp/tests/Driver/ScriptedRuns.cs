using System.Text.Json;
using System.Text.Json.Nodes;
using System.Text.Json.Serialization;
using System.Threading.Channels;

namespace Mq9.Tests;

/// <summary>A replay check whose runs the suite controls.</summary>
internal sealed class ScriptedCheck(Task<IReadOnlyList<ReplayReport>> reports)
{
    public async Task<IEnumerable<JsonObject>> WaitAsync() =>
        (await reports)
            .Where(each => each.Problem != "")
            .Select(each => new JsonObject { ["task"] = each.Task, ["problem"] = each.Problem });
}

/// <summary>The function of a worker: the suite says what each run does, and each of its branches and steps.</summary>
internal sealed class ScriptedRuns(string worker, bool readsSnapshot)
{
    private int _count;

    public async Task<object?> RunAsync(RunningTask task, CancellationToken stop)
    {
        var value = await task.InputAsync<object>(stop);
        var snapshot = readsSnapshot ? task.Snapshot<object>() : null;
        var record = new
        {
            Value = value,
            Snapshot = snapshot,
            Task = task.Id,
            task.Message,
        };
        return await ActAsync(Announce("run", worker, record), stop);
    }

    /// <summary>A try of a step of <see cref="FormPrograms"/>.</summary>
    public Task<object?> TryStepAsync(string label, CancellationToken stop) =>
        ActAsync(
            Announce("try", worker, new { Name = label, Key = RunningTask.Current!.StepKey }),
            stop
        );

    /// <summary>Tells the suite that code has begun which it controls.</summary>
    private string Announce(string name, string on, object record)
    {
        var actor = $"{worker}.{Interlocked.Increment(ref _count)}";
        Driver.Objects[actor] = Channel.CreateUnbounded<Call>();
        Driver.Emit(
            new()
            {
                ["event"] = name,
                ["on"] = on,
                ["id"] = actor,
                ["ok"] = Mapping.ToJson(record),
            }
        );
        return actor;
    }

    /// <summary>Executes the calls for a run, a branch or a try of a step.</summary>
    private async Task<object?> ActAsync(string actor, CancellationToken stop)
    {
        var calls = (Channel<Call>)Driver.Objects[actor]!;
        stop.Register(() => Driver.Emit(new() { ["event"] = "stopped", ["on"] = actor }));
        var lingers = false;
        for (Exception? last = null; ;)
        {
            var call = await calls.Reader.ReadAsync(lingers ? CancellationToken.None : stop);
            lingers |= call.Name == "linger";
            if (
                call.Name
                is not ("finish" or "fail" or "rethrow" or "block" or "linger" or "branch")
            )
            {
                last = await Driver.AnswerAsync(call, () => ExecuteAsync(call, stop)) ?? last;
                continue;
            }
            if (call.Name == "block")
            {
                Thread.Sleep(Mapping.To<TimeSpan>(call.Args[0])); // the mistake that the suite tests
            }
            if (call.Name == "branch")
            {
                Driver.Objects[call.Id] = Channel.CreateUnbounded<Call>();
                using var scope = call.Args is [{ } name]
                    ? RunningTask.Current!.Branch($"{name}")
                    : null;
                _ = ActAsync(call.Id, stop);
            }
            Driver.Emit(
                new()
                {
                    ["id"] = call.Id,
                    ["ok"] = call.Name == "branch" ? Mapping.ToJson(new object()) : null,
                }
            );
            switch (call.Name)
            {
                case "finish":
                    return Driver.FileIn(call.Args[0]) is { } path
                        ? new ResultFile(path)
                        : Mapping.To<object>(call.Args[0]);
                case "fail" or "rethrow":
                    var failure =
                        call.Name == "fail" ? FailureOf($"{call.Args[0]}", call.Options) : last!;
                    throw call.Options["grouped"] is null
                        ? failure
                        : new AggregateException(failure);
            }
        }
    }

    private async Task<object?> ExecuteAsync(Call call, CancellationToken stop)
    {
        var (task, name, options) = (
            RunningTask.Current!,
            $"{call.Args.FirstOrDefault()}",
            call.Options
        );
        switch (call.Name)
        {
            case "race":
                var waits = call
                    .Args.Select(signal => task.WaitForAsync<object>($"{signal}", stop))
                    .ToList();
                return $"{call.Args[waits.IndexOf(await Task.WhenAny(waits))]}";
            case "step" when options.Remove("type"):
                var typed = await task.StepAsync(
                    name,
                    async end => new Integer(await TryAsync("try", call.On, end)),
                    null,
                    stop
                );
                return typed.Value;
            case "step":
                return await task.StepAsync(
                    name,
                    end => TryAsync("try", call.On, end),
                    Mapping.To<StepOptions>(options),
                    stop
                );
            case "ask" when $"{options["type"]}" == "booking" && options.Remove("type"):
                var booking = await task.AskAsync<Booking>(
                    name,
                    Mapping.To<AskOptions>(options),
                    stop
                );
                return JsonSerializer.SerializeToElement(booking, JsonSerializerOptions.Web);
            case "is_replaying":
                return task.IsReplaying;
            case "on_abort":
                await task.OnAbortAsync(
                    name,
                    end => TryAsync("cleanup", worker, end),
                    Mapping.To<StepOptions>(options),
                    stop
                );
                return null;
            case "sleep" when options["at"] is { } at:
                await task.SleepAsync(name, Mapping.To<DateTimeOffset>(at), stop);
                return null;
            case "wait_for" when options["timeout_s"] is { } timeout:
                return await task.WaitForAsync(
                    name,
                    Mapping.To<TimeSpan>(timeout),
                    Mapping.To<object>(options["default"]),
                    stop
                );
            case "wait":
                return await ((Mq9Task)Driver.Objects[name]!).ResultAsync(null, stop);
            case "relay":
                return await task.RelayAsync<object>((Mq9Task)Driver.Objects[name]!, stop);
            default:
                return await Driver.ExecuteAsync(call, task, stop);
        }

        Task<object?> TryAsync(string kind, string on, CancellationToken end) =>
            ActAsync(
                Announce(kind, on, new { Name = name, Key = RunningTask.Current!.StepKey }),
                end
            );
    }

    /// <summary>
    /// The exception with which a run ends. A cancellation that the client has not requested is the abrupt one.
    /// </summary>
    private static Exception FailureOf(string text, JsonObject options) =>
        options switch
        {
            _ when options["at"] is { } at => new RetryLaterException(
                Mapping.To<DateTimeOffset>(at),
                text
            ),
            _ when options["delay_s"] is { } delay => new RetryLaterException(
                Mapping.To<TimeSpan>(delay),
                text
            ),
            _ when options["abrupt"] is not null => new OperationCanceledException(text),
            _ when options["state"] is { } state => new TaskFailedException(
                text,
                Mapping.To<TaskState>(state)
            ),
            _ => new ScriptedError(text),
        };

    private sealed record Booking(string Name, int Nights, int? Children, bool HasPet = false);

    /// <summary>A declared type that can write any value, but reads only an integer.</summary>
    [JsonConverter(typeof(IntegerConverter))]
    private sealed record Integer(object? Value);

    private sealed class IntegerConverter : JsonConverter<Integer>
    {
        public override Integer Read(
            ref Utf8JsonReader reader,
            Type typeToConvert,
            JsonSerializerOptions options
        ) => new(reader.GetInt64());

        public override void Write(
            Utf8JsonWriter writer,
            Integer value,
            JsonSerializerOptions options
        ) => JsonSerializer.Serialize(writer, value.Value, options);
    }

    /// <summary>The suite expects a name that ends as those of other languages.</summary>
    private sealed class ScriptedError(string text) : Exception(text);
}
