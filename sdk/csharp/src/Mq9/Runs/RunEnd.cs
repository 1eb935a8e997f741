using System.Collections.Concurrent;
using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Replays;

namespace Mq9.Runs;

/// <summary>What the end of a function means for its journal: a pause, or calls that run again.</summary>
internal sealed class RunEnd(Run run)
{
    // The exceptions that are the outcomes of calls.
    private readonly ConcurrentDictionary<Exception, Call[]> _thrown = new(
        ReferenceEqualityComparer.Instance
    );

    // The exceptions that steps have thrown without a row, such as a RetryLaterException.
    private readonly ConcurrentDictionary<Exception, bool> _unrecorded = new(
        ReferenceEqualityComparer.Instance
    );

    /// <summary>The run is over, but the worker must still return its message.</summary>
    public RetryLaterException? Release { get; set; }

    public bool IsPaused { get; private set; }

    /// <summary>The function gets this exception because of the errors of these calls.</summary>
    public void OnThrown(Exception failure, IReadOnlyCollection<Call> calls) =>
        _thrown.AddOrUpdate(failure, _ => [.. calls], (_, earlier) => [.. earlier, .. calls]);

    public void OnUnrecorded(Exception failure)
    {
        foreach (var each in Failures.Chain(failure))
        {
            _unrecorded[each] = true;
        }
    }

    /// <summary>The calls whose errors have caused this exception.</summary>
    public List<Call> CallsBehind(Exception failure) =>
        [.. Failures.Chain(failure).SelectMany(each => _thrown.GetValueOrDefault(each) ?? [])];

    /// <summary>A snapshot has replaced the calls so far.</summary>
    public void Forget() => _thrown.Clear();

    /// <summary>The function has ended. Throws a TaskFailedException if each attempt would end with this failure.</summary>
    public async Task CloseJournalAsync(Exception? failure)
    {
        var mismatch = MismatchAfter(failure);
        await run.Writer.FlushAsync().ConfigureAwait(false);
        if (mismatch is not null)
        {
            await PauseAsync(mismatch).ConfigureAwait(false);
        }
        else if (failure is not null)
        {
            await RecordFailureAsync(failure).ConfigureAwait(false);
        }
    }

    /// <summary>Why the task pauses, although its function has returned or thrown.</summary>
    public MismatchException? MismatchAfter(Exception? failure)
    {
        if (failure is null)
        {
            run.Dispatcher.Apply(replay => replay.Complete());
            return run.Dispatcher.Mismatch;
        }
        return run.Dispatcher.Mismatch
            ?? run.Dispatcher.With(replay =>
            {
                var isNew =
                    !run.HasNewWork
                    && replay.IsBehind()
                    && (run.Owner.IsChecking || BlamesRelease(replay, failure));
                return isNew
                    ? new MismatchException(
                        Difference.Raised,
                        replay.Missing(),
                        null,
                        Failures.Describe(failure)
                    )
                    : null;
            });
    }

    public async Task PauseAsync(MismatchException mismatch)
    {
        var link = run.Link;
        if (link.MissingKey is not null) // a worker of the same version can have the key
        {
            (Release, IsPaused) = (new(), true);
            return;
        }
        link.Client.Log.Error($"a task of {link.Address} is paused: {mismatch.Message}");
        var fields = new JsonObject
        {
            ["reason"] = mismatch.Reason + (mismatch.Token is null ? "" : MismatchException.Advice),
            ["call"] = mismatch.Token,
            ["expected"] = mismatch.Expected,
            ["actual"] = Wire.Reason(
                link.IsSealed ? mismatch.Actual : mismatch.Actual + mismatch.Detail
            ),
        };
        await link.SendUpdateAsync(
                new() { ["pause"] = fields.WithoutNulls(), ["raised"] = false },
                stored: null,
                files: null,
                CancellationToken.None
            )
            .ConfigureAwait(false);
        Release = null;
        IsPaused = true;
    }

    private static bool IsBug(Exception failure) =>
        failure
            is NullReferenceException
                or InvalidCastException
                or ArgumentException
                or IndexOutOfRangeException
                or KeyNotFoundException
                or ArithmeticException
                or FormatException
                or JsonException
                or NotImplementedException
                or NotSupportedException
                or MissingMemberException
                or TypeLoadException;

    /// <summary>Another error can come from IO outside steps, and pass.</summary>
    private bool BlamesRelease(Replay replay, Exception failure)
    {
        var isSuspect = run.Link.Place.IsStrict || run.Link.Place.Version != replay.Journal.Version;
        var wasHandled = CallsBehind(failure) is [_, ..] && replay.Missing() is not null;
        return wasHandled
            || Failures
                .Chain(failure)
                .Any(each =>
                    each is TaskFailedException ? isSuspect : IsBug(each) || run.Link.IsFinal(each)
                );
    }

    /// <summary>Lets the calls run again whose errors have ended the attempt.</summary>
    private async Task RecordFailureAsync(Exception failure)
    {
        var causes = CallsBehind(failure);

        // If a step has thrown the RetryLaterException, that step is the reason, and no error.
        var defers = Failures
            .Chain(failure)
            .Any(each => each is RetryLaterException && !_unrecorded.ContainsKey(each));
        var again = run.Dispatcher.With(replay => replay.Fail(causes, defers));
        var attempt = run.Link.Current.Attempt;
        if (run.Dispatcher.With(replay => replay.RetryNotice(again, defers, attempt)) is { } notice)
        {
            run.Dispatcher.Warn(notice.Name, notice.Code, notice.Text);
        }
        var mayDiffer = run.Dispatcher.With(replay =>
            again.Exists(causes.Contains) || replay.Missing() is not null
        );
        await run.FlushAsync().ConfigureAwait(false);
        var reason = run.Link.Deciding(failure);
        if (
            causes is [var call, ..]
            && !mayDiffer
            && reason is not (TaskFailedException or RetryLaterException)
        )
        {
            var advice = call.Kind == Kind.Step ? "give the step Attempts" : "call it in a loop";
            // The advice must fit into a reason.
            var cause = string.Concat(Failures.Describe(reason).EnumerateRunes().Take(200));
            var text =
                $"{cause}; the function has reacted to this error of \"{call.Name}\", so it is final";
            throw new TaskFailedException($"{text}. To retry before catch or finally, {advice}")
            {
                Origin = failure,
                IsDeliberate = false,
            };
        }
    }
}
