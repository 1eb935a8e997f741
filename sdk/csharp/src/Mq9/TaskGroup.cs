using System.Runtime.CompilerServices;
using System.Text.Json.Nodes;
using Mq9.Sealing;

namespace Mq9;

/// <summary>The state of a task group.</summary>
/// <param name="Count">The number of its tasks.</param>
/// <param name="Sent">How many of them the broker has.</param>
/// <param name="States">The number of tasks in each state that has some.</param>
/// <param name="Ended">Whether no more tasks will end.</param>
/// <param name="Canceled">Whether somebody has canceled the group.</param>
public sealed record TaskGroupStatus(
    int Count,
    int Sent,
    IReadOnlyDictionary<TaskState, int> States,
    bool Ended,
    bool Canceled
);

internal sealed record WireMember(int Index, string? Task, long Generation, WireQuestion? Question);

internal sealed record GroupReply(
    string? Group,
    bool Duplicate,
    int Count,
    int Sent,
    Dictionary<string, int>? States,
    bool Ended,
    bool Canceled,
    WireMember[]? Tasks,
    int Next,
    WireMember[]? Questions,
    long NextQuestion
) : Reply;

/// <summary>Tasks of one mailbox that a caller follows together. Any client can continue with the id.</summary>
/// <remarks>
/// The id of a sealed group also names its agent and contains an id, as that of a sealed task does. The id of the first message
/// of each task follows from this id and the index. So the broker cannot exchange the results of two tasks.
/// </remarks>
public sealed class TaskGroup
{
    internal const int BatchRequestsMax = 100; // requests in flight; they share a commit

    private readonly Mq9Client _client;
    private readonly TaskId _id;

    internal TaskGroup(Mq9Client client, string id)
    {
        (_client, Id, _id) = (client, id, TaskId.Parse(id, "a task group: ADDRESS/GROUP"));
        _ = _id.KeyId is null ? null : client.Sealer.NameOf(_id.KeyId); // throws NO_KEY
    }

    /// <summary>A secret: who knows it can read the results, and cancel the tasks.</summary>
    public string Id { get; }

    /// <summary>The state of the group now.</summary>
    /// <exception cref="NotFoundException">The group does not exist.</exception>
    public async Task<TaskGroupStatus> StatusAsync(CancellationToken cancellationToken = default)
    {
        var reply = await GetAsync(_client, new() { ["limit"] = 0 }, default, cancellationToken)
            .ConfigureAwait(false);
        var states = (reply.States ?? []).GroupBy(
            each => Words.ToState(each.Key),
            each => each.Value
        );
        return new(
            reply.Count,
            reply.Sent,
            states.ToDictionary(each => each.Key, each => each.Sum()),
            reply.Ended,
            reply.Canceled
        );
    }

    /// <summary>Each task when it has ended, also without a result. <see cref="Mq9Task.Index"/> names its payload.</summary>
    public async IAsyncEnumerable<Mq9Task> AsCompletedAsync(
        [EnumeratorCancellation] CancellationToken cancellationToken = default
    )
    {
        var pages = PagesAsync(TimeSpan.MaxValue, cancellationToken);
        await foreach (var page in pages.ConfigureAwait(false))
        {
            foreach (var member in page.Tasks ?? [])
            {
                yield return TaskOf(member);
            }
        }
    }

    /// <summary>Each task that waits for an answer, once for each question, until the group has ended.</summary>
    /// <remarks><see cref="Mq9Task.Question"/> is what it or a subtask asks, and <c>AnswerAsync</c> answers this.</remarks>
    /// <param name="follow">If this is false, the loop ends after the tasks that wait now.</param>
    /// <param name="cancellationToken">Ends the loop, and not the tasks.</param>
    public async IAsyncEnumerable<Mq9Task> QuestionsAsync(
        bool follow = true,
        [EnumeratorCancellation] CancellationToken cancellationToken = default
    )
    {
        // No end of a task ends the wait. The first request does not wait.
        for (
            var (after, wait) = (0L, TimeSpan.Zero);
            ;
            wait = follow ? Mq9Task.Wait : TimeSpan.Zero
        )
        {
            var position = new JsonObject
            {
                ["after"] = GroupSender.TasksMax,
                ["questions_after"] = after,
                ["subtasks"] = true,
            };
            var page = await PageAsync(position, wait, TimeSpan.MaxValue, cancellationToken)
                .ConfigureAwait(false);
            foreach (var member in page.Questions ?? [])
            {
                var task = TaskOf(member);
                var isOpen = member.Question is { } ofSubtask
                    ? task.SetQuestion(ofSubtask)
                    : await task.ReadQuestionAsync(member.Generation, cancellationToken)
                        .ConfigureAwait(false);
                if (isOpen)
                {
                    yield return task;
                }
            }
            if (page.Ended || (page.NextQuestion == after && !follow))
            {
                yield break;
            }
            after = page.NextQuestion;
        }
    }

    /// <summary>Waits until all tasks have ended, and returns their results in the order of the payloads.</summary>
    /// <exception cref="TaskFailedException">One task has ended without a result. The others continue.</exception>
    /// <exception cref="RequestTimeoutException">Not all tasks have ended within the timeout. They continue.</exception>
    /// <exception cref="System.Text.Json.JsonException">A result does not have this type.</exception>
    public async Task<IReadOnlyList<T>> ResultsAsync<T>(
        TimeSpan? timeout = null,
        CancellationToken cancellationToken = default
    ) =>
        [
            .. (await ResultsAsync(timeout, cancellationToken).ConfigureAwait(false)).Select(
                _client.Values.Convert<T>
            ),
        ];

    /// <summary>Waits for all results of any type, as in <see cref="Message.Value"/>.</summary>
    public async Task<IReadOnlyList<object?>> ResultsAsync(
        TimeSpan? timeout = null,
        CancellationToken cancellationToken = default
    )
    {
        var (end, results, count) = (Clock.EndOf(timeout), new Dictionary<int, object?>(), 0);
        var hasEnded = false;
        try
        {
            await foreach (var page in PagesAsync(end, cancellationToken).ConfigureAwait(false))
            {
                (count, hasEnded) = (page.Count, IsLast(page));
                var reading = (page.Tasks ?? []).Select(member =>
                    ResultOfAsync(member, end, cancellationToken)
                );
                foreach (var (index, result) in await Task.WhenAll(reading).ConfigureAwait(false))
                {
                    results[index] = result;
                }
            }
        }
        catch (UnavailableException failure) when (failure.Retryable && Clock.Now >= end)
        {
            hasEnded = false;
        }
        if (!hasEnded)
        {
            throw Errors.Timeout($"not all results, only {results.Count},", timeout!.Value);
        }
        var missing = Enumerable.Range(0, count).Count(index => !results.ContainsKey(index));
        return missing == 0
            ? [.. Enumerable.Range(0, count).Select(index => results[index])]
            : throw new TaskFailedException(
                $"the group has ended without {missing} of its {count} tasks",
                TaskState.Canceled
            );
    }

    /// <summary>Cancels all tasks that have not ended.</summary>
    public Task CancelAsync(string? reason = null, CancellationToken cancellationToken = default) =>
        _client.CallAsync(
            new(
                "TASKGROUP.CANCEL",
                new() { ["reason"] = Wire.Reason(reason) },
                _id.Address,
                _id.Name
            ),
            cancellationToken
        );

    /// <summary>The id of the envelope that opens a task of a sealed group.</summary>
    internal static string FirstId(string sealedId, int index) => Head.NewId($"{sealedId}.{index}");

    private static bool IsLast(GroupReply page) =>
        page.Ended && (page.Tasks is not [_, ..] || page.Next >= page.Sent);

    /// <summary>The tasks in the order of their ends, until this time of the clock.</summary>
    private async IAsyncEnumerable<GroupReply> PagesAsync(
        TimeSpan end,
        [EnumeratorCancellation] CancellationToken cancellation
    )
    {
        var (after, isQuestionLogged) = (0, false);
        GroupReply page;
        do
        {
            page = await PageAsync(new() { ["after"] = after }, Mq9Task.Wait, end, cancellation)
                .ConfigureAwait(false);
            if (page is { Questions: [_, ..], Tasks: [] } && !isQuestionLogged)
            {
                _client.Log.Warning(
                    $"a task of a group of {_id.Address} waits for an answer: use QuestionsAsync, or `mq9 task group questions`"
                );
                isQuestionLogged = true;
            }
            after = page.Next;
            yield return page;
        } while (!IsLast(page) && Clock.Now < end);
    }

    private Task<GroupReply> PageAsync(
        JsonObject body,
        TimeSpan waitMax,
        TimeSpan end,
        CancellationToken cancellation
    )
    {
        var action = $"follow a task group of {_id.Address}";
        return Backoff.OutlastAsync(AskAsync, _client.Log, action, end, cancellation);

        Task<GroupReply> AskAsync()
        {
            var wait = Clock.Min(waitMax, Clock.Until(end));
            (body["limit"], body["max_wait_ms"]) = (BatchRequestsMax, Wire.Milliseconds(wait));
            return GetAsync(_client.Until(end), body, wait, cancellation);
        }
    }

    private Mq9Task TaskOf(WireMember member)
    {
        var seal = _id.KeyId is null ? "" : $".{_id.KeyId}.{FirstId(_id.SealedId, member.Index)}";
        return new(_client, $"{_id.Address}/{member.Task}{seal}") { Index = member.Index };
    }

    private async Task<(int Index, object? Result)> ResultOfAsync(
        WireMember member,
        TimeSpan end,
        CancellationToken cancellation
    )
    {
        TimeSpan? timeout = end == TimeSpan.MaxValue ? null : Clock.Until(end);
        try
        {
            return (
                member.Index,
                await TaskOf(member).ResultAsync(timeout, cancellation).ConfigureAwait(false)
            );
        }
        catch (Mq9Exception failure)
        {
            failure.PayloadIndex = member.Index;
            throw;
        }
    }

    private Task<GroupReply> GetAsync(
        Mq9Client client,
        JsonObject body,
        TimeSpan wait,
        CancellationToken cancellation
    ) =>
        client.CallAsync(
            new("TASKGROUP.GET", body, _id.Address, _id.Name) { Wait = wait },
            WireJson.Default.GroupReply,
            cancellation
        );
}
