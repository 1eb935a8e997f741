using System.Text.Json.Nodes;
using Mq9.Forms;

namespace Mq9.Runs;

/// <summary>Gives a task back to the broker, with what it waits for. Or it is paused, or goes to another worker.</summary>
internal sealed class HandOver(RunningTask task, TaskSnapshot snapshot) : IEnding
{
    private static readonly TimeSpan UpgradePause = TimeSpan.FromSeconds(30);

    public async Task HandOverAsync(Wait[] waits)
    {
        var run = task.OwnRun;
        if (run.Dispatcher.Mismatch is { } mismatch)
        {
            await run.Ending.PauseAsync(mismatch).ConfigureAwait(false);
            return;
        }
        if (!run.Waits.IsUrgent)
        {
            NativeTimeouts.Report(run);
        }
        await run.FlushAsync().ConfigureAwait(false);
        if (run.Waits.IsUrgent)
        {
            run.Ending.Release = new(TimeSpan.Zero, "its worker shuts down");
            return;
        }

        // An older broker would ignore the approvers, and let anybody answer.
        var hasApprovers = Wait.FirstQuestion(waits)?.Question?.Rules?["approvers"] is not null;
        if (hasApprovers && !await task.Link.EnforcesApproversAsync().ConfigureAwait(false))
        {
            const string Reason = "questions with approvers need the newest release on all brokers";
            task.Link.Client.Log.Warning($"a task of {task.Link.Address} waits: {Reason}");
            run.Ending.Release = new(UpgradePause, Reason);
            return;
        }
        await SuspendAsync(run, waits).ConfigureAwait(false);
    }

    private async Task SuspendAsync(Run run, Wait[] waits)
    {
        var (asked, body) = (Wait.FirstQuestion(waits)?.Question, new JsonObject());
        var unsent = run.Sends.Unsent();
        if (run.Waits.IsDurable)
        {
            body["steps"] = Wire.List(unsent.Select(each => run.Store.Item(each.Row)));
            body["wait"] = Wait.Fields(waits);
        }
        if (asked is not null)
        {
            body["state"] = Words.Of(TaskState.InputRequired);
            body["event"] = Wire.Raw(asked.Question);
            body["ask"] = asked.Rules;

            // A JavaScript caller of release 0.7 cannot answer a sealed question that has a key.
            // The key matters only if another wait can resume the task while the question is open.
            var canBeInterrupted = body["wait"] is not null || snapshot.Interrupted is not null;
            if (asked.Call != 0 && (canBeInterrupted || !task.Link.IsSealed))
            {
                body["question_key"] = asked.Key(run.Store.Round);
            }
        }
        body["snapshot"] =
            asked is not null || snapshot.IsRecord ? snapshot.ForNextRun(asked) : null;
        var sends = Array.ConvertAll(unsent, each => each.Message);
        body["sends"] = Wire.List(await task.Link.EncodeAsync(sends).ConfigureAwait(false));
        await task.Output!.Sender.FlushAsync(task.Link.Stopping).ConfigureAwait(false);
        // The broker can report the end of the lease before it replies to this request, which must not look canceled then.
        await task
            .Link.UpdateAsync(body, CancellationToken.None, sealedId: asked?.SealedId)
            .ConfigureAwait(false);
    }

    /// <summary>Other tasks wait for a worker.</summary>
    public async Task<bool> IsInAHurryAsync() =>
        await task.Link.ReadQueueAsync().ConfigureAwait(false) is { Backlog: true };

    public void OnSuspended()
    {
        if (task.Release is null)
        {
            task.Link.Place.OnSuspended(task.Link.Current);
        }
        if (task.OwnRun.Waits.IsDurable) // the function may wait for something else than its branches
        {
            task.Link.Stop();
        }
    }
}
