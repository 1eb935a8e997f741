using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Replays;
using Mq9.Sealing;

namespace Mq9.Runs;

/// <summary>A question of a function: it gets a stored answer, or ends the run.</summary>
/// <remarks>
/// The first run that reads an answer judges it, and stores its verdict. Later runs follow the
/// verdict, even if their code would judge differently: the task may have acted on an accepted
/// answer, and has ignored a rejected one. <see cref="TaskSnapshot"/> says how the answer reaches
/// the next run.
/// </remarks>
internal sealed class Asking<T>(Run run, object? value, AskOptions options)
{
    private const long RefMax = 1L << 48; // JSON keeps such a number exactly in every language

    private JsonObject? _rules = run.Link.HasTask
        ? options.ForBroker(run.Link.Client.Values, run.Link.IsSealed)
        : throw new TaskFailedException(
            "nobody can answer, because the message was not sent with SubmitAsync"
        );

    private readonly JsonElement _question = QuestionOf(run, value, options.Name);

    private Values Values => run.Link.Client.Values;

    private Answers<T> Answers => field ??= new(Values, options, _question);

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

            // Release 0.6 has stored no verdict, and 0.10 none for an answer of the wrong type.
            if (answer.Fits ?? options.Accepts(Values, answer))
            {
                var result = Answers.Converted(answer);
                var record = Answered.From(answer.Answered) ?? new("", null, "", answer.Default);
                run.Owner.OnAnswered(options.Name, record);
                return result;
            }

            // The reason would show a sealed answer to the broker.
            var refusal = run.Link.IsSealed ? Answers<T>.Unfit : Answers.RefusalOf(answer);
            (_rules ??= [])["refusal"] = Wire.Reason(refusal);
        }
    }

    /// <summary>The JSON of a question. One that release 0.10 has asked keeps its form.</summary>
    private static JsonElement QuestionOf(Run run, object? value, string? name)
    {
        var (values, snapshot) = (run.Link.Client.Values, run.Owner.Stored);
        var question = values.ToJson(value, "question");
        if (!JsonEdits.IsContainer(question))
        {
            return question;
        }
        var literal = values.Literal.ToJson(value, "question");
        var wasAsked =
            snapshot
                .Answered.Append(snapshot.Interrupted)
                .Any(each => each is not null && JsonElement.DeepEquals(each.Question, literal))
            || run.HasRecordOf(Kind.Answer, name ?? CallNames.Question, CallInput.Of(literal));
        return wasAsked ? literal : question;
    }

    private Call NewCall()
    {
        var input = CallInput.Of(_question);
        var call = run.Describe(Kind.Answer, options.Name ?? CallNames.Question, input);
        call.Args = CallArguments.Of(run.Secret, "question", input);
        call.Placed = options.Name is not null;
        call.Exact = options.IsExact || options.Name is null;
        call.IsBare = true; // equal words can concern different things
        return call;
    }

    private async Task<RowValue> OutcomeAsync(OpenCall opened)
    {
        if (!opened.IsNew)
        {
            var stored = await opened.ValueAsync().ConfigureAwait(false);
            return stored.Fits == true && Answers.ProblemOf(stored) is { } problem
                ? await opened.PauseForTypeAsync<RowValue>(problem).ConfigureAwait(false)
                : stored;
        }
        await opened.BeginNewWorkAsync().ConfigureAwait(false);
        if (TakeAnswer(opened.Call) is not { } asked)
        {
            return await EndRunAsync(opened).ConfigureAwait(false);
        }
        var answer = Judged(asked);
        var isFirstRead = asked.IsUnread; // without a journal, each later run takes it again
        (asked.Row, asked.IsUnread) = (opened.Label.Row(Kind.Answer, answer, asked.Row.Ref), false);
        await opened
            .EndAtAsync(asked.TimeMs ?? Snapshot.Answered.IndexOf(asked), asked.Row)
            .ConfigureAwait(false);
        if (isFirstRead)
        {
            opened.TraceWait("answer", options.Name);
        }
        return answer;
    }

    /// <summary>The value of an answer from the snapshot, with its verdict.</summary>
    private RowValue Judged(Asked asked)
    {
        var answer = asked.Row.Value!;
        if (answer.Fits == false)
        {
            return answer;
        }
        if (asked.IsUnread && !answer.Default)
        {
            return Answers.Judged(answer);
        }
        var isConvertible = Answers.ProblemOf(answer) is null;

        // A default is never refused, or the question would reopen for ever. One of the wrong type
        // has no verdict, so that each run gets the error of its conversion.
        if (answer.Default)
        {
            return answer with { Fits = isConvertible ? true : null };
        }

        // Release 0.7 has marked no rejection in a snapshot, but has asked the question again.
        var isAllowed = !asked.IsRepeated || options.Accepts(Values, answer);
        return answer with { Fits = isAllowed && isConvertible };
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

    /// <summary>
    /// Returns the answer in the snapshot, for a function that has saved before it became durable,
    /// and does not skip the question.
    /// </summary>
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
        return asksAgain ? null : Judged(asked);

        static string InputOf(Row row) => row.Label.Key.Split('.')[0];
    }

    private async Task<RowValue> EndRunAsync(OpenCall opened)
    {
        opened.BeginWaiting();
        if (!run.Waits.IsDurable)
        {
            await Task.Delay(Waits.Settle, opened.Cancellation).ConfigureAwait(false); // another branch may begin with a step

            // Another branch can end the wait, or decide what the question is. Only a journal keeps
            // the question open meanwhile, and records which of the two was first.
            if (!run.Dispatcher.IsSequential || run.Dispatcher.With(each => each.Open.Count > 1))
            {
                run.BecomeDurable();
            }
        }
        if (!run.Waits.IsDurable && HasVaryingText())
        {
            var advice = "its text differs in each run: make it in a step";
            run.Dispatcher.Apply(_ =>
                throw new MismatchException(Difference.Changed, null, opened.Call, advice)
            );
            return await run.Waits.HaltAsync<RowValue>().ConfigureAwait(false);
        }
        var wait = new Wait { Question = NewQuestion(opened) };
        return await run
            .Waits.WaitForEndAsync<RowValue>(wait, opened.Cancellation)
            .ConfigureAwait(false);
    }

    /// <summary>
    /// The gate for a run without a journal: after two unused answers, none will fit.
    /// </summary>
    /// <remarks>A function that has read its snapshot can leave answers unused.</remarks>
    private bool HasVaryingText() =>
        !Snapshot.IsRead && Snapshot.Answered.Count(each => !each.IsUsed && !each.IsSaved) > 1;

    /// <summary>A question that another wait has interrupted keeps its deadline and id.</summary>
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
        if (run.Link.IsSealed)
        {
            // A sealed answer names the envelope of its question, and must fit no other question.
            var isSame = earlier is not null && JsonElement.DeepEquals(earlier.Question, _question);
            asked.SealedId = isSame ? earlier!.SealedId : Head.NewId();
        }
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
