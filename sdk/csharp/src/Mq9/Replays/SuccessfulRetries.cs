namespace Mq9.Replays;

/// <summary>
/// Finds the outcomes that are older than the successful retry of an earlier call. No IO.
/// </summary>
/// <remarks>
/// Such an outcome can belong to a fallback that no run enters again. A newer one cannot, even if
/// its call has taken the record of a fallback that had failed. Each retry counts in its scope, and
/// in scope 0.
/// </remarks>
internal sealed class SuccessfulRetries
{
    private readonly long _lastRecorded;

    // The records whose outcomes are older than a retry of an earlier run.
    private readonly HashSet<Recorded> _outdated = [];

    // By scope: the first call among the retries of this run.
    private readonly Dictionary<long, long> _firstIds = [];

    public SuccessfulRetries(Journal journal)
    {
        _lastRecorded = journal.Last;
        Dictionary<long, long> latestEnds = [];
        foreach (var record in journal.Records)
        {
            if (record.Ended is not { } ended)
            {
                continue;
            }
            if (ended.At < latestEnds.GetValueOrDefault(record.Scope))
            {
                _outdated.Add(record);
            }
            if (record.WasVoided && record.HasSucceeded)
            {
                // A canceled call can have an outcome from before its void.
                var end = Math.Max(ended.At, record.VoidedAt);
                foreach (var scope in ScopesOf(record))
                {
                    latestEnds[scope] = Math.Max(latestEnds.GetValueOrDefault(scope), end);
                }
            }
        }
    }

    /// <summary>Notes a success of this run. One of an earlier run changes nothing.</summary>
    public void OnSucceeded(Recorded record)
    {
        if (!record.WasVoided || record.Ended is not { } ended || ended.At <= _lastRecorded)
        {
            return;
        }
        foreach (var scope in ScopesOf(record))
        {
            _firstIds[scope] = Math.Min(_firstIds.GetValueOrDefault(scope, record.Id), record.Id);
        }
    }

    /// <summary>
    /// Whether a retry of an earlier call has succeeded after this unclaimed record's outcome.
    /// </summary>
    public bool HasEndedBeforeRetry(Recorded record)
    {
        var firstId = _firstIds.GetValueOrDefault(record.Scope, record.Id);
        return _outdated.Contains(record) || (record.Ended is not null && firstId < record.Id);
    }

    private static long[] ScopesOf(Recorded record) => [record.Scope, 0];
}
