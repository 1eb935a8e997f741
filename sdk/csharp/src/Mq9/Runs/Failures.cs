namespace Mq9.Runs;

/// <summary>What functions and their steps throw.</summary>
internal static class Failures
{
    /// <summary>Describes an exception for the broker.</summary>
    public static string Describe(Exception failure) =>
        $"{failure.GetType().Name}: {failure.Message}";

    /// <summary>The exception and its causes.</summary>
    public static IEnumerable<Exception> Chain(Exception? failure) =>
        failure switch
        {
            null => [],
            TaskFailedException { IsOfLastTry: true } => [failure],
            AggregateException group => group.InnerExceptions.SelectMany(Chain).Prepend(failure),
            _ => Chain((failure as TaskFailedException)?.Origin ?? failure.InnerException)
                .Prepend(failure),
        };

    /// <summary>The exception that stands for a group: a final one, or the longest pause if there are no other errors.</summary>
    public static Exception Deciding(this TaskLink link, Exception failure)
    {
        if (
            failure is not AggregateException group
            || group.Flatten().InnerExceptions is not [_, ..] leaves
        )
        {
            return failure;
        }
        if (leaves.All(each => each is RetryLaterException))
        {
            return leaves.Cast<RetryLaterException>().MaxBy(each => each.Delay)!;
        }
        return leaves.FirstOrDefault(link.IsFinal) ?? (leaves is [var only] ? only : group);
    }
}
