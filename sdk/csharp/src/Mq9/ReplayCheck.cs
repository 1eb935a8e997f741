using Mq9.Runs;
using Mq9.Sealing;

namespace Mq9;

/// <summary>What a replay check has found for one task.</summary>
/// <param name="Task">Its id.</param>
/// <param name="Problem">Why it would pause, or an empty text.</param>
/// <param name="Warnings">The differences with which it would continue.</param>
public sealed record ReplayReport(string Task, string Problem, IReadOnlyList<string> Warnings);

public sealed partial class Mq9Client
{
    /// <summary>Replays the open tasks of a mailbox against a function, for example before a release.</summary>
    /// <remarks>It executes no step and changes no task, but the code between the steps runs.</remarks>
    /// <returns>A report for each task with steps.</returns>
    /// <seealso cref="ConsumeOptions.Strict"/>
    public async Task<IReadOnlyList<ReplayReport>> CheckReplayAsync(
        string mailAddress,
        Func<RunningTask, CancellationToken, Task> function,
        bool strict = false,
        CancellationToken cancellationToken = default
    )
    {
        var address = await VerifyAsync(mailAddress, cancellationToken).ConfigureAwait(false);
        await OpenWithKeyAsync(address, cancellationToken).ConfigureAwait(false);
        var check = new ReplayCheck(
            this,
            address,
            (task, stop) => function(task, stop).WithoutResultAsync(),
            strict
        );
        return await check.RunAsync(cancellationToken).ConfigureAwait(false);
    }
}

/// <summary>Stands for the worker of the tasks that it replays.</summary>
internal sealed class ReplayCheck(
    Mq9Client client,
    string address,
    WorkFunction function,
    bool isStrict
) : IWorkplace
{
    private const int Concurrency = 16;

    private static readonly TimeSpan ReplayMax = TimeSpan.FromMinutes(2); // of one task

    public Mq9Client Client => client;

    public string MailAddress => address;

    public bool YieldsPlace => false;

    public TimeSpan Linger => TimeSpan.Zero;

    public int InlineBytesMax => int.MaxValue;

    public bool IsStrict => isStrict;

    public Lease? LeaseOf(Message message) =>
        new(address, Consumer.DefaultGroup, "", Lease.DefaultLength, (_, _) => { });

    public void AddWorker() { }

    public void OnSuspended(Message message) { }

    public async Task<List<ReplayReport>> RunAsync(CancellationToken cancellation)
    {
        List<string> ids = [];
        string? after = null;
        do
        {
            var page = await client
                .TaskListAsync(address, new() { Open = true, After = after }, cancellation)
                .ConfigureAwait(false);
            ids.AddRange(page.Tasks.Select(each => each.Id));
            after = page.Next;
        } while (after is not null);
        List<ReplayReport> reports = [];
        foreach (var batch in ids.Distinct().Chunk(Concurrency))
        {
            var found = await Task.WhenAll(batch.Select(id => CheckAsync(id, cancellation)))
                .ConfigureAwait(false);
            reports.AddRange(found.OfType<ReplayReport>());
        }
        return reports;
    }

    /// <summary>Replays one task. Returns null if the task has nothing to replay.</summary>
    private async Task<ReplayReport?> CheckAsync(string id, CancellationToken cancellation)
    {
        var name = TaskId.Parse(id, "a task").Name;
        try
        {
            var command = new Command(
                "TASK.GET",
                new() { ["limit"] = 0, ["details"] = true },
                address,
                name
            );
            var details = await client
                .CallAsync(command, WireJson.Default.TaskReply, cancellation)
                .ConfigureAwait(false);
            if (
                details is not { Steps: > 0, Input: { } input }
                || input.SenderHeaders().ContainsKey(Cleanup.Header)
            )
            {
                return null;
            }
            var message = (input with { MsgId = 0, Task = id }).ToMessage(client);
            client.Sealer.OpenMessage(message, address, hasGroup: true);
            MessageContext.Take(message);
            return Sealer.Refusal(message, false) is { } refusal
                ? new(id, refusal, [])
                : await ReplayAsync(new(this, message), cancellation).ConfigureAwait(false);
        }
        catch (NotFoundException) // it was deleted meanwhile
        {
            return null;
        }
    }

    private async Task<ReplayReport> ReplayAsync(RunningTask task, CancellationToken cancellation)
    {
        var link = task.Link;
        using var stopping = cancellation.Register(link.Stop);
        var store = await new StepStore(link, link.Name).LoadAsync().ConfigureAwait(false);
        if (store.Rows.TrueForAll(row => row is { Label.Key: "", Order: [] }))
        {
            throw Errors.InvalidRequest(
                "a replay needs the values of steps: use the agent key, or the grant `receive`"
            );
        }
        var command = new Command("TASK.STEPS", new() { ["limit"] = 1, ["snapshot"] = true });
        var reply = await link.ReadAsync(
                command,
                link.Name,
                RunJson.Default.StepsReply,
                cancellation
            )
            .ConfigureAwait(false);
        await task
            .Stored.LoadAsync(reply.Snapshot, reply.SnapshotObject, isContinued: true)
            .ConfigureAwait(false);
        task.Stored.ForgetAnswersIn(store);
        var replay = new Cleanup(task, store, task.Stored.Floor);
        try
        {
            var checking = Task.Run(() => task.CheckAsync(replay, function), cancellation);
            var mismatch = await checking.WaitAsync(ReplayMax, cancellation).ConfigureAwait(false);
            return new(
                task.Id,
                mismatch?.Message + mismatch?.Detail,
                [.. replay.Collecting.Dispatcher.Warnings]
            );
        }
        catch (TimeoutException)
        {
            return new(task.Id, $"the replay has not ended in {ReplayMax}", []);
        }
        finally
        {
            link.HasEnded = true;
            link.Stop();
        }
    }
}
