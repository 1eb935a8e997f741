using System.Text.Json;
using Mq9.Runs;

namespace Mq9;

/// <summary>The options of a step.</summary>
public sealed record StepOptions
{
    /// <summary>The step has its own retries, and throws a <see cref="TaskFailedException"/> after so many tries.</summary>
    /// <remarks>Those of earlier runs count too.</remarks>
    public int? Attempts { get; init; }

    /// <summary>The pauses before the second try, the third one and so on. The last one applies to all later tries.</summary>
    public IReadOnlyList<TimeSpan>? RetryDelay { get; init; }

    /// <summary>The time limit of each try. Its token is canceled then, and it fails with a TimeoutException.</summary>
    public TimeSpan? Timeout { get; init; }

    /// <summary>Distinguishes steps with the same name, for example in branches that arrive in any order.</summary>
    /// <remarks>
    /// It is anything that JSON can represent. A text or a number names an item, so a step never
    /// takes the result of another one. For an object that changes, see the rules of replay.
    /// </remarks>
    public object? Input { get; init; }
}

/// <summary>Something that the function of a task has stored.</summary>
/// <param name="Number">Its position.</param>
/// <param name="Kind">
/// step, failure (of one try), sleep, wait (for a signal), signal, answer, subtask, result (of a subtask), send, cleanup or
/// warning (of a replay).
/// </param>
/// <param name="Name">Of a sealed task, a hash.</param>
/// <param name="Time">When it was stored.</param>
/// <param name="Attempt">The run that has stored it.</param>
/// <param name="Duration">How long the try has taken.</param>
/// <param name="Due">When a sleep, a wait or the pause after a failure ends.</param>
/// <param name="Error">Why a try has failed, or an empty text.</param>
/// <param name="Result">
/// As in <see cref="Message.Value"/>, but only for clients that may receive from the mailbox. A large one is a reference.
/// </param>
public sealed record TaskStep(
    long Number,
    string Kind,
    string Name,
    DateTimeOffset Time,
    int Attempt,
    TimeSpan Duration,
    DateTimeOffset? Due,
    string Error,
    object? Result
)
{
    /// <summary>
    /// Who has given the answer in a step of the kind answer, if it has a record.
    /// </summary>
    public Answered? Answered { get; init; }

    private static readonly string[] ValueFields =
    [
        "result",
        "bytes",
        "parts",
        "default",
        "id",
        "reason",
        "state",
        "node",
        "fits",
        "unfit",
        "class",
        "types",
        "exception",
        "nested_keys",
        "subclasses",
        "base",
        "candidates",
        "item",
        "$sealed",
    ];

    /// <summary>Returns the steps, without the rows that only order calls.</summary>
    internal static IEnumerable<TaskStep> AllIn(IEnumerable<WireRow> rows) =>
        rows.Where(row => row.Kind != Runs.Kind.Calls).Select(From);

    private static TaskStep From(WireRow row) =>
        new(
            row.Number,
            row.Kind ?? "",
            row.Name ?? "",
            Reply.Time(row.TimeMs),
            row.Attempt,
            TimeSpan.FromMilliseconds(row.DurationMs),
            Reply.OptionalTime(row.DueMs),
            row.Error ?? "",
            ResultIn(row.Value)
        )
        {
            Answered =
                row is { Kind: Runs.Kind.Answer, Value: { ValueKind: JsonValueKind.Object } value }
                && value.TryGetProperty(Answered.Field, out var record)
                    ? Answered.From(record)
                    : null,
        };

    /// <summary>A worker without an mq9 client can store a value of any form.</summary>
    private static object? ResultIn(JsonElement? json)
    {
        var isKnown =
            json is { ValueKind: JsonValueKind.Object } fields
            && fields.EnumerateObject().All(each => ValueFields.Contains(each.Name));
        try
        {
            return isKnown
                ? json?.Deserialize(RunJson.Default.RowValue)?.ToResult()
                : Values.FromJson(json);
        }
        catch (Exception failure)
            when (failure is JsonException or FormatException or InvalidOperationException)
        {
            return json;
        }
    }
}

// What the caller of a task does with its steps and waits.
public sealed partial class Mq9Task
{
    /// <summary>What the function has stored: steps, failed tries, sleeps, signals and so on.</summary>
    /// <param name="after">The <see cref="TaskStep.Number"/> of a known one.</param>
    /// <param name="cancellationToken">Ends the call.</param>
    public async Task<IReadOnlyList<TaskStep>> StepsAsync(
        long after = 0,
        CancellationToken cancellationToken = default
    )
    {
        await CurrentAsync(cancellationToken).ConfigureAwait(false);
        await _client
            .OpenWithKeyAsync(_client.KnownAddress(_address), cancellationToken)
            .ConfigureAwait(false); // for results
        List<TaskStep> steps = [];
        do
        {
            var command = new Command(
                "TASK.STEPS",
                new() { ["after"] = after, ["values"] = true },
                _address,
                _name
            );
            var reply = await _client
                .CallAsync(command, RunJson.Default.StepsReply, cancellationToken)
                .ConfigureAwait(false);
            steps.AddRange(TaskStep.AllIn(reply.Steps ?? []));
            after = reply.Next ?? 0;
        } while (after > 0);
        return steps;
    }

    /// <summary>Sends a named value, which the function gets from <c>WaitForAsync</c>, also if it calls this later.</summary>
    /// <param name="name">That of the signal.</param>
    /// <param name="value">Anything that JSON can represent, for example true.</param>
    /// <param name="msgId">Signals with the same id count once.</param>
    /// <param name="cancellationToken">Ends the call.</param>
    /// <returns>False if the task has ended.</returns>
    public async Task<bool> SignalAsync(
        string name,
        object? value,
        string? msgId = null,
        CancellationToken cancellationToken = default
    )
    {
        var body = new TaskSignal(name, value).Fields(_client, _seal);
        await CurrentAsync(cancellationToken).ConfigureAwait(false);
        try
        {
            var id = Wire.Optional(msgId) ?? _client.Ids.Next();
            await _client
                .CallAsync(
                    new("TASK.SIGNAL", body, _address, _name) { MsgId = id },
                    cancellationToken
                )
                .ConfigureAwait(false);
            return true;
        }
        catch (TaskEndedException)
        {
            return false;
        }
    }
}
