using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Replays;

namespace Mq9.Runs;

/// <summary>A question of a function: it gets a stored answer, or ends the run.</summary>
/// <remarks><see cref="TaskSnapshot"/> says how the answer reaches the next run.</remarks>
internal sealed class Asking<T>(Run run, object? value, AskOptions options)
{
    private const long RefMax = 1L << 48; // JSON keeps such a number exactly in every language

    private readonly JsonObject? _rules = run.Link.HasTask
        ? options.ForBroker(run.Link.Client.Values, run.Link.IsSealed)
        : throw new TaskFailedException(
            "nobody can answer, because the message was not sent with SubmitAsync"
        );

    private readonly JsonElement _question = run.Link.Client.Values.ToJson(value, "question");

    private Values Values => run.Link.Client.Values;

    private TaskSnapshot Snapshot => run.Owner.Stored;

    private Label Unnamed => CallNames.UnnamedQuestion(run.Secret, _question);

    public async Task<T> AskAsync(CancellationToken cancellation)
    {
        run.BeginWait(nameof(RunningTask.AskAsync));
        if (options.Name is not null)
        {
            CallNames.CheckName(options.Name, "a question");
            run.BecomeDurable();
        }
        while (true)
        {
            var answer =
                SavedAnswer()
                ?? await run.PerformAsync(NewCall(), OutcomeAsync, cancellation)
                    .ConfigureAwait(false);
            if (options.Accepts(Values, answer)) // otherwise the caller gets the question again
            {
                return Converted(answer);
            }
        }
    }

    private Call NewCall()
    {
        var call = run.Describe(
            Kind.Answer,
            options.Name ?? CallNames.Question,
            CallInput.Of(_question)
        );
        (call.Placed, call.Exact) = (options.Name is not null, options.Name is null);
        call.Blind = true; // equal words can concern different things
        return call;
    }

    private async Task<RowValue> OutcomeAsync(OpenCall opened)
    {
        if (!opened.IsNew)
        {
            var stored = await opened.ValueAsync().ConfigureAwait(false);
            return stored.Fits && ProblemOf(stored) is { } problem
                ? await opened.PauseForTypeAsync<RowValue>(problem).ConfigureAwait(false)
                : stored;
        }
        await opened.BeginNewWorkAsync().ConfigureAwait(false);
        if (TakeAnswer(opened.Call) is not { Row.Value: { } answer } asked)
        {
            return await EndRunAsync(opened).ConfigureAwait(false);
        }
        asked.Row = opened.Label.Row(
            Kind.Answer,
            answer with
            {
                Fits = ProblemOf(answer) is null,
            },
            asked.Row.Ref
        );
        await opened
            .EndAtAsync(asked.TimeMs ?? Snapshot.Answered.IndexOf(asked), asked.Row)
            .ConfigureAwait(false);
        return answer;
    }

    private Asked? TakeAnswer(Call call)
    {
        lock (Snapshot.Answered)
        {
            var asked = Snapshot.Answered.Find(each => BelongsTo(each, call));
            asked?.IsUsed = true;
            return asked;
        }
    }

    private bool BelongsTo(Asked asked, Call call)
    {
        var (label, began) = (asked.Row.Label, call.Record!.Began);
        if (asked.IsUsed || asked.IsSaved || label.Name != began.Name)
        {
            return false;
        }
        var hasItsPlace = call.Main && label.Place != 0 && label.Place == began.Place;
        return asked.Call != 0
            ? asked.Call == began.Id
            : label.Key == began.Key || label == Unnamed || hasItsPlace;
    }

    /// <summary>For a function that has saved before it became durable, and does not skip the question.</summary>
    private RowValue? SavedAnswer()
    {
        var bySaved = Snapshot.Answered.ToLookup(each => each.IsSaved);
        var asked = bySaved[true].FirstOrDefault(each => !each.IsUsed && each.Row.Label == Unnamed);
        if (asked is null || options.Name is not null)
        {
            return null;
        }
        var newer = run
            .Store.Rows.Concat(bySaved[false].Select(each => each.Row))
            .Select(InputOf)
            .ToHashSet();
        var isLoop =
            newer.Count == 0 || bySaved[true].Any(each => newer.Contains(InputOf(each.Row)));
        var asksAgain =
            Snapshot.IsRead && (isLoop || run.Dispatcher.With(replay => replay.Position != 0));
        asked.IsUsed = !asksAgain;
        return asksAgain ? null : asked.Row.Value;

        static string InputOf(Row row) => row.Label.Key.Split('.')[0];
    }

    /// <summary>Null if the function gets this answer.</summary>
    private string? ProblemOf(RowValue answer)
    {
        try
        {
            Converted(answer);
            return options.Accepts(Values, answer)
                ? null
                : "the question does not allow its answer";
        }
        catch (TaskFailedException invalid)
        {
            return invalid.Reason;
        }
    }

    /// <summary>Another run would get the same answer, so an answer of the wrong type ends the task.</summary>
    private T Converted(RowValue answer)
    {
        try
        {
            return Values.Convert<T>(answer.ToResult());
        }
        catch (JsonException failure)
        {
            throw new TaskFailedException(
                $"the answer to {_question.GetRawText()} has the wrong type: {failure.Message}"
            );
        }
    }

    private async Task<RowValue> EndRunAsync(OpenCall opened)
    {
        opened.BeginWaiting();
        if (!run.Waits.IsDurable)
        {
            await Task.Delay(Waits.Settle, opened.Cancellation).ConfigureAwait(false); // another branch may begin with a step
            var followsResults =
                !run.Dispatcher.IsSequential
                && run.Writer.Queue.Any(each => each.Row.Kind == Kind.Result);
            if (followsResults || opened.Path is not null) // only a journal can tell whose answer it is
            {
                run.BecomeDurable();
            }
        }
        var wait = new Wait { Question = NewQuestion(opened) };
        return await run
            .Waits.WaitForEndAsync<RowValue>(wait, opened.Cancellation)
            .ConfigureAwait(false);
    }

    /// <summary>A question that another wait has interrupted keeps its deadline.</summary>
    private Asked NewQuestion(OpenCall opened)
    {
        var isDurable = run.Waits.IsDurable;
        var earlier =
            Snapshot.Interrupted is { } open && BelongsTo(open, opened.Call) ? open : null;
        // The record of a run that is not durable has no marks unless it needs them.
        var reference = isDurable ? Random.Shared.NextInt64(1, RefMax) : Snapshot.NextRef;
        var asked = new Asked(_question, opened.Label.Row(Kind.Answer, reference: reference))
        {
            Rules = _rules,
            Call = isDurable ? opened.Call.Id : 0,
            IsOpen = earlier is not null,
        };
        if (isDurable && (long?)_rules?["timeout_ms"] is { } timeoutMs)
        {
            var nowMs = run.Store.NowMs;
            asked.UntilMs = Math.Min(
                nowMs + timeoutMs,
                earlier is { UntilMs: > 0 } ? earlier.UntilMs : long.MaxValue
            );
            _rules!["timeout_ms"] = Math.Max(asked.UntilMs - nowMs, 1);
        }
        return asked;
    }
}
