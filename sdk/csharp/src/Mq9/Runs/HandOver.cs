using System.Text.Json.Nodes;

namespace Mq9.Runs;

/// <summary>Gives a task back to the broker, with what it waits for.</summary>
internal sealed class HandOver(RunningTask task, TaskSnapshot snapshot) : IEnding
{
    /// <summary>Of several questions, the next runs ask the others.</summary>
    public async Task HandOverAsync(Wait[] waits)
    {
        var (run, body) = (task.OwnRun, new JsonObject());
        var asked = waits.Select(wait => wait.Question).FirstOrDefault(question => question is not null);
        var unsent = run.Sends.Unsent();
        if (run.Waits.IsDurable)
        {
            await run.StoreEarlierAsync().ConfigureAwait(false);
            body["steps"] = Wire.List(unsent.Select(each => run.Store.Item(each.Row!)));
            body["wait"] = Wait.Fields(waits, isAsking: asked is not null);
        }
        if (asked is not null)
        {
            body["state"] = Words.Of(TaskState.InputRequired);
            body["event"] = Wire.Raw(asked.Question);
            body["ask"] = asked.Rules;
        }
        body["snapshot"] = asked is not null || snapshot.IsRecord ? snapshot.ForNextRun(asked) : null;
        var sends = Array.ConvertAll(unsent, each => each.Message);
        body["sends"] = Wire.List(await task.Link.EncodeAsync(sends).ConfigureAwait(false));
        await task.Output!.Sender.FlushAsync(task.Link.Stopping).ConfigureAwait(false);
        // The broker can report the end of the lease before it replies to this request, which must not look canceled then.
        await task.Link.UpdateAsync(body, CancellationToken.None).ConfigureAwait(false);
    }

    /// <summary>Other tasks wait for a worker.</summary>
    public async Task<bool> IsInAHurryAsync() => await task.Link.ReadQueueAsync().ConfigureAwait(false) is { Backlog: true };

    public void OnSuspended()
    {
        task.Link.Place.OnSuspended(task.Link.Current);
        if (task.OwnRun.Waits.IsDurable) // the function may wait for something else than its branches
        {
            task.Link.Stop();
        }
    }
}
