namespace Mq9.Runs;

/// <summary>Decides before each step whether a draining worker hands its task over.</summary>
/// <remarks>
/// A step that the end of the worker interrupts runs twice, so the task goes to a successor as soon
/// as there is one. Without a successor it would stay half done, so the worker continues while the
/// next step can be expected to end in time.
/// </remarks>
internal sealed class Draining(Run run)
{
    /// <summary>How long a drain without a deadline begins steps.</summary>
    public static readonly TimeSpan DefaultTime = TimeSpan.FromSeconds(30);

    // One long step says little about steps with other names.
    private static readonly TimeSpan OtherStepMax = TimeSpan.FromSeconds(10);
    private static readonly TimeSpan Reserve = TimeSpan.FromSeconds(1); // to store the result

    private readonly Lock _gate = new();
    private (TimeSpan Duration, string Name) _longest = (TimeSpan.Zero, "");

    public void OnStepEnded(string name, TimeSpan duration)
    {
        lock (_gate)
        {
            _longest = duration > _longest.Duration ? (duration, name) : _longest;
        }
    }

    public async ValueTask<bool> MustHandOverAsync(string step)
    {
        if (!run.Link.Place.IsDraining)
        {
            return false;
        }
        if (LacksTime(step))
        {
            return true;
        }
        using var work = await run.Waits.BeginWorkAsync().ConfigureAwait(false);
        var reply = await run.Link.ReadQueueAsync().ConfigureAwait(false);

        // If the broker does not reply, a hand-over is safe: it repeats no step.
        return reply?.Successor != false || LacksTime(step);
    }

    private bool LacksTime(string step)
    {
        lock (_gate)
        {
            var (longest, name) = _longest;
            var expected = name == step ? longest : Clock.Min(longest, OtherStepMax);
            return run.Link.Place.DrainTimeLeft < expected + Reserve;
        }
    }
}
