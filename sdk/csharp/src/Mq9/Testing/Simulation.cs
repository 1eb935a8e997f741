using System.Runtime.ExceptionServices;
using System.Text.Json;
using Mq9.Runs;

namespace Mq9.Testing;

/// <summary>The function needs something that the script of its <see cref="Simulation"/> lacks, or its task pauses.</summary>
public sealed class ScriptException(string message) : Exception(message);

/// <summary>An answer or a signal that comes late.</summary>
/// <param name="Delay">Counts from the question, or for a signal from the start of the task.</param>
/// <param name="Value">The answer, or the value of the signal.</param>
public sealed record After(TimeSpan Delay, object? Value)
{
    internal long DelayMs => (long)Delay.TotalMilliseconds;

    internal static After Of(object? scripted) => scripted as After ?? new(TimeSpan.Zero, scripted);
}

/// <summary>An answer of a certain user, whom <see cref="RunningTask.LastAnswer"/> names.</summary>
/// <remarks>
/// The approvers of the question must include the user or one of the groups. Any other answer comes
/// from an approver without a name.
/// </remarks>
/// <param name="User">Who answers.</param>
/// <param name="Value">The answer.</param>
public sealed record AnswerBy(string User, object? Value)
{
    /// <summary>The groups of the user, without <c>group:</c>.</summary>
    public IReadOnlyList<string> Groups { get; init; } = [];

    /// <summary>The person for whom the user answers.</summary>
    public string? OnBehalfOf { get; init; }

    internal bool MayAnswer(string[]? approvers) =>
        User is ""
        || approvers is null
        || Groups.Select(group => $"group:{group}").Append(User).Any(approvers.Contains);
}

/// <summary>What has happened to the task of a <see cref="Simulation"/>.</summary>
public sealed class SimulationOutcome
{
    private readonly SimulatedBroker _broker;
    private readonly Exception? _thrown; // with the failure of the clean-up

    internal SimulationOutcome(SimulatedBroker broker, Exception? failure, Exception? thrown) =>
        (_broker, Failure, _thrown) = (broker, failure, thrown);

    /// <summary>Completed, failed, rejected or canceled.</summary>
    public TaskState State =>
        Failure switch
        {
            null => TaskState.Completed,
            TaskFailedException end => end.State,
            _ => TaskState.Failed,
        };

    /// <summary>The time that the simulation has skipped.</summary>
    public TimeSpan Elapsed => _broker.Elapsed;

    internal Exception? Failure { get; }

    internal SortedDictionary<string, int> Counts => _broker.Counts;

    /// <summary>What the function has stored, as in <see cref="Mq9Task.StepsAsync"/>.</summary>
    public IReadOnlyList<TaskStep> Steps => _broker.Main.Steps();

    /// <summary>The same for the clean-up of a task that has failed or was canceled.</summary>
    public IReadOnlyList<TaskStep> Cleanup => _broker.CleanupTask.Steps();

    /// <summary>The messages of <c>RunningTask.Send</c>. Each value is as in <see cref="Message.Value"/>.</summary>
    public IReadOnlyList<(string MailAddress, object? Value)> Sent => _broker.Sent;

    /// <summary>How often the function has begun.</summary>
    public int Runs => _broker.Main.Runs;

    /// <summary>The result of the task. If it has none, this throws what the function has thrown.</summary>
    public T Result<T>()
    {
        if (_thrown is not null)
        {
            ExceptionDispatchInfo.Throw(_thrown);
        }
        return _broker.Client.Values.Convert<T>(Values.FromJson(_broker.Main.LastUpdate?.Result));
    }
}

/// <summary>Runs the function of a worker in a unit test: without a broker, and with a script. Sleeps pass at once.</summary>
/// <remarks>An exception of the function fails the task, without further attempts. Files and seals need a broker.</remarks>
public sealed partial record Simulation
{
    /// <summary>For <see cref="Subtasks"/>: no agent fits this capability.</summary>
    public static object NoAgent { get; } = new();

    private const int RunsMax = 10_000; // a function with more probably never ends

    /// <summary>The answers to the questions with this name, or else with this text, in order.</summary>
    /// <remarks>
    /// A further question gets its default. An <see cref="After"/> comes late, and an
    /// <see cref="AnswerBy"/> names its user.
    /// </remarks>
    public Dictionary<string, object?[]> Answers { get; init; } = [];

    /// <summary>The results of the subtasks for this address or description, in order. The last one repeats.</summary>
    /// <remarks>A <see cref="TaskFailedException"/> is a failure.</remarks>
    public Dictionary<string, object?[]> Subtasks { get; init; } = [];

    /// <summary>The values of the signals with this name. They have arrived before the task begins.</summary>
    /// <remarks>An <see cref="After"/> arrives later.</remarks>
    public Dictionary<string, object?[]> Signals { get; init; } = [];

    /// <summary>
    /// Cancels the task when it has stored the step with this name, or begins this sleep, wait,
    /// question or subtask. Then its clean-up runs.
    /// </summary>
    public string? CancelAt { get; init; }

    /// <summary>The worker crashes after each step, and after everything else that the function stores.</summary>
    /// <remarks>So code outside steps runs again and again, and the test can count its effects.</remarks>
    public bool Crashes { get; init; }

    /// <inheritdoc cref="ConnectOptions.Json"/>
    public JsonSerializerOptions? Json { get; init; }

    /// <summary>Runs a task with this input until it has ended.</summary>
    /// <exception cref="ScriptException">The function needs an answer, a subtask or a signal that is missing.</exception>
    public Task<SimulationOutcome> RunAsync<T>(
        Func<RunningTask, CancellationToken, Task<T>> function,
        object? payload
    ) => SimulateAsync(function, payload, new(Crashes ? CrashPlan.Always : CrashPlan.Never));

    /// <summary>The same for a function without a result.</summary>
    public Task<SimulationOutcome> RunAsync(
        Func<RunningTask, CancellationToken, Task> function,
        object? payload
    ) => RunAsync((task, stop) => function(task, stop).WithoutResultAsync(), payload);

    private async Task<SimulationOutcome> SimulateAsync<T>(
        Func<RunningTask, CancellationToken, Task<T>> function,
        object? payload,
        CrashPlan plan
    )
    {
        var broker = new SimulatedBroker(this, payload);
        WorkFunction work = async (task, stop) => await function(task, stop).ConfigureAwait(false);
        var failure = await RunToEndAsync(broker, broker.Main, work, plan).ConfigureAwait(false);
        if (CancelAt is not null && !broker.IsCanceled)
        {
            throw new ScriptException($"The task has ended without reaching {CancelAt}. {failure}");
        }
        if (failure is null || !broker.Main.Rows.Exists(row => row.Kind == Kind.Cleanup))
        {
            return new(broker, failure, failure);
        }
        var problem = await RunToEndAsync(broker, broker.CleanupTask, work, plan)
            .ConfigureAwait(false);
        const string Both = "The task has failed, and so has its clean-up.";
        var thrown = problem is null ? failure : new AggregateException(Both, failure, problem);
        return new(broker, failure, thrown);
    }

    /// <summary>Returns why the task has failed.</summary>
    private static async Task<Exception?> RunToEndAsync(
        SimulatedBroker broker,
        SimulatedTask stored,
        WorkFunction function,
        CrashPlan plan
    )
    {
        while (stored.End is null && stored.Runs < RunsMax)
        {
            var (task, hasCrashed) = (new RunningTask(broker, broker.Deliver(stored)), false);
            // The run begins nothing new, and steps that run at the same time still end.
            void Stop() => task.OwnRun.Waits.Close();
            broker.OnCanceled = Stop;
            broker.OnRow = point =>
            {
                if (plan.CrashesAfter(point))
                {
                    hasCrashed = true;
                    Stop();
                }
            };
            Exception? failure = null;
            try
            {
                var result = await Task.Run(() => task.ExecuteAsync(function))
                    .ConfigureAwait(false);
                task.Link.HasEnded = true;
                var hasReturned = !hasCrashed && !task.IsSuspended && stored.End is null;
                if (hasReturned && plan.CrashesAfter(CrashPlan.LastLine))
                {
                    hasCrashed = true;
                }
                else if (hasReturned)
                {
                    await task.CompleteAsync(result).ConfigureAwait(false);
                }
            }
            catch (Exception thrown) // the outcome has it
            {
                failure = task.Link.Deciding(thrown);
            }
            broker.CheckScript();
            if (stored.End is not null)
            {
                break;
            }
            if (task.IsSuspended)
            {
                broker.EndWait(stored);
            }
            else if (failure is RetryLaterException later)
            {
                broker.Advance((long)task.Link.WithinTimeouts(later).Delay.TotalMilliseconds);
            }
            else if (!hasCrashed)
            {
                return failure;
            }
        }
        return stored.End
            ?? throw new ScriptException($"The task has not ended after {RunsMax} runs.");
    }
}
