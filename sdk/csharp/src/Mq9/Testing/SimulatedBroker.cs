using System.Text.Json;
using System.Text.Json.Nodes;
using System.Text.Json.Serialization;
using Mq9.Forms;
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

internal sealed record AskFields(
    long TimeoutMs,
    JsonElement Default,
    string[]? Approvers = null,
    string? Refusal = null
);

/// <summary>What the broker knows of a task.</summary>
internal sealed class SimulatedTask(string name)
{
    public string Name => name;

    public List<WireRow> Rows { get; } = [];

    public int Runs { get; set; }

    /// <summary>Set if the broker has ended the task.</summary>
    public TaskFailedException? End { get; set; }

    public JsonElement? Snapshot { get; set; }

    public RequestBody? LastUpdate { get; set; }

    /// <summary>
    /// The value of the message for the next run, and the headers that the broker adds.
    /// </summary>
    public (object? Value, Dictionary<string, string> Headers)? Next { get; set; }

    public List<TaskStep> Steps() => [.. TaskStep.AllIn(Rows)];
}

/// <summary>Answers the commands of a running task from memory. Its clock jumps to the end of each wait.</summary>
internal sealed class SimulatedBroker : IWorkplace
{
    private const long Never = long.MaxValue;

    private readonly Lock _gate = new();
    private readonly string? _cancelAt;
    private readonly Dictionary<(string Task, long Call), (object? Value, long DueMs)> _open = [];
    private readonly Lease _lease;
    private readonly object? _payload;
    private readonly Dictionary<string, Queue<object?>> _answers;
    private readonly Dictionary<string, Queue<object?>> _subtasks;
    private readonly WireSignal[] _signals;
    private readonly Dictionary<string, object?> _children = []; // their results, by their names
    private readonly HashSet<string> _doneRows = []; // NAME:done of each fan-out
    private long _skippedMs;
    private string? _missing; // what the function needs, and the script does not have

    public SimulatedBroker(Simulation script, object? payload)
    {
        Client = new(Variables.DefaultUrl, new() { Json = script.Json }); // it never connects
        Client.Connection.StandIn = ReplyAsync;
        _lease = new(MailAddress, Consumer.DefaultGroup, "1", Lease.DefaultLength, (_, _) => { });
        _payload = payload;
        _answers = script.Answers.ToDictionary(
            each => each.Key,
            each => new Queue<object?>(each.Value)
        );
        _subtasks = script.Subtasks.ToDictionary(
            each => each.Key,
            each => new Queue<object?>(each.Value)
        );
        if (script.Subtasks.Values.Any(results => results.OfType<After>().Any()))
        {
            throw new ScriptException("Only answers and signals can be an After.");
        }
        _cancelAt = script.CancelAt;
        _signals = [.. InOrderOfArrival(script.Signals)];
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
    public Action<string>? OnRow { get; set; }

    public Action? OnCanceled { get; set; }

    public bool IsCanceled => Main.End?.State == TaskState.Canceled;

    public TimeSpan Elapsed => TimeSpan.FromMilliseconds(_skippedMs);

    /// <summary>How often each step, subtask, question and message has happened.</summary>
    public SortedDictionary<string, int> Counts { get; } = new(StringComparer.Ordinal);

    private long NowMs => DateTimeOffset.UtcNow.ToUnixTimeMilliseconds() + _skippedMs;

    public Lease? LeaseOf(Message message) => _lease;

    public void AddWorker() { }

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
        var (value, added) = task.Next ?? (_payload, []);
        Dictionary<string, string> headers = new(added);
        if (task != Main)
        {
            headers[Cleanup.Header] = Main.Name;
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
        var waitEndMs = EndOf(update.Wait);
        if (isAsking && EndQuestion(task, waitEndMs))
        {
            return;
        }
        if (waitEndMs == Never)
        {
            var refusal = update.Ask?.Refusal is { } reason
                ? $" (the previous one was refused: {reason})"
                : "";
            _missing = isAsking
                ? $"answer to {update.Event}{refusal}"
                : $"signal {string.Join(" or ", update.Wait?.Signals ?? [])}";
            CheckScript();
        }
        Advance(waitEndMs - NowMs);
        task.Next = (_payload, new() { [TaskSnapshot.ContinuedHeader] = "true" });
    }

    private IEnumerable<WireSignal> InOrderOfArrival(Dictionary<string, object?[]> script)
    {
        var (startMs, number) = (NowMs, 0);
        var signals = script.SelectMany(
            each => each.Value,
            (each, value) => (Name: each.Key, Timed: After.Of(value))
        );
        foreach (var (name, timed) in signals.OrderBy(each => each.Timed.Delay))
        {
            var timeMs = timed.DelayMs > 0 ? startMs + timed.DelayMs : 0;
            yield return new(++number, name, JsonOf(timed.Value), timeMs);
        }
    }

    /// <summary>The time at which a child, a signal or a deadline continues the task.</summary>
    private long EndOf(WaitFields? wait)
    {
        if (wait?.Children is not null)
        {
            return NowMs;
        }
        return _signals
            .Skip(wait?.SignalsAfter ?? 0)
            .Where(signal => wait?.Signals?.Contains(signal.Name!) == true)
            .Select(signal => signal.TimeMs)
            .Append(wait?.UntilMs ?? Never)
            .Min();
    }

    /// <summary>False if the question stays open, because another wait ends first.</summary>
    private bool EndQuestion(SimulatedTask task, long waitEndMs)
    {
        var update = task.LastUpdate!;
        var marks = TaskSnapshot.RecordIn(update.Snapshot)?.Marks?[^1] ?? new();
        OnReached(task, marks.Name);
        OnReached(task, $"{update.Event}");
        if (task.End is not null)
        {
            return true;
        }

        if (!_open.Remove((task.Name, marks.Call), out var answer))
        {
            answer = NextAnswer(marks.Name ?? "", $"{update.Event}");
        }
        var rules = update.Ask ?? new(0, default);
        var hasDefault = rules.Default.ValueKind != JsonValueKind.Undefined;
        // Without a default and without a late answer, the script has forgotten the question.
        var canExpire = rules.TimeoutMs > 0 && (hasDefault || answer.DueMs != Never);
        var endMs = Math.Min(answer.DueMs, canExpire ? NowMs + rules.TimeoutMs : Never);
        if (endMs == Never || endMs > Math.Max(waitEndMs, NowMs))
        {
            _open[(task.Name, marks.Call)] = answer;
            return false;
        }

        Advance(endMs - NowMs);
        if (endMs == answer.DueMs)
        {
            var given = answer.Value as AnswerBy ?? new("", answer.Value);
            var record = new WireAnswered(given.User, NowMs, given.OnBehalfOf, Default: false);
            task.Next = given.MayAnswer(rules.Approvers)
                ? (given.Value, HeadersOf(record))
                : throw new ScriptException($"{given.User} is no approver of {update.Event}.");
        }
        else if (hasDefault)
        {
            var headers = HeadersOf(new(null, NowMs, null, Default: true));
            headers[TaskSnapshot.DefaultHeader] = "true";
            task.Next = (Values.FromJson(rules.Default), headers);
        }
        else
        {
            task.End = new("nobody has answered the question in time");
        }
        return true;
    }

    private static Dictionary<string, string> HeadersOf(WireAnswered record) =>
        new()
        {
            [Answered.Header] = JsonSerializer.Serialize(record, RunJson.Default.WireAnswered),
        };

    private (object? Value, long DueMs) NextAnswer(string name, string wording)
    {
        Count("questions");
        var scripted = _answers.GetValueOrDefault(name) ?? _answers.GetValueOrDefault(wording);
        if (scripted is not { Count: > 0 })
        {
            return (null, Never);
        }
        var timed = After.Of(scripted.Dequeue());
        return (timed.Value, NowMs + timed.DelayMs);
    }

    private void OnReached(SimulatedTask task, string? name)
    {
        if (task == Main && _cancelAt is not null && name == _cancelAt)
        {
            task.End = new("the test has canceled the task", TaskState.Canceled);
        }
    }

    private void Count(string action) => Counts[action] = Counts.GetValueOrDefault(action) + 1;

    /// <summary>
    /// Leaves out the rows <c>NAME:done</c> of fan-outs. Items that complete together share such a
    /// row, so the number of these rows depends on timing.
    /// </summary>
    private void CountStep(string name, JsonElement? value)
    {
        // The name of a timeout's row, or of a step of the program, can have the same suffix.
        if (name.EndsWith(Decisions.Start, StringComparison.Ordinal) && HasFanOutPlan(value))
        {
            _doneRows.Add(name[..^Decisions.Start.Length] + Decisions.Done);
        }
        if (!_doneRows.Contains(name))
        {
            Count($"the step '{name}'");
        }
    }

    private static bool HasFanOutPlan(JsonElement? value) =>
        value is { ValueKind: JsonValueKind.Object } fields
        && fields.TryGetProperty("result", out var plan)
        && plan.ValueKind == JsonValueKind.Object
        && plan.TryGetProperty("limit", out _)
        && plan.TryGetProperty("keys", out _);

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
        if (command == "SIGNALS") // the clock jumps to the next signal when the run has ended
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
        if (body is { Wait: null, State: null })
        {
            NotifyRun(body.Steps ?? []);
        }
        return Wire.Body(reply);
    }

    private void NotifyRun(JsonElement[] rows)
    {
        if (IsCanceled && CleanupTask.Runs == 0)
        {
            OnCanceled?.Invoke();
            return;
        }
        foreach (var row in rows.Select(each => each.Deserialize(RunJson.Default.WireRow)!))
        {
            // After a failed try, a crash would let the step begin again for ever.
            if (row.Error is null && row.Kind != Kind.Calls)
            {
                OnRow?.Invoke($"{row.Kind} '{row.Name}'");
            }
        }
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
                    [.. _signals.Skip((int)body.After).TakeWhile(each => each.TimeMs <= NowMs)],
                    RunJson.Default.WireSignalArray
                ),
            },
            "SUBMIT" => Submit(task, body.Sends![0].Recipient(), body.Key),
            "GET" when _children.TryGetValue(name, out var result) => result
                is TaskFailedException failure
                ? new() { ["state"] = Words.Of(failure.State), ["reason"] = failure.Reason }
                : new()
                {
                    ["state"] = Words.Of(TaskState.Completed),
                    ["result"] = Wire.Raw(JsonOf(result)),
                },
            "GET" => new()
            {
                ["snapshot"] = Wire.Raw(task.Snapshot),
                ["steps"] = task.Rows.Count,
                ["answers"] = new JsonArray(),
            },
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
            if (row.Kind == Kind.Step)
            {
                CountStep(row.Name ?? "", row.Value);
            }
            if (row.Kind is Kind.Step or Kind.Sleep or Kind.Wait or Kind.Signal or Kind.Subtask)
            {
                OnReached(task, row.Name);
            }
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
            Count($"messages to {item.Recipient()}");
            Sent.Add((item.Recipient(), Values.Decode(data, item.Headers)));
        }
        task.Snapshot =
            body.Snapshot.ValueKind == JsonValueKind.Undefined ? task.Snapshot : body.Snapshot;
        task.LastUpdate = body is { State: null, Wait: null, Pause: null } ? task.LastUpdate : body;
        return task.Rows.Count;
    }

    private JsonObject Submit(SimulatedTask parent, string address, string? key)
    {
        OnReached(parent, address);
        if (_subtasks.GetValueOrDefault(address) is not { Count: > 0 } results)
        {
            _missing = $"subtask for {address}";
            throw Errors.InvalidRequest($"the script has no {_missing}");
        }
        var name = Head.NewId($"{address} {key}");
        var isKnown = _children.ContainsKey(name);
        if (!isKnown)
        {
            Count($"subtasks for {address}");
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
