using System.Text.Json;
using System.Text.Json.Nodes;

namespace Mq9.Runs;

/// <summary>A question of a function: it gets a stored answer, or ends the run.</summary>
/// <remarks><see cref="TaskSnapshot"/> says how the answer reaches the next run.</remarks>
internal sealed class Asking(Run run, TaskSnapshot snapshot)
{
    private const long RefMax = 1L << 48; // JSON keeps such a number exactly in every language

    private Values Values => run.Link.Client.Values;

    public async Task<T> AskAsync<T>(object? value, AskOptions options, CancellationToken cancellation)
    {
        if (!run.Link.HasTask)
        {
            throw new TaskFailedException("nobody can answer, because the message was not sent with SubmitAsync");
        }
        var rules = options.ForBroker(Values, run.Link.IsSealed);
        var question = Values.ToJson(value, "question");
        run.BeginWait(nameof(RunningTask.AskAsync));
        var call = CallOf(question, options.Name);
        while (await run.FindAsync(Kind.Answer, call).ConfigureAwait(false) is { } row)
        {
            using var work = await run.Waits.BeginWorkAsync().ConfigureAwait(false);
            var answer = await run.ValueAsync(row).ConfigureAwait(false);
            await run.StoreEarlierAsync().ConfigureAwait(false);
            if (options.Accepts(Values, answer)) // otherwise the caller gets the question again
            {
                return Converted<T>(question, answer);
            }
        }
        if (!run.Waits.IsDurable) // a branch beside this one may begin with a step
        {
            await Task.Delay(Waits.Settle, cancellation).ConfigureAwait(false);
        }
        await run.BeginNewWorkAsync(cancellation).ConfigureAwait(false);
        var wait = new Wait { Question = NewQuestion(question, call, rules) };
        return await run.Waits.WaitForEndAsync<T>(wait, cancellation).ConfigureAwait(false);
    }

    private Call CallOf(JsonElement question, string? name)
    {
        if (name is null)
        {
            return History.UnnamedQuestion(run.Link.First.SealedId, question);
        }
        History.CheckName(name, "a question");
        run.Waits.BecomeDurable();
        return run.History.Count(Kind.Answer, name, CallInput.Of(question), hasPlace: true);
    }

    /// <summary>Another run would get the same answer, so an answer of the wrong type ends the task.</summary>
    private T Converted<T>(JsonElement question, RowValue answer)
    {
        try
        {
            return Values.Convert<T>(answer.ToResult());
        }
        catch (JsonException failure)
        {
            throw new TaskFailedException($"the answer to {question.GetRawText()} has the wrong type: {failure.Message}");
        }
    }

    /// <summary>A question that another wait has interrupted keeps its deadline.</summary>
    private Asked NewQuestion(JsonElement question, Call call, JsonObject? rules)
    {
        var (isDurable, untilMs) = (run.Waits.IsDurable, 0L);
        // The record of a run that is not durable has no marks unless it needs them.
        var reference = isDurable ? Random.Shared.NextInt64(1, RefMax) : snapshot.NextRef;
        if (isDurable && (long?)rules?["timeout_ms"] is { } timeoutMs)
        {
            var nowMs = run.Store.NowMs;
            untilMs = Math.Min(nowMs + timeoutMs, snapshot.EarlierDeadlineMs(call.Name) ?? long.MaxValue);
            rules!["timeout_ms"] = Math.Max(untilMs - nowMs, 1);
        }
        return new(question, call.Row(Kind.Answer, reference: reference), untilMs, rules);
    }
}
