using System.Text.Json;

namespace Mq9.Runs;

/// <summary>A child as its parent has it: the run can end while it waits for the result, and a row keeps the result.</summary>
/// <param name="run">That of the parent.</param>
/// <param name="call">For the row of its result; null if it needs none.</param>
/// <param name="receipt">The reply to TASK.SUBMIT, if this run has sent one.</param>
/// <param name="outcome">The value of that row, if an earlier run has stored it.</param>
internal sealed class Subtask(Run run, Call? call, RunReply? receipt, RowValue? outcome)
{
    private bool _hasRow;

    /// <summary>False if the task has only a result.</summary>
    public bool HasOutput => !run.IsCollecting;

    /// <summary>The run does not end meanwhile, because its task would not continue for a part or a file.</summary>
    public async ValueTask<IDisposable?> BeginReadingAsync() =>
        run.Link.HasEnded ? null : await run.Waits.BeginWorkAsync().ConfigureAwait(false);

    /// <summary>Throws a <see cref="TaskFailedException"/> if the task has no result.</summary>
    public async Task<Mq9TaskStatus> WaitCompletedAsync(Mq9Task task, TimeSpan? timeout, CancellationToken cancellation)
    {
        if (outcome is { Result.ValueKind: not JsonValueKind.Undefined })
        {
            return new(task.Id, TaskState.Completed, 0, 0, default, default, null, "", "", outcome.ToResult());
        }
        if (outcome?.Reason is not null)
        {
            throw outcome.ToFailure();
        }
        if (run.Link.HasEnded)
        {
            return await task.FollowAsync(timeout, cancellation).ConfigureAwait(false);
        }
        Mq9TaskStatus status;
        try
        {
            status = await WaitForEndAsync(task, timeout, cancellation).ConfigureAwait(false);
        }
        catch (TaskFailedException failure)
        {
            await RecordAsync(task, RowValue.Of(failure), Words.Of(failure.State)).ConfigureAwait(false);
            throw;
        }
        var isPlain = !status.ResultFiles && !status.ResultObject; // others stay with the child
        var value = isPlain ? RowValue.Of(Values.Default, status.Result, "result") : new();
        await RecordAsync(task, value, error: null).ConfigureAwait(false);
        return status;
    }

    private async Task<Mq9TaskStatus> WaitForEndAsync(Mq9Task task, TimeSpan? timeout, CancellationToken cancellation)
    {
        var wait = new Wait { Child = Wire.Optional(receipt?.Node) };
        if (run.IsCollecting && outcome is null)
        {
            return await run.Waits.WaitForEndAsync<Mq9TaskStatus>(wait, cancellation).ConfigureAwait(false);
        }
        var needsWorker = timeout is not null || run.Step is not null || wait.Child is null;
        var isWork = needsWorker || await HasEndedAsync(task, cancellation).ConfigureAwait(false);
        using var work = isWork ? await run.Waits.BeginWorkAsync().ConfigureAwait(false) : null;
        return await run.Waits.WaitAsync(wait, end => task.FollowAsync(timeout, end), cancellation).ConfigureAwait(false);
    }

    /// <summary>On a slow connection, each run would otherwise end before it has the result of a child that has ended.</summary>
    private async Task<bool> HasEndedAsync(Mq9Task task, CancellationToken cancellation)
    {
        if (receipt is not { Duplicate: true } || !run.Waits.IsDurable)
        {
            return false;
        }
        using var work = await run.Waits.BeginWorkAsync().ConfigureAwait(false);
        return (await task.CurrentAsync(cancellation).ConfigureAwait(false)).ToStatus(task.Id).HasEnded;
    }

    private async Task RecordAsync(Mq9Task task, RowValue value, string? error)
    {
        if (call is not null && !Interlocked.Exchange(ref _hasRow, true))
        {
            var isSecret = task.IsSealed && !run.Link.IsSealed; // the rows of a plain parent are plain
            var row = call.Row(Kind.Result, (isSecret ? new RowValue() : value) with { Id = task.Id });
            row.Error = error;
            await run.RecordAsync(row).ConfigureAwait(false);
        }
    }
}
