using System.Text.Json;
using Mq9.Replays;

namespace Mq9.Runs;

/// <summary>A child as its parent has it: the run can end while it waits for the result, and a row keeps the result.</summary>
/// <param name="run">That of the parent.</param>
/// <param name="label">That of the call for its result; null inside a step.</param>
/// <param name="receipt">The reply to TASK.SUBMIT, if this run has sent one.</param>
internal sealed class Subtask(Run run, Label? label, RunReply? receipt)
{
    private Task<Mq9TaskStatus>? _latest; // the call for the result

    /// <summary>The name that the program has given it.</summary>
    public string? Name { get; init; }

    /// <summary>Whether the task has live output, and not only a result.</summary>
    public bool HasOutput => !run.IsCollecting;

    public static Call ResultCall(Label label) =>
        new(Kind.Result, label.Name, label.Key) { Keyed = true };

    /// <summary>The run does not end meanwhile, because its task would not continue for a part or a file.</summary>
    public async ValueTask<IDisposable?> BeginReadingAsync() =>
        run.Link.HasEnded ? null : await run.Waits.BeginWorkAsync().ConfigureAwait(false);

    /// <summary>Throws a <see cref="TaskFailedException"/> if the task has no result.</summary>
    public Task<Mq9TaskStatus> WaitCompletedAsync(
        Mq9Task task,
        TimeSpan? timeout,
        CancellationToken cancellation
    )
    {
        if (
            _latest
            is { IsCompletedSuccessfully: true }
                or { Exception.InnerException: TaskFailedException }
        )
        {
            return _latest;
        }
        if (label is null || run.Step is not null || run.Link.HasEnded)
        {
            return FollowAsync(task, timeout, cancellation);
        }
        return _latest = run.PerformAsync(
            ResultCall(label),
            opened =>
                opened.IsNew ? RecordEndAsync(opened, task, timeout) : ReplayedAsync(opened, task),
            cancellation
        );
    }

    private async Task<Mq9TaskStatus> FollowAsync(
        Mq9Task task,
        TimeSpan? timeout,
        CancellationToken cancellation
    )
    {
        using var work = await BeginReadingAsync().ConfigureAwait(false);
        var following = work is null
            ? task.FollowAsync(timeout, cancellation)
            : run.Waits.WaitAsync(new(), end => task.FollowAsync(timeout, end), cancellation);
        return await following.ConfigureAwait(false);
    }

    private async Task<Mq9TaskStatus> ReplayedAsync(OpenCall opened, Mq9Task task) =>
        await opened.ValueAsync().ConfigureAwait(false) switch
        {
            { Exception: { } late } => throw late.Restore(Values.Default),
            // The broker has redacted the reason of a child.
            { Reason: not null } failure => throw failure.ToFailure(isDeliberate: true),
            { Result.ValueKind: JsonValueKind.Undefined } => await FollowAsync(task, null, default)
                .ConfigureAwait(false),
            var outcome => new(
                task.Id,
                TaskState.Completed,
                0,
                0,
                default,
                default,
                null,
                "",
                "",
                outcome.ToResult()
            ),
        };

    private async Task<Mq9TaskStatus> RecordEndAsync(
        OpenCall opened,
        Mq9Task task,
        TimeSpan? timeout
    )
    {
        await opened.BeginNewWorkAsync().ConfigureAwait(false);
        var (startMs, endMs) = await TimesAsync(task, opened.Cancellation).ConfigureAwait(false);
        Mq9TaskStatus status;
        try
        {
            var ending = endMs is null
                ? WaitForEndAsync(opened, task, timeout)
                : FollowAsync(task, timeout, opened.Cancellation);
            status = await ending.ConfigureAwait(false);
        }
        catch (RequestTimeoutException late)
        {
            var row = opened.Label.Row(
                Kind.Calls,
                new() { Exception = StoredError.Of(Values.Default, late) }
            );
            row.Error = late.Code;
            opened.End(new(row));
            opened.TraceWait("subtask", Name, startMs);
            throw;
        }
        catch (TaskFailedException failure)
        {
            await EndAsync(RowValue.Of(failure)).ConfigureAwait(false);
            throw;
        }
        var isPlain = !status.ResultFiles && !status.ResultObject; // others stay with the child
        await EndAsync(isPlain ? RowValue.Of(Values.Default, status.Result, "result") : new())
            .ConfigureAwait(false);
        return status;

        async Task EndAsync(RowValue value)
        {
            var isSecret = task.IsSealed && !run.Link.IsSealed; // the rows of a plain parent are plain
            var shown = (isSecret ? new RowValue() : value) with
            {
                Id = task.Id,
                Node = receipt?.Node,
            };
            var row = new Row(Kind.Result, opened.Label) { Value = shown, Error = value.State };
            await opened.EndAtAsync(endMs ?? run.Store.NowMs, row).ConfigureAwait(false);

            // A run without a journal is not suspended for a child, so an earlier run has waited.
            var isRepeated =
                endMs is not null && !run.Waits.IsDurable && run.Link.Current.Attempt > 1;
            if (!isRepeated)
            {
                opened.TraceWait("subtask", Name, startMs);
            }
        }
    }

    private Task<Mq9TaskStatus> WaitForEndAsync(OpenCall opened, Mq9Task task, TimeSpan? timeout)
    {
        opened.BeginWaiting();
        return timeout is null && Wire.Optional(receipt?.Node) is { } node
            ? run.Waits.WaitAsync(
                new() { Child = node },
                end => task.FollowAsync(timeout, end),
                opened.Cancellation
            )
            : FollowAsync(task, timeout, opened.Cancellation);
    }

    /// <summary>
    /// When a child of an earlier run has started, and when it has ended, if it has.
    /// </summary>
    /// <remarks>
    /// On a slow connection, each run would otherwise end before it has the result of such a child.
    /// </remarks>
    private async Task<(long? StartMs, long? EndMs)> TimesAsync(
        Mq9Task task,
        CancellationToken cancellation
    )
    {
        if (receipt is not { Duplicate: true })
        {
            return (null, null);
        }
        using var work = await run.Waits.BeginWorkAsync().ConfigureAwait(false);
        var reply = await task.ReadAsync(cancellation).ConfigureAwait(false);
        return (reply.CreatedMs, reply.ToStatus(task.Id).HasEnded ? reply.UpdatedMs : null);
    }
}
