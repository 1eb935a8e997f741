using System.Text.Json;
using System.Text.Json.Nodes;
using System.Text.Json.Serialization;
using Mq9.Nats;
using Mq9.Replays;
using Mq9.Runs;
using Mq9.Sealing;

namespace Mq9.Testing;

[JsonSourceGenerationOptions(
    PropertyNamingPolicy = JsonKnownNamingPolicy.SnakeCaseLower,
    GenerationMode = JsonSourceGenerationMode.Metadata,
    MaxDepth = Values.DepthMax + 8
)]
[JsonSerializable(typeof(RequestBody))]
internal sealed partial class RequestJson : JsonSerializerContext;

/// <summary>The fields that the commands of a running task can have.</summary>
internal sealed record RequestBody(
    JsonElement[]? Steps,
    SentItem[]? Sends,
    WaitFields? Wait,
    AskFields? Ask,
    string? State,
    string? Key,
    JsonElement Event,
    JsonElement Snapshot,
    JsonElement? Result,
    long After,
    int MaxWaitMs,
    JsonElement? Pause
);

internal sealed record SentItem(
    string To,
    string Payload,
    string? Encoding,
    Dictionary<string, string> Headers
)
{
    public string Recipient() => To.Length > 0 ? To : Headers[Capability.Header];
}

internal sealed record WaitFields(
    long? UntilMs,
    string[]? Children,
    string[]? Signals,
    int SignalsAfter
);

internal sealed record AskFields(long TimeoutMs, JsonElement Default);

/// <summary>What the broker knows of a task.</summary>
internal sealed class SimulatedTask(string name)
{
    public string Name => name;

    public List<WireRow> Rows { get; } = [];

    public int Runs { get; set; }

    public JsonElement? Snapshot { get; set; }

    public RequestBody? LastUpdate { get; set; }

    /// <summary>The value of the message for the next run, and a header that the broker adds.</summary>
    public (object? Value, string? Header)? Next { get; set; }

    public List<TaskStep> Steps() => [.. TaskStep.AllIn(Rows)];
}

/// <summary>Answers the commands of a running task from memory. Its clock jumps to the end of each wait.</summary>
internal sealed class SimulatedBroker : IWorkplace
{
    private readonly Lock _gate = new();
    private readonly Lease _lease;
    private readonly object? _payload;
    private readonly Dictionary<string, Queue<object?>> _answers;
    private readonly Dictionary<string, Queue<object?>> _subtasks;
    private readonly WireSignal[] _signals;
    private readonly Dictionary<string, object?> _children = []; // their results, by their names
    private long _skippedMs;
    private string? _missing; // what the function needs, and the script does not have

    public SimulatedBroker(Simulation script, object? payload)
    {
        Client = new(Variables.DefaultUrl, new() { Json = script.Json }); // it never connects
        Client.Connection.StandIn = ReplyAsync;
        _lease = new(MailAddress, Consumer.DefaultGroup, "1", null, (_, _) => { });
        _payload = payload;
        _answers = script.Answers.ToDictionary(
            each => each.Key,
            each => new Queue<object?>(each.Value)
        );
        _subtasks = script.Subtasks.ToDictionary(
            each => each.Key,
            each => new Queue<object?>(each.Value)
        );
        var signals = script.Signals.SelectMany(
            each => each.Value,
            (each, value) => (Name: each.Key, Value: value)
        );
        _signals =
        [
            .. signals.Select(
                (each, index) => new WireSignal(index + 1, each.Name, JsonOf(each.Value), 0)
            ),
        ];
    }

    public Mq9Client Client { get; }

    public string MailAddress => "simulation";

    public bool YieldsPlace => false;

    public TimeSpan Linger => TimeSpan.Zero;

    public int InlineBytesMax => int.MaxValue;

    public SimulatedTask Main { get; } = new("task");

    public SimulatedTask CleanupTask { get; } = new("cleanup");

    public List<(string MailAddress, object? Value)> Sent { get; } = [];

    /// <summary>It is called when a run has stored a row, and continues.</summary>
    public Action? OnRow { get; set; }

    private long NowMs => DateTimeOffset.UtcNow.ToUnixTimeMilliseconds() + _skippedMs;

    public Lease? LeaseOf(Message message) => _lease;

    public void MakeRoom() { }

    public void OnSuspended(Message message) { }

    public void Advance(long durationMs) => _skippedMs += Math.Max(durationMs, 0);

    public void CheckScript()
    {
        if (_missing is not null)
        {
            throw new ScriptException($"The script has no {_missing}.");
        }
    }

    public Message Deliver(SimulatedTask task)
    {
        var (value, header) = task.Next ?? (_payload, null);
        Dictionary<string, string> headers =
            task == Main ? [] : new() { [Cleanup.Header] = Main.Name };
        if (header is not null)
        {
            headers[header] = "true";
        }
        return new()
        {
            Payload = Client.Values.Encode(value, headers),
            Headers = headers,
            TaskId = $"{MailAddress}/{task.Name}",
            CreateTime = Reply.Time(NowMs),
            Attempt = ++task.Runs,
            Client = Client,
        };
    }

    /// <summary>Prepares the message that continues a task that asks or waits.</summary>
    public void EndWait(SimulatedTask task)
    {
        var update = task.LastUpdate!;
        if (update.Pause is { } pause)
        {
            throw new ScriptException($"The task is paused: {pause}");
        }
        var isAsking = update.State == Words.Of(TaskState.InputRequired);
        if (isAsking && AnswerTo(update) is { } answer)
        {
            task.Next = answer;
            return;
        }
        task.Next = (_payload, TaskSnapshot.ContinuedHeader);
        var wait = update.Wait;
        var hasNews =
            wait?.Children is not null
            || (wait?.Signals is not null && wait.SignalsAfter < _signals.Length);
        if (!hasNews && wait?.UntilMs is { } untilMs)
        {
            Advance(untilMs - NowMs);
        }
        else if (!hasNews)
        {
            _missing = isAsking
                ? $"answer to {update.Event}"
                : $"signal {string.Join(" or ", wait?.Signals ?? [])}";
            CheckScript();
        }
    }

    /// <summary>Null if there is none before the end of another wait.</summary>
    private (object? Value, string? Header)? AnswerTo(RequestBody update)
    {
        var name = TaskSnapshot.RecordIn(update.Snapshot)?.Marks?[^1].Name ?? "";
        if (
            (_answers.GetValueOrDefault(name) ?? _answers.GetValueOrDefault($"{update.Event}")) is
            { Count: > 0 } scripted
        )
        {
            return (scripted.Dequeue(), null);
        }
        if (
            update.Ask is not { Default.ValueKind: not JsonValueKind.Undefined } rules
            || update.Wait?.UntilMs < NowMs + rules.TimeoutMs
        )
        {
            return null;
        }
        Advance(rules.TimeoutMs);
        return (Values.FromJson(rules.Default), TaskSnapshot.DefaultHeader);
    }

    private JsonElement JsonOf(object? value) => Client.Values.ToJson(value, "value");

    private async Task<ReadOnlyMemory<byte>> ReplyAsync(Attempts attempts, Request request)
    {
        if (request.Subject.Split('.') is not [_, _, "TASK", var command, .., var name])
        {
            var isLookup = request.Subject == Wire.Subject("AGENT.RESOLVE"); // each name is an address
            return isLookup
                ? Wire.Body([])
                : throw Errors.InvalidRequest("a simulation has no files");
        }
        var body = JsonSerializer.Deserialize(
            request.Payload.Span,
            RequestJson.Default.RequestBody
        )!;
        if (command == "SIGNALS") // no further signal arrives
        {
            await Task.Delay(body.MaxWaitMs, attempts.Cancellation).ConfigureAwait(false);
        }
        JsonObject reply;
        lock (_gate)
        {
            reply = ReplyTo(command, name, body);
            reply["now_ms"] = NowMs;
            reply["journal"] = Journal.Format;
        }
        // After a failed try, a crash would let the step begin again for ever.
        if (body is { Steps: { } rows, Wait: null, State: null } && rows.Any(IsProgress))
        {
            OnRow?.Invoke();
        }
        return Wire.Body(reply);

        static bool IsProgress(JsonElement row) =>
            !row.TryGetProperty("error", out _) && !row.GetProperty("kind").ValueEquals(Kind.Calls);
    }

    private JsonObject ReplyTo(string command, string name, RequestBody body)
    {
        var task = name == CleanupTask.Name ? CleanupTask : Main;
        return command switch
        {
            "UPDATE" => new() { ["last_step"] = Update(task, body) },
            "STEPS" => new()
            {
                ["steps"] = JsonSerializer.SerializeToNode(
                    [.. task.Rows],
                    RunJson.Default.WireRowArray
                ),
            },
            "SIGNALS" => new()
            {
                ["signals"] = JsonSerializer.SerializeToNode(
                    _signals[(int)body.After..],
                    RunJson.Default.WireSignalArray
                ),
            },
            "SUBMIT" => Submit(body.Sends![0].Recipient(), body.Key),
            "GET" when _children.TryGetValue(name, out var result) => result
                is TaskFailedException failure
                ? new() { ["state"] = Words.Of(failure.State), ["reason"] = failure.Reason }
                : new()
                {
                    ["state"] = Words.Of(TaskState.Completed),
                    ["result"] = Wire.Raw(JsonOf(result)),
                },
            "GET" => new() { ["snapshot"] = Wire.Raw(task.Snapshot), ["steps"] = task.Rows.Count },
            _ => new() { ["ended"] = true }, // live output has no reader, and subtasks have none
        };
    }

    /// <summary>Returns the number of the last row.</summary>
    private int Update(SimulatedTask task, RequestBody body)
    {
        foreach (var item in body.Steps ?? [])
        {
            var dueMs =
                item.TryGetProperty("delay_ms", out var delay) ? NowMs + delay.GetInt64()
                : item.TryGetProperty("at_ms", out var at) ? at.GetInt64()
                : 0;
            var row = item.Deserialize(RunJson.Default.WireRow)!;
            task.Rows.Add(
                row with
                {
                    Number = task.Rows.Count + 1,
                    DueMs = dueMs,
                    TimeMs = NowMs,
                    Attempt = task.Runs,
                }
            );
        }
        foreach (var item in body.Sends ?? [])
        {
            var data = item.Encoding is null
                ? Values.ContentOf(item.Payload).Content
                : Convert.FromBase64String(item.Payload);
            Sent.Add((item.Recipient(), Values.Decode(data, item.Headers)));
        }
        task.Snapshot =
            body.Snapshot.ValueKind == JsonValueKind.Undefined ? task.Snapshot : body.Snapshot;
        task.LastUpdate = body is { State: null, Wait: null, Pause: null } ? task.LastUpdate : body;
        return task.Rows.Count;
    }

    private JsonObject Submit(string address, string? key)
    {
        if (_subtasks.GetValueOrDefault(address) is not { Count: > 0 } results)
        {
            _missing = $"subtask for {address}";
            throw Errors.InvalidRequest($"the script has no {_missing}");
        }
        var name = Head.NewId($"{address} {key}");
        var isKnown = _children.ContainsKey(name);
        if (!isKnown)
        {
            var result = results.Count > 1 ? results.Dequeue() : results.Peek();
            _children[name] =
                result == Simulation.NoAgent
                    ? throw new NotFoundException(
                        NotFoundException.NoAgent,
                        $"no agent fits {address}"
                    )
                    : result;
        }
        return new()
        {
            ["task"] = name,
            ["node"] = name,
            ["duplicate"] = isKnown,
            ["mail_address"] = "chosen.agent",
        };
    }
}
