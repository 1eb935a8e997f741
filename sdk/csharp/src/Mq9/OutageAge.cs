namespace Mq9;

/// <summary>For how long the waiting calls of a client have been failing at their limits.</summary>
/// <remarks>
/// The state of the connection does not show that a broker refuses requests, or loses each new link.
/// </remarks>
internal sealed class OutageAge
{
    private readonly Lock _gate = new();
    private TimeSpan _first;
    private TimeSpan? _last;

    /// <summary>Takes the failure of a call with this start, and returns the age of the outage.</summary>
    /// <remarks>An outage has ended if no call has failed in the gap before the start.</remarks>
    public TimeSpan OnFailure(TimeSpan start, TimeSpan gap)
    {
        lock (_gate)
        {
            var now = Clock.Now;
            if (_last is not { } last || start - last >= gap)
            {
                _first = now;
            }
            _last = now;
            return now - _first + Mq9Client.LastReply;
        }
    }
}
