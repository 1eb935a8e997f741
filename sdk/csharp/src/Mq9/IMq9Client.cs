namespace Mq9;

/// <summary>The calls of <see cref="Mq9Client"/> that send messages and open tasks.</summary>
/// <remarks>
/// A test of such code can replace the client with a mock. The function of a worker is tested with
/// a <see cref="Testing.Simulation"/>. Later releases can add members.
/// </remarks>
public interface IMq9Client
{
    /// <inheritdoc cref="Mq9Client.Health"/>
    Mq9Health Health { get; }

    /// <summary>Stores a message in a mailbox.</summary>
    Task<Receipt> SendAsync(
        string mailAddress,
        object? payload,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    );

    /// <summary>Stores a message for the agent that can do this best.</summary>
    Task<Receipt> SendAsync(
        Capability capability,
        object? payload,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    );

    /// <summary>Sends a message that opens a task.</summary>
    Task<IMq9Task> SubmitAsync(
        string mailAddress,
        object? payload,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    );

    /// <summary>Opens a task for the agent that can do this best.</summary>
    Task<IMq9Task> SubmitAsync(
        Capability capability,
        object? payload,
        SendOptions? options = null,
        CancellationToken cancellationToken = default
    );

    /// <summary>
    /// Signals the task with the id in the options, and starts it if there is none.
    /// </summary>
    Task<IMq9Task> SignalOrSubmitAsync(
        string mailAddress,
        object? payload,
        TaskSignal signal,
        SendOptions options,
        CancellationToken cancellationToken = default
    );

    /// <summary>The task with this id.</summary>
    IMq9Task GetTask(string id);

    /// <summary>The task that was submitted with this <see cref="SendOptions.MsgId"/>.</summary>
    Task<IMq9Task> FindTaskAsync(
        string mailAddress,
        string msgId,
        string? sealFor = null,
        CancellationToken cancellationToken = default
    );

    /// <summary>One page of the tasks of a mailbox.</summary>
    Task<TaskPage> TaskListAsync(
        string mailAddress,
        TaskListOptions? options = null,
        CancellationToken cancellationToken = default
    );

    /// <summary>Counts the tasks of a mailbox.</summary>
    Task<TaskCount> TaskCountAsync(
        string mailAddress,
        TaskFilter? filter = null,
        CancellationToken cancellationToken = default
    );
}

/// <summary>
/// The calls of <see cref="Mq9Task"/> that follow a task, for an <see cref="IMq9Client"/>.
/// </summary>
public interface IMq9Task
{
    /// <inheritdoc cref="Mq9Task.Id"/>
    string Id { get; }

    /// <summary>The state of the task now.</summary>
    Task<Mq9TaskStatus> StatusAsync(CancellationToken cancellationToken = default);

    /// <summary>Waits until the task has ended, and returns its result.</summary>
    Task<T> ResultAsync<T>(TimeSpan? timeout = null, CancellationToken cancellationToken = default);

    /// <summary>What has happened to the task, and then new events until it has ended.</summary>
    IAsyncEnumerable<TaskEvent> EventsAsync(
        long after = 0,
        bool follow = true,
        CancellationToken cancellationToken = default
    );

    /// <summary>The live output of the function, and at last the result.</summary>
    IAsyncEnumerable<TaskPart> StreamAsync(
        string? after = null,
        bool questions = false,
        CancellationToken cancellationToken = default
    );

    /// <summary>Answers a question. False if the task does not wait for this answer.</summary>
    Task<bool> AnswerAsync(
        object? payload,
        string? question = null,
        CancellationToken cancellationToken = default
    );

    /// <summary>Answers for a person who has no login at the broker.</summary>
    Task<bool> AnswerOnBehalfOfAsync(
        string person,
        object? payload,
        string? question = null,
        CancellationToken cancellationToken = default
    );

    /// <summary>Sends a named value to the function. False if the task has ended.</summary>
    Task<bool> SignalAsync(
        string name,
        object? value,
        string? msgId = null,
        CancellationToken cancellationToken = default
    );

    /// <summary>Cancels the task.</summary>
    Task CancelAsync(string? reason = null, CancellationToken cancellationToken = default);
}

// These calls of the interface return an IMq9Task, which a mock can create.
public sealed partial class Mq9Client : IMq9Client
{
    async Task<IMq9Task> IMq9Client.SubmitAsync(
        string mailAddress,
        object? payload,
        SendOptions? options,
        CancellationToken cancellationToken
    ) =>
        await SubmitAsync(mailAddress, payload, options, cancellationToken)
            .ConfigureAwait(false);

    async Task<IMq9Task> IMq9Client.SubmitAsync(
        Capability capability,
        object? payload,
        SendOptions? options,
        CancellationToken cancellationToken
    ) =>
        await SubmitAsync(capability, payload, options, cancellationToken)
            .ConfigureAwait(false);

    async Task<IMq9Task> IMq9Client.SignalOrSubmitAsync(
        string mailAddress,
        object? payload,
        TaskSignal signal,
        SendOptions options,
        CancellationToken cancellationToken
    ) =>
        await SignalOrSubmitAsync(mailAddress, payload, signal, options, cancellationToken)
            .ConfigureAwait(false);

    IMq9Task IMq9Client.GetTask(string id) => GetTask(id);

    async Task<IMq9Task> IMq9Client.FindTaskAsync(
        string mailAddress,
        string msgId,
        string? sealFor,
        CancellationToken cancellationToken
    ) =>
        await FindTaskAsync(mailAddress, msgId, sealFor, cancellationToken)
            .ConfigureAwait(false);
}
