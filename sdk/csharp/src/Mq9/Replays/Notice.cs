using Mq9.Runs;

namespace Mq9.Replays;

/// <summary>A place where a function has left the contract of replay, with its safe form.</summary>
/// <remarks>
/// It becomes a <c>warning</c> row. Unlike a mismatch, it changes no outcome and pauses no worker.
/// </remarks>
internal sealed record Notice(string Name, string Code, string Text)
{
    // A function may catch a final error and go on, so only this many idle runs report it.
    private const int IdleRuns = 5;

    /// <summary>Reports the first call after an error or a cancellation that runs again.</summary>
    public static Notice? OfReaction(List<Call> calls, List<Call> again)
    {
        // The end of a sleep stays in the journal, so a timeout cancels its block again.
        var expiries = calls
            .Where(each => each.Kind == Kind.Sleep)
            .Select(each => each.Record?.Ended?.At)
            .ToHashSet();
        var takenBack = again.Where(IsTakenBack).ToHashSet();
        foreach (var call in calls.Where(IsOfProgram))
        {
            if (call.Follows is { } failed && takenBack.Contains(failed))
            {
                var text =
                    $"{call.Kind} \"{call.Name}\" has followed an error or a cancellation of "
                    + $"\"{failed.Name}\", which a retry takes back: give the failing step "
                    + "Attempts, or clean up with OnAbortAsync";
                return new(call.Name, "reaction", text);
            }
        }
        return null;

        bool IsTakenBack(Call call) =>
            call.Record!.Dropped is { } dropped
                ? !call.IsDecision && !expiries.Contains(dropped.After)
                : HasRepeatableError(call);
    }

    /// <summary>Reports the last error that a delay keeps, if the run has only replayed.</summary>
    /// <remarks>If that error is the reason for the delay, each further run ends alike.</remarks>
    public static Notice? OfKeptError(
        List<Call> calls,
        List<Call> again,
        long lastRecorded,
        int attempt
    )
    {
        var nextRunDiffers = calls.Where(IsOfProgram).Any(IsNew) || again.Any(HasRepeatableError);
        if (nextRunDiffers)
        {
            return null;
        }
        if (calls.LastOrDefault(HasRepeatableError) is not { } kept)
        {
            return OfFinalError(again.FindAll(each => each.HasError))
                ?? OfIdleRuns(calls.FindAll(IsOfProgram), attempt);
        }
        var text =
            $"RetryLaterException does not repeat {kept.Kind} \"{kept.Name}\", because a later "
            + "call has succeeded: to repeat it, pass its error as the inner exception";
        return new(kept.Name, "kept error", text);

        bool IsNew(Call call) => call.Record!.Ended?.At > lastRecorded;
    }

    /// <summary>Reports the last step that a delay asks for in vain.</summary>
    private static Notice? OfFinalError(List<Call> failed)
    {
        if (failed.FindLast(each => each is { Kind: Kind.Step, IsDecision: false }) is not { } step)
        {
            return null;
        }
        var text =
            $"RetryLaterException does not repeat step \"{step.Name}\", because its failure is "
            + "final: to repeat it, throw the exception inside the step, or give it more Attempts";
        return new(step.Name, "kept error", text);
    }

    /// <summary>Reports the last final error, after several runs without a new call.</summary>
    private static Notice? OfIdleRuns(List<Call> calls, int attempt)
    {
        var failed = calls.FindLast(each =>
            each is { Kind: Kind.Step or Kind.Result, IsDecision: false, HasError: true }
        );
        if (failed is null || calls.Any(each => attempt - each.Record!.Attempt < IdleRuns))
        {
            return null;
        }
        var text =
            $"RetryLaterException does not repeat \"{failed.Name}\", because its failure is "
            + "final: to try again, call it in a loop";
        return new(failed.Name, "kept error", text);
    }

    /// <summary>Whether a call has a record, and is no decision that a form makes itself.</summary>
    private static bool IsOfProgram(Call call) =>
        call.Record is not null && call is not { IsDecision: true, Keyed: true };

    /// <summary>Whether a further attempt can take back the error, without an operator.</summary>
    private static bool HasRepeatableError(Call call) =>
        call is { HasError: true, IsDecision: false, Record.Ended.Final: false };
}
