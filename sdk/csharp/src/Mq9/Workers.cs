using Mq9.Nats;
using Mq9.Objects;
using Mq9.Runs;
using Mq9.Traces;

namespace Mq9;

/// <summary>The function of the program. The token is canceled when it must stop.</summary>
internal delegate Task<object?> WorkFunction(RunningTask task, CancellationToken stop);

/// <summary>Runs the function of the program for the messages of one consumer, and reports how each run has ended.</summary>
internal sealed class Workers(Consumer consumer, WorkFunction function) : IWorkplace
{
    private const int ThreadsMax = 1000; // more functions than this do not block, or need more memory than their machine has
    private const int LeftMax = 16; // functions that still run after their time limit; with more, the worker waits for its own

    private static readonly TimeSpan CleanUp = TimeSpan.FromSeconds(1); // from the time limit until the worker continues
    private static readonly TimeSpan WatchAfter = TimeSpan.FromMilliseconds(500); // a cancellation would not stop a shorter run
    private static readonly Lock PoolGate = new();

    private readonly HashSet<RunningTask> _runs = [];
    private readonly SemaphoreSlim _leftPlaces = new(LeftMax);
    private readonly Signal _hasEnded = new();
    private int _remaining; // calls of Add whose workers have not all ended
    private ExecutionContext? _context; // of the first workers
    private bool _isStopped;

    /// <summary>The consumer whose function has called the client. Waiting for the end of its work would last for ever.</summary>
    public static Consumer? Current =>
        RunningTask.Current?.Link is { HasEnded: false, Place: Workers own } ? own.Consumer : null;

    /// <summary>What the attempts of a task call this program.</summary>
    public static string Name { get; } = $"{Environment.MachineName}:{Environment.ProcessId}";

    public Mq9Client Client => consumer.Client;

    public string MailAddress => consumer.MailAddress;

    public bool YieldsPlace => consumer.Options.ConcurrencyLimit is null;

    public string? Version { get; } =
        Wire.Optional((consumer.Options.Version ?? Variables.Get("MQ9_WORKER_VERSION"))?.Trim());

    /// <summary>
    /// The version that the worker announces. It is random unless the version is configured, so
    /// that each new worker tries a paused task once.
    /// </summary>
    public string AnnouncedVersion => field ??= Version ?? $"{Guid.NewGuid():N}";

    public bool IsStrict => consumer.Options.Strict;

    public bool BatchesOutput => consumer.Options.BatchOutput;

    public bool IsDraining => consumer.IsStopping;

    public TimeSpan DrainTimeLeft => consumer.DrainTimeLeft;

    public TimeSpan Linger => Waits.Linger;

    public int InlineBytesMax => Math.Min(StepStore.InlineBytesMax, Upload.InlineBytesMax(Client));

    private Consumer Consumer => consumer;

    private Log Log => consumer.Client.Log;

    public Lease? LeaseOf(Message message) => consumer.LeaseOf(message);

    public void AddWorker() => consumer.AddWorker();

    public void OnSuspended(Message message) => consumer.OnReported(message, isDropped: false);

    /// <summary>Processes messages until the consumer has no more.</summary>
    public Task RunAsync()
    {
        Add(consumer.Options.Concurrency);
        return _hasEnded.Task;
    }

    /// <summary>Starts workers. They do not inherit the context of a function that causes this.</summary>
    public void Add(int count)
    {
        Interlocked.Increment(ref _remaining);
        ExecutionContext.Run(
            _context ??= ExecutionContext.Capture()!,
            state => _ = WorkAsync(count),
            null
        );
    }

    /// <summary>Cancels all running functions.</summary>
    public void Stop()
    {
        lock (_runs)
        {
            _isStopped = true;
            _runs.ToList().ForEach(task => task.Link.Stop());
        }
    }

    /// <summary>The program must not work on this message any more.</summary>
    public void StopFunction(long msgId)
    {
        lock (_runs)
        {
            _runs
                .Where(task => task.Link.Current.MsgId == msgId)
                .ToList()
                .ForEach(task => task.Link.Stop());
        }
    }

    /// <summary>Changes how many threads the pool creates without a delay. Returns the change that it has accepted.</summary>
    private static int AddThreads(int count)
    {
        lock (PoolGate)
        {
            ThreadPool.GetMinThreads(out var threads, out var ioThreads);
            return ThreadPool.SetMinThreads(threads + count, ioThreads) ? count : 0;
        }
    }

    private async Task WorkAsync(int count)
    {
        // The thread pool grows slowly. Functions that block would otherwise take the threads that renew their leases.
        var threads = AddThreads(Math.Min(count, ThreadsMax));
        await Task.WhenAll(Enumerable.Range(0, count).Select(_ => Task.Run(ProcessMessagesAsync)))
            .ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        AddThreads(-threads);
        if (Interlocked.Decrement(ref _remaining) == 0)
        {
            _hasEnded.Set();
        }
    }

    private async Task ProcessMessagesAsync()
    {
        while (
            await consumer.NextAsync(CancellationToken.None).ConfigureAwait(false) is { } message
        )
        {
            var task = new RunningTask(this, message);
            lock (_runs)
            {
                if (_isStopped)
                {
                    return; // the consumer has returned the message
                }
                _runs.Add(task);
            }
            var (result, failure) = await CallAsync(task).ConfigureAwait(false);
            lock (_runs)
            {
                _runs.Remove(task);
            }
            await (
                task.Output?.Sender.FlushAsync(task.Link.Stopping) ?? Task.CompletedTask
            ).ConfigureAwait(false);
            task.Output?.Sender.Close();
            await ReportAsync(task, result, failure).ConfigureAwait(false);
            task.Span?.Stop();
            (result as ResultFile)?.Close(Log);
            if (task.Link.IsDeliveryPaused)
            {
                await consumer.OnDeliveryPausedAsync().ConfigureAwait(false);
            }
            if (task.Link.LeavePlace()) // another worker has taken this place
            {
                consumer.CountWorkers(-1);
                return;
            }
        }
    }

    private async Task<(object? Result, Exception? Failure)> CallAsync(RunningTask task)
    {
        using var watching = task.Id.Length > 0 ? new CancellationTokenSource() : null;
        _ = watching is null ? null : task.WatchAsync(WatchAfter, watching.Token);
        try
        {
            var running = task.Link.LimitEnd is { } end
                ? RunLimitedAsync(task, end)
                : task.ExecuteAsync(function);
            return (await running.ConfigureAwait(false), null);
        }
        catch (Exception failure) // whatever ends the function ends one attempt, and not the worker
        {
            return (null, failure);
        }
        finally
        {
            task.Link.HasEnded = true;
            watching?.Cancel();
        }
    }

    /// <summary>Stops the function at the end of its time. If it ignores its token, the worker continues without it.</summary>
    private async Task<object?> RunLimitedAsync(RunningTask task, TimeSpan end)
    {
        var running = Task.Run(() => task.ExecuteAsync(function)); // the function may block its thread
        while (!running.IsCompleted && end - Clock.Now is { Ticks: > 0 } rest) // a timer can end early
        {
            await running
                .EndsWithinAsync(rest + TimeSpan.FromMilliseconds(1))
                .ConfigureAwait(false);
        }
        if (running.IsCompleted || task.IsSuspended)
        {
            return await running.ConfigureAwait(false);
        }
        consumer.OnOverdue(task.Link.Current);
        task.Span?.SetError("ATTEMPT_TIMEOUT");
        task.Link.Stop();
        var name = $"the function for message {task.Link.Current.MsgId} of {consumer.MailAddress}";
        Log.Warning($"{name} is stopped: the attempt has reached its time limit");
        if (await running.EndsWithinAsync(CleanUp).ConfigureAwait(false) || !_leftPlaces.Wait(0))
        {
            return await running.ConfigureAwait(false);
        }
        Log.Warning($"{name} ignores its CancellationToken, so the worker continues without it");
        _ = LeaveAsync(running);
        return null;
    }

    /// <summary>A function for which no worker waits any more may still block a thread.</summary>
    private async Task LeaveAsync(Task running)
    {
        var threads = AddThreads(1);
        await running.ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        AddThreads(-threads);
        _leftPlaces.Release();
    }

    /// <summary>Tells the broker how the function has ended.</summary>
    private async Task ReportAsync(RunningTask task, object? result, Exception? failure)
    {
        var message = task.Link.Current;
        try
        {
            if (task.Release is { } release)
            {
                await ReportFailureAsync(task, release).ConfigureAwait(false);
                return;
            }
            if (task.IsSuspended || task.Link.Stopping.IsCancellationRequested)
            {
                consumer.OnReported(message, isDropped: !task.IsSuspended);
                return;
            }
            failure ??= await CompleteAsync(task, result).ConfigureAwait(false);
            if (failure is not null)
            {
                await ReportFailureAsync(task, task.Link.Deciding(failure)).ConfigureAwait(false);
            }
        }
        catch (Exception unreported) // the group gets the message again when its lease expires
        {
            Log.Warning(
                $"the outcome of message {message.MsgId} of {consumer.MailAddress} is not stored: {unreported.Message}"
            );
            consumer.OnReported(message, isDropped: true);
        }
    }

    /// <summary>Reports a result. Returns the reason if the broker can never accept it: another run would not help.</summary>
    private async Task<Exception?> CompleteAsync(RunningTask task, object? result)
    {
        try
        {
            if (
                consumer.Options.AutoAck
                && consumer.LeaseOf(task.Link.Current) is not null
                && await task.CompleteAsync(result).ConfigureAwait(false)
            )
            {
                consumer.OnReported(task.Link.Current, isDropped: false);
            }
            else
            {
                consumer.OnHandled(task.Link.Current);
            }
            return null;
        }
        catch (Exception failure)
            when (failure
                    is not (
                        DeliveryLostException
                        or TaskEndedException
                        or UnavailableException
                        or OperationCanceledException
                    )
            )
        {
            // The exception can also be that of a property of the result, or that of a file.
            var text = (failure as Mq9Exception)?.Text ?? Failures.Describe(failure);
            return new TaskFailedException(
                $"the function has ended, but its result cannot be stored: {text}"
            )
            {
                IsDeliberate = false,
            };
        }
    }

    /// <summary>
    /// The text of an exception can contain a part of the message. For a sealed one, only the caller may get it.
    /// </summary>
    private async Task ReportFailureAsync(RunningTask task, Exception failure)
    {
        var (message, source, name) = (
            task.Link.Current,
            (IMessageSource)consumer,
            failure.GetType().Name
        );
        var isSealed = message.Head is not null;
        var traceback = isSealed || task.Id.Length == 0 ? null : Wire.Traceback(failure);
        var missingKey = task.Link.MissingKey ?? task.Link.KeyReason(failure);
        switch (failure)
        {
            case var _ when missingKey is not null && task.Link.HasTask:
                var waiting = task.Link.Client.Sealer.WaitForKey(message, missingKey);
                await source
                    .GiveBackAsync(message, waiting, CancellationToken.None)
                    .ConfigureAwait(false);
                break;
            case Mq9Exception { Code: "NOT_SEALED" } refusal when !task.IsLoaded:
                await consumer.RefuseAsync(message, refusal.Text).ConfigureAwait(false);
                break;
            case RetryLaterException deferral:
                var later = task.Link.WithinTimeouts(deferral);
                var reason = isSealed && deferral != task.Release ? name : later.Reason;
                var delay = later.At is null ? later.Delay : default(TimeSpan?);
                var release = new AckOptions
                {
                    Outcome = Outcome.Release,
                    Delay = delay,
                    At = later.At,
                    Reason = reason,
                    Raised = deferral.QuotesCause,
                };
                Log.Info(
                    $"message {message.MsgId} of {consumer.MailAddress} waits for {later.Delay}: {Wire.Reason(reason)}"
                );
                await source
                    .GiveBackAsync(message, release, CancellationToken.None)
                    .ConfigureAwait(false);
                break;
            case var _ when task.Link.IsFinal(failure):
                LogFailure(task, failure);
                var final = failure as TaskFailedException ?? new(failure.Message);
                await new TaskEnd(task.Link).FailAsync(final, traceback).ConfigureAwait(false);
                consumer.OnReported(message, isDropped: false);
                break;
            default:
                LogFailure(task, failure);
                var retry = new AckOptions
                {
                    Outcome = Outcome.Retry,
                    Reason = isSealed ? name : Failures.Describe(failure),
                };
                await source
                    .GiveBackAsync(
                        message,
                        retry with
                        {
                            Traceback = traceback,
                        },
                        CancellationToken.None
                    )
                    .ConfigureAwait(false);
                break;
        }
    }

    /// <summary>Writes the failure to the log and to the span of the run.</summary>
    private void LogFailure(RunningTask task, Exception failure)
    {
        var message = task.Link.Current;
        task.Span?.SetError(failure, task.Link.IsSealed);
        var text = $"the function has failed for message {message.MsgId} of {consumer.MailAddress}";
        if (message.Head is not null)
        {
            Log.Error(
                $"{text}: {failure.GetType().Name} (no text, because the message is sealed)\n{failure.StackTrace}"
            );
        }
        else if (failure is TaskFailedException final)
        {
            Log.Error($"{text}: {Wire.Reason(final.Reason)}");
        }
        else
        {
            Log.Error(text, failure);
        }
    }
}
