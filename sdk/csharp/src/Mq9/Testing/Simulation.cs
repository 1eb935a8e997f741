using System.Runtime.ExceptionServices;
using System.Text.Json;
using Mq9.Runs;

namespace Mq9.Testing;

/// <summary>The function needs something that the script of its <see cref="Simulation"/> lacks, or its task pauses.</summary>
public sealed class ScriptException(string message) : Exception(message);

/// <summary>What has happened to the task of a <see cref="Simulation"/>.</summary>
public sealed class SimulationOutcome
{
    private readonly SimulatedBroker _broker;
    private readonly Exception? _failure;

    internal SimulationOutcome(SimulatedBroker broker, Exception? failure) =>
        (_broker, _failure) = (broker, failure);

    /// <summary>What the function has stored, as in <see cref="Mq9Task.StepsAsync"/>.</summary>
    public IReadOnlyList<TaskStep> Steps => _broker.Main.Steps();

    /// <summary>The same for the clean-up of a task that has failed.</summary>
    public IReadOnlyList<TaskStep> Cleanup => _broker.CleanupTask.Steps();

    /// <summary>The messages of <c>RunningTask.Send</c>. Each value is as in <see cref="Message.Value"/>.</summary>
    public IReadOnlyList<(string MailAddress, object? Value)> Sent => _broker.Sent;

    /// <summary>How often the function has begun.</summary>
    public int Runs => _broker.Main.Runs;

    /// <summary>The result of the task. If it has none, this throws what the function has thrown.</summary>
    public T Result<T>()
    {
        if (_failure is not null)
        {
            ExceptionDispatchInfo.Throw(_failure);
        }
        return _broker.Client.Values.Convert<T>(Values.FromJson(_broker.Main.LastUpdate?.Result));
    }
}

/// <summary>Runs the function of a worker in a unit test: without a broker, and with a script. Sleeps pass at once.</summary>
/// <remarks>An exception of the function fails the task, without further attempts. Files and seals need a broker.</remarks>
public sealed record Simulation
{
    /// <summary>For <see cref="Subtasks"/>: no agent fits this capability.</summary>
    public static object NoAgent { get; } = new();

    private const int RunsMax = 10_000; // a function with more probably never ends

    /// <summary>The answers to the questions with this name, or else with this text, in order.</summary>
    /// <remarks>A further question gets its default.</remarks>
    public Dictionary<string, object?[]> Answers { get; init; } = [];

    /// <summary>The results of the subtasks for this address or description, in order. The last one repeats.</summary>
    /// <remarks>A <see cref="TaskFailedException"/> is a failure.</remarks>
    public Dictionary<string, object?[]> Subtasks { get; init; } = [];

    /// <summary>The values of the signals with this name. They have arrived before the task begins.</summary>
    public Dictionary<string, object?[]> Signals { get; init; } = [];

    /// <summary>The worker crashes after each step, and after everything else that the function stores.</summary>
    /// <remarks>So code outside steps runs again and again, and the test can count its effects.</remarks>
    public bool Crashes { get; init; }

    /// <inheritdoc cref="ConnectOptions.Json"/>
    public JsonSerializerOptions? Json { get; init; }

    /// <summary>Runs a task with this input until it has ended.</summary>
    /// <exception cref="ScriptException">The function needs an answer, a subtask or a signal that is missing.</exception>
    public async Task<SimulationOutcome> RunAsync<T>(
        Func<RunningTask, CancellationToken, Task<T>> function,
        object? payload
    )
    {
        var broker = new SimulatedBroker(this, payload);
        WorkFunction work = async (task, stop) => await function(task, stop).ConfigureAwait(false);
        var failure = await RunToEndAsync(broker, broker.Main, work).ConfigureAwait(false);
        var needsCleanup =
            failure is not null && broker.Main.Rows.Exists(row => row.Kind == Kind.Cleanup);
        if (
            needsCleanup
            && await RunToEndAsync(broker, broker.CleanupTask, work).ConfigureAwait(false)
                is { } problem
        )
        {
            failure = new AggregateException(
                "The task has failed, and so has its clean-up.",
                failure!,
                problem
            );
        }
        return new(broker, failure);
    }

    /// <summary>The same for a function without a result.</summary>
    public Task<SimulationOutcome> RunAsync(
        Func<RunningTask, CancellationToken, Task> function,
        object? payload
    ) => RunAsync((task, stop) => function(task, stop).WithoutResultAsync(), payload);

    /// <summary>Returns why the task has failed.</summary>
    private async Task<Exception?> RunToEndAsync(
        SimulatedBroker broker,
        SimulatedTask stored,
        WorkFunction function
    )
    {
        while (stored.Runs < RunsMax)
        {
            var (task, hasCrashed) = (new RunningTask(broker, broker.Deliver(stored)), false);
            broker.OnRow = !Crashes
                ? null
                : () =>
                {
                    hasCrashed = true;
                    task.OwnRun.Waits.Close(); // the run begins nothing new, and steps that run at the same time still end
                };
            Exception? failure = null;
            try
            {
                var result = await Task.Run(() => task.ExecuteAsync(function))
                    .ConfigureAwait(false);
                task.Link.HasEnded = true;
                _ =
                    hasCrashed
                    || task.IsSuspended
                    || await task.CompleteAsync(result).ConfigureAwait(false);
            }
            catch (Exception thrown) // the outcome has it
            {
                failure = task.Link.Deciding(thrown);
            }
            broker.CheckScript();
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
        throw new ScriptException($"The task has not ended after {RunsMax} runs.");
    }
}
