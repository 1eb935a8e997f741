using System.Text;
using System.Text.Json.Nodes;

namespace Mq9;

/// <summary>Selects tasks.</summary>
public record TaskFilter
{
    /// <summary>Only tasks in one of these states.</summary>
    public IReadOnlyList<TaskState>? State { get; init; }

    /// <summary>Only tasks that have not ended, besides those in <see cref="State"/>.</summary>
    public bool Open { get; init; }

    /// <summary>Only tasks of this session.</summary>
    public string? Session { get; init; }

    /// <summary>Only tasks that have changed since this time.</summary>
    public DateTimeOffset? Since { get; init; }

    /// <summary>Only tasks whose latest change was before this time.</summary>
    public DateTimeOffset? Until { get; init; }

    /// <summary>Only tasks that were submitted with this id.</summary>
    public string? MsgId { get; init; }

    /// <summary>Only tasks with all of these tags.</summary>
    public IReadOnlyList<string>? Tags { get; init; }

    /// <summary>Only tasks with this <see cref="Mq9TaskStatus.WaitingCode"/>, for example <c>paused</c>.</summary>
    public string? Waiting { get; init; }

    /// <summary>Only tasks whose reason contains this text, in any case.</summary>
    public string? Error { get; init; }

    /// <summary>Only tasks whose reason belongs to this group of <see cref="TaskCount.Errors"/>.</summary>
    public string? ErrorGroup { get; init; }

    /// <summary>Only tasks that have replay warnings.</summary>
    public bool Warnings { get; init; }

    internal JsonObject ToJson() =>
        new JsonObject
        {
            ["state"] = Wire.List((State ?? []).Select(Words.Of).Concat(Open ? ["open"] : [])),
            ["session"] = Session,
            ["since"] = Since?.ToUnixTimeMilliseconds(),
            ["until"] = Until?.ToUnixTimeMilliseconds(),
            ["msg_id"] = MsgId,
            ["tags"] = Wire.List(Tags),
            ["waiting"] = Waiting,
            ["error"] = Error,
            ["error_group"] = ErrorGroup,
            ["warnings"] = Wire.Optional(Warnings),
        }.WithoutNulls();
}

/// <summary>Errors that differ only in ids and numbers.</summary>
/// <param name="Group">For <see cref="TaskFilter.ErrorGroup"/>.</param>
/// <param name="Count">The number of tasks.</param>
public sealed record ErrorGroup(string Group, int Count);

/// <summary>The result of <see cref="Mq9Client.TaskCountAsync"/>.</summary>
/// <param name="Total">The number of tasks that match the filter.</param>
/// <param name="States">Their number in each state.</param>
/// <param name="Errors">Their most frequent errors.</param>
public sealed record TaskCount(
    int Total,
    IReadOnlyDictionary<TaskState, int> States,
    IReadOnlyList<ErrorGroup> Errors
);

/// <summary>What <see cref="Mq9Client.TaskBulkAsync"/> does with each task.</summary>
public enum BulkAction
{
    /// <summary>See <see cref="Mq9Task.RetryAsync(CancellationToken)"/>.</summary>
    Retry,

    /// <summary>See <see cref="Mq9Task.CancelAsync"/>.</summary>
    Cancel,

    /// <summary>See <see cref="Mq9Task.ResumeAsync"/>.</summary>
    Resume,

    /// <summary>See <see cref="Mq9Task.DeleteAsync"/>.</summary>
    Delete,

    /// <summary>See <see cref="Decision.Accept"/>.</summary>
    Accept,

    /// <summary>See <see cref="Decision.Run"/>.</summary>
    Run,
}

/// <summary>The options of <see cref="Mq9Client.TaskBulkAsync"/>.</summary>
public sealed record BulkOptions
{
    /// <summary>Only counts the tasks.</summary>
    public bool DryRun { get; init; }

    /// <summary>The maximum number of tasks per second.</summary>
    public double? Rate { get; init; }

    /// <summary>For a retry: see <see cref="Mq9Task.RetryAsync(string, CancellationToken)"/>.</summary>
    public string? FromStep { get; init; }

    /// <summary>For a cancellation: what the callers of the tasks see.</summary>
    public string? Reason { get; init; }

    /// <summary>Gets the totals after each batch.</summary>
    public Action<BulkResult>? OnProgress { get; init; }
}

/// <summary>A task that could not be changed.</summary>
/// <param name="Task">Its id.</param>
/// <param name="Code">As in <see cref="Mq9Exception.Code"/>.</param>
/// <param name="Error">The reason.</param>
public sealed record BulkFailure(string Task, string Code, string Error);

/// <summary>The progress or the result of <see cref="Mq9Client.TaskBulkAsync"/>.</summary>
/// <param name="Total">The number of tasks that match the filter.</param>
/// <param name="Done">How many of them have changed.</param>
/// <param name="Failed">How many could not be changed.</param>
/// <param name="Failures">The first 20 of those.</param>
public sealed record BulkResult(
    int Total,
    int Done,
    int Failed,
    IReadOnlyList<BulkFailure> Failures
)
{
    /// <summary>
    /// When the operation began, only for Accept and Run. As <see cref="TaskFilter.Until"/>, it
    /// limits them to the pauses that a dry run has counted.
    /// </summary>
    public DateTimeOffset? Started { get; init; }
}

/// <summary>The reply to a TASK.COUNT or a TASK.BULK. Its fields are cumulative.</summary>
internal sealed record ScanReply(
    int Total,
    Dictionary<string, int>? States,
    ErrorGroup[]? Errors,
    int Done,
    int Failed,
    BulkFailure[]? Failures,
    int PauseMs,
    long? StartedMs,
    string? Next
) : Reply
{
    public BulkResult ToResult(string address) =>
        new(
            Total,
            Done,
            Failed,
            [.. (Failures ?? []).Select(each => each with { Task = $"{address}/{each.Task}" })]
        )
        {
            Started = OptionalTime(StartedMs),
        };
}

// Finds the tasks of a mailbox, and changes many at once. The broker has the logic; the client follows its cursors.
public sealed partial class Mq9Client
{
    /// <summary>The task that was submitted with this id. Only its user and the readers of the mailbox find it.</summary>
    /// <param name="mailAddress">Its mailbox, or the name of its agent.</param>
    /// <param name="msgId">As in the options of its submission.</param>
    /// <param name="sealFor">The same, if it is sealed.</param>
    /// <param name="cancellationToken">Ends the call.</param>
    public async Task<Mq9Task> FindTaskAsync(
        string mailAddress,
        string msgId,
        string? sealFor = null,
        CancellationToken cancellationToken = default
    )
    {
        var token = AsToken(
            Wire.Optional(msgId) ?? throw Errors.InvalidRequest("FindTaskAsync needs a msgId")
        );
        var reply = await GetAsOwnerIfNeededAsync(mailAddress, token, cancellationToken)
            .ConfigureAwait(false);
        var first = Outgoing.To(
            KnownAddress(mailAddress),
            null,
            new() { MsgId = msgId, SealFor = sealFor }
        );
        return Submitted(first, reply.Task, selected: null);
    }

    /// <summary>The tasks of a mailbox, the latest change first, without their results.</summary>
    public async Task<TaskPage> TaskListAsync(
        string mailAddress,
        TaskListOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        options ??= new();
        var body = options.ToJson();
        (body["limit"], body["after"], body["why"]) = (options.Limit, options.After, true);
        var reply = await CallAsync(
                new("TASK.LIST", body, mailAddress),
                WireJson.Default.TasksReply,
                cancellationToken
            )
            .ConfigureAwait(false);
        var address = Wire.PublicAddress(KnownAddress(mailAddress));
        var tasks = (reply.Tasks ?? []).Select(task => task.ToStatus($"{address}/{task.Task}"));
        return new([.. tasks], Wire.Optional(reply.Next));
    }

    /// <summary>Counts the tasks that match a filter, by state and by error.</summary>
    public async Task<TaskCount> TaskCountAsync(
        string mailAddress,
        TaskFilter? filter = null,
        CancellationToken cancellationToken = default
    )
    {
        var command = new Command("TASK.COUNT", [], mailAddress);
        var reply = await ScanAsync(command, filter ?? new(), onReply: null, cancellationToken)
            .ConfigureAwait(false);
        var states = (reply.States ?? []).AggregateBy(
            each => Words.ToState(each.Key),
            0,
            (sum, each) => sum + each.Value
        );
        return new(reply.Total, states.ToDictionary(), reply.Errors ?? []);
    }

    /// <summary>Changes all tasks that match a filter. After an interruption, the same call finds the rest.</summary>
    public async Task<BulkResult> TaskBulkAsync(
        string mailAddress,
        BulkAction action,
        TaskFilter filter,
        BulkOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        if (filter is { Tags: [] } or { State: [], Open: false })
        {
            throw Errors.InvalidRequest(
                "the filter State or Tags is empty; without it, more tasks would match"
            );
        }
        options ??= new();
        var body = new JsonObject
        {
            ["action"] = $"{action}".ToLowerInvariant(),
            ["dry_run"] = Wire.Optional(options.DryRun),
            ["rate"] = double.IsFinite(options.Rate ?? 0)
                ? options.Rate
                : throw Errors.InvalidRequest("Rate must be finite"),
            ["from_step"] = options.FromStep,
            ["reason"] = Wire.Reason(options.Reason),
        };
        var command = new Command("TASK.BULK", body, mailAddress);
        return ResultOf(
            await ScanAsync(command, filter, OnReply, cancellationToken).ConfigureAwait(false)
        );

        void OnReply(ScanReply reply) => options.OnProgress?.Invoke(ResultOf(reply));

        BulkResult ResultOf(ScanReply reply) =>
            reply.ToResult(Wire.PublicAddress(KnownAddress(mailAddress)));
    }

    /// <summary>The owner of the mailbox finds the tasks of all users.</summary>
    private async Task<TaskReply> GetAsOwnerIfNeededAsync(
        string mailAddress,
        string token,
        CancellationToken cancellation
    )
    {
        try
        {
            return await GetAsync().ConfigureAwait(false);
        }
        catch (NotFoundException failure) when (failure.Code == "TASK_NOT_FOUND")
        {
            if (
                !await OpenWithKeyAsync(KnownAddress(mailAddress), cancellation)
                    .ConfigureAwait(false)
            )
            {
                throw;
            }
            return await GetAsync().ConfigureAwait(false);
        }

        Task<TaskReply> GetAsync() =>
            CallAsync(
                new("TASK.GET", new() { ["limit"] = 0 }, mailAddress, token),
                WireJson.Default.TaskReply,
                cancellation
            );
    }

    /// <summary>A msgId can equal the id of another task, which the broker prefers unless a character is escaped.</summary>
    private static string AsToken(string msgId)
    {
        const int TaskIdChars = 26;
        return string.Concat(
            Encoding
                .UTF8.GetBytes(msgId)
                .Select(
                    (each, index) =>
                        IsPlain((char)each) && (index > 0 || msgId.Length != TaskIdChars)
                            ? $"{(char)each}"
                            : $"%{each:X2}"
                )
        );

        static bool IsPlain(char each) => char.IsAsciiLetterOrDigit(each) || each is '_' or '-';
    }

    /// <summary>Returns the last reply.</summary>
    private async Task<ScanReply> ScanAsync(
        Command command,
        TaskFilter filter,
        Action<ScanReply>? onReply,
        CancellationToken cancellation
    )
    {
        if (filter is TaskListOptions { Limit: not null } or TaskListOptions { After: not null })
        {
            throw Errors.InvalidRequest(
                "Limit and After select a page of TaskListAsync; they are no filters"
            );
        }
        var fields = filter.ToJson();
        await ResolveAsync(fields, cancellation).ConfigureAwait(false);
        command.Body["filter"] = fields;
        while (true)
        {
            var reply = await CallAsync(command, WireJson.Default.ScanReply, cancellation)
                .ConfigureAwait(false);
            onReply?.Invoke(reply);
            if (string.IsNullOrEmpty(reply.Next))
            {
                return reply;
            }
            await Task.Delay(reply.PauseMs, cancellation).ConfigureAwait(false);
            command.Body["after"] = reply.Next;
        }
    }
}
