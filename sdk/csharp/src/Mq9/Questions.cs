using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Runs;

namespace Mq9;

/// <summary>Which answers a question accepts, and how long it waits.</summary>
public sealed record AskOptions
{
    private readonly bool _hasDefault;

    /// <summary>A later run finds the answer by this name, also if the wording of the question differs.</summary>
    public string? Name { get; init; }

    /// <summary>The answer must be one of these values. The console shows them as buttons.</summary>
    public IReadOnlyList<object?>? Choices { get; init; }

    /// <summary>boolean, integer, number, string, object or array. Without choices, a simple type argument sets it.</summary>
    public string? Type { get; init; }

    /// <summary>
    /// Only these users, and the members of groups such as <c>group:finance</c>, may answer. The
    /// broker refuses everybody else, also the caller.
    /// </summary>
    public IReadOnlyList<string>? Approvers { get; init; }

    /// <summary>After this time, the answer is the default. Without a default, the task fails then.</summary>
    public TimeSpan? Timeout { get; init; }

    /// <summary>The answer after the timeout. It can be set to null. A sealed task cannot have one.</summary>
    public object? Default
    {
        get;
        init => (field, _hasDefault) = (value, true);
    }

    /// <summary>The name gets no answer that was given to other words.</summary>
    internal bool IsExact { get; init; }

    /// <summary>Returns the options with the type that the function expects.</summary>
    internal AskOptions Expecting<T>() =>
        Type is not null || Choices is not null
            ? this
            : this with
            {
                Type = default(T) switch
                {
                    bool => "boolean",
                    int or long => "integer",
                    float or double or decimal => "number",
                    _ => typeof(T) == typeof(string) ? "string" : null,
                },
            };

    /// <summary>
    /// What the broker gets, or null. Of a sealed task, it may know only the time and the
    /// approvers.
    /// </summary>
    internal JsonObject? ForBroker(Values values, bool isSealed)
    {
        if (_hasDefault && (isSealed || Timeout is null))
        {
            throw Errors.InvalidRequest(
                "a default answer needs a timeout, and a task that is not sealed"
            );
        }
        if (Approvers is [])
        {
            throw Errors.InvalidRequest("Approvers needs at least one user or group");
        }
        var choices = Choices?.Select(each => Wire.Raw(values.ToJson(each, "choice")));
        var fields = new JsonObject
        {
            ["choices"] = isSealed || choices is null ? null : new JsonArray([.. choices]),
            ["type"] = isSealed ? null : Type,
            ["approvers"] = Approvers is null ? null : new JsonArray([.. Approvers]),
            ["timeout_ms"] = Wire.Milliseconds(Timeout),
            ["default"] = _hasDefault ? Wire.Raw(values.ToJson(Default, "default")) : null,
        };
        return fields.WithoutNulls().Count > 0 ? fields : null;
    }

    /// <summary>The worker checks an answer too, because the broker cannot read a sealed answer.</summary>
    internal bool Accepts(Values values, RowValue value)
    {
        if (value.Default || value.Bytes)
        {
            return value.Default || (Type is null && Choices is null);
        }
        var answer = value.Result;
        var hasType =
            Type is null
            || answer.ValueKind switch
            {
                JsonValueKind.True or JsonValueKind.False => Type == "boolean",
                JsonValueKind.Number when Type == "integer" => double.IsInteger(answer.GetDouble()),
                var kind => Type == Words.Of(kind),
            };
        return hasType
            && (
                Choices?.Any(each => JsonElement.DeepEquals(values.ToJson(each, "choice"), answer))
                ?? true
            );
    }
}

/// <summary>An open question of a task or one of its subtasks.</summary>
/// <param name="Id">Pass it to <c>AnswerAsync</c>.</param>
/// <param name="Value">What the worker asks, as in <see cref="Message.Value"/>.</param>
/// <param name="Agent">The name of the agent that asks, or an empty text.</param>
/// <param name="Choices">The permitted answers; empty if there is no such list.</param>
/// <param name="Type">The type of the answer, or an empty text.</param>
/// <param name="Default">The answer at the deadline.</param>
/// <param name="Deadline">When the question ends.</param>
public sealed record TaskQuestion(
    string Id,
    object? Value,
    string Agent,
    IReadOnlyList<object?> Choices,
    string Type,
    object? Default,
    DateTimeOffset? Deadline
)
{
    /// <summary>The users and groups who may answer; empty if the question names none.</summary>
    public IReadOnlyList<string> Approvers { get; init; } = [];

    /// <summary>Why the worker has refused the previous answer, or an empty text.</summary>
    public string Refusal { get; init; } = "";
}

/// <summary>Who has answered a question, and when.</summary>
/// <param name="User">The authenticated user, or an empty text.</param>
/// <param name="Time">
/// By the clock of the broker; null if the stored answer has no record.
/// </param>
/// <param name="OnBehalfOf">
/// The person for whom that user says it has answered, or an empty text. Nobody has checked it.
/// </param>
/// <param name="IsDefault">The deadline of the question has given the answer.</param>
public sealed record Answered(string User, DateTimeOffset? Time, string OnBehalfOf, bool IsDefault)
{
    /// <summary>The broker adds it to an answer, with the record as JSON.</summary>
    internal const string Header = "mq9-answered";

    /// <summary>Contains the record in the value of a row.</summary>
    /// <remarks>
    /// Callers of release 0.10 ignore this key, and would show a value with an unknown one as the
    /// answer itself.
    /// </remarks>
    internal const string Field = "types";

    /// <summary>A TASK.GET whose reply has <c>answers</c> only if all brokers keep them.</summary>
    internal static JsonObject Probe() => new() { ["limit"] = 0, ["answers"] = true };

    /// <summary>The record in a row or a header, if it has the form of one.</summary>
    internal static Answered? From(JsonElement? json)
    {
        try
        {
            return json?.Deserialize(RunJson.Default.WireAnswered)?.ToRecord();
        }
        catch (JsonException) // an answer of an earlier release can have any header
        {
            return null;
        }
    }
}

internal sealed record WireAnswered(string? User, long? TimeMs, string? OnBehalfOf, bool Default)
{
    public Answered ToRecord() =>
        new(User ?? "", Reply.OptionalTime(TimeMs), OnBehalfOf ?? "", Default);
}

internal sealed record WireQuestion(
    string? Id,
    JsonElement? Question,
    string? Agent,
    JsonElement?[]? Choices,
    string? Type,
    JsonElement? Default,
    JsonElement? Sealed,
    long? DeadlineMs,
    string[]? Approvers,
    string? Refusal
)
{
    public TaskQuestion ToQuestion() =>
        new(
            Id ?? "",
            Values.FromJson(Question),
            Agent ?? "",
            [.. (Choices ?? []).Select(Values.FromJson)],
            Type ?? "",
            Values.FromJson(Default),
            Reply.OptionalTime(DeadlineMs)
        )
        {
            Approvers = Approvers ?? [],
            Refusal = Refusal ?? "",
        };

    /// <summary>
    /// The question of a sealed task, without the fields that only the broker vouches for.
    /// </summary>
    public TaskQuestion Opened(object? value, string agent) =>
        ToQuestion() with
        {
            Value = value,
            Agent = agent,
            Choices = [],
            Type = "",
            Default = null,
        };
}
