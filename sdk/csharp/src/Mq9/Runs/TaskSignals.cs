using System.Text.Json;

namespace Mq9.Runs;

internal sealed record WireSignal(long Number, string? Name, JsonElement? Value, long TimeMs);

internal sealed record SignalsReply(
    WireSignal[]? Signals,
    bool More,
    long NowMs,
    bool DeliveryPaused
) : Reply;

/// <summary>Gives the signals of a task to its function, each to one call. A row says which signal a call has got.</summary>
internal sealed class TaskSignals(Run run)
{
    private const long NoSignal = 0;

    private readonly Lock _gate = new(); // protects the next fields
    private readonly Dictionary<long, WireSignal> _byNumber = [];
    private readonly Dictionary<string, SortedSet<long>> _untaken = []; // their numbers, by name
    private readonly HashSet<long> _taken = [.. ReadRows(run).Select(row => row.Ref)];
    private readonly HashSet<string> _envelopes = [];
    private readonly Dictionary<long, Mq9Exception> _missingKeys = []; // of unopened signals
    private long _last; // the number of the newest signal

    private long Last => Volatile.Read(ref _last);

    public async Task<T> WaitForAsync<T>(
        string name,
        TimeSpan? timeout,
        T otherwise,
        CancellationToken cancellation
    )
    {
        CallNames.CheckName(name, "a signal");
        long? timeoutMs = timeout is { } time
            ? Sleeps.CheckedMs(time, "the wait for a signal")
            : null;
        run.BeginWait(nameof(RunningTask.WaitForAsync));
        run.BecomeDurable();
        return await run.PerformAsync(run.Describe(Kind.Signal, name), OutcomeAsync, cancellation)
            .ConfigureAwait(false);

        async Task<T> OutcomeAsync(OpenCall opened)
        {
            if (opened.IsNew)
            {
                await opened.BeginNewWorkAsync().ConfigureAwait(false);
                await EndAsync(opened, await NextAsync<T>(opened, timeoutMs).ConfigureAwait(false))
                    .ConfigureAwait(false);
                opened.TraceWait("signal", name);
            }
            return opened.Rows[^1].Ref == NoSignal
                ? otherwise
                : await ValueAsync<T>(opened).ConfigureAwait(false);
        }
    }

    /// <summary>The numbers of the signals that the calls of these rows have got.</summary>
    public List<long> TakenIn(List<Row> rows)
    {
        lock (_gate)
        {
            var numbers = rows.Where(row => row is { Kind: Kind.Signal, Ref: not NoSignal })
                .Select(row => row.Ref);
            return [.. numbers.Where(_taken.Contains)];
        }
    }

    /// <summary>A snapshot has replaced these rows.</summary>
    public void Forget(List<Row> rows)
    {
        lock (_gate)
        {
            var numbers = TakenIn(rows);
            _taken.ExceptWith(numbers);
            numbers.ForEach(number => _byNumber.Remove(number));
        }
    }

    /// <summary>The signal of a canceled call is free again.</summary>
    private static IEnumerable<Row> ReadRows(Run run)
    {
        var dropped = run.Dispatcher.With(replay =>
            replay.Journal.Records.FindAll(each => each.Dropped is not null)
        );
        return run.Store.All(Kind.Signal).Except(dropped.SelectMany(each => each.Rows));
    }

    private WireSignal Find(long number)
    {
        lock (_gate)
        {
            return _missingKeys.TryGetValue(number, out var missingKey)
                ? throw missingKey
                : _byNumber[number];
        }
    }

    private async Task EndAsync(OpenCall opened, long number)
    {
        var timeMs =
            number == NoSignal
                ? opened.Rows.LastOrDefault()?.DueMs ?? run.Store.NowMs
                : Find(number).TimeMs;
        try
        {
            if (number != NoSignal)
            {
                await opened.YieldToDeliveryPauseAsync(run.Store.NowMs).ConfigureAwait(false);
            }
            await opened
                .EndAtAsync(timeMs, opened.Label.Row(Kind.Signal, reference: number))
                .ConfigureAwait(false);
        }
        catch (OperationCanceledException) when (number != NoSignal)
        {
            GiveBack(opened.Call.Name, number);
            throw;
        }
    }

    /// <summary>Frees the signal of a canceled call, and lets other calls search again.</summary>
    private void GiveBack(string name, long number)
    {
        lock (_gate)
        {
            _taken.Remove(number);
            Untaken(name).Add(number);
        }

        // A call can be between its search and its wait, which the run does not know yet.
        foreach (var other in run.Dispatcher.OpenCalls)
        {
            if (other.SignalWait is { } wait && wait.Signal == name)
            {
                wait.IsWoken = true;
                wait.HasOutcome = true;
            }
        }
        run.Waits.Wake(name);
    }

    private async Task<T> ValueAsync<T>(OpenCall opened)
    {
        if (opened.Rows[^1].Ref > Last)
        {
            await ReadAllAsync().ConfigureAwait(false);
        }
        try
        {
            return Converted<T>(Find(opened.Rows[^1].Ref));
        }
        catch (JsonException failure)
        {
            return await opened.PauseForTypeAsync<T>(failure.Message).ConfigureAwait(false);
        }
    }

    /// <summary>The number of the signal for a call. It has a row if a run has begun this wait.</summary>
    private async Task<long> NextAsync<T>(OpenCall opened, long? timeoutMs)
    {
        await ReadAllAsync().ConfigureAwait(false);
        while (true)
        {
            var (call, begun) = (opened.Call, opened.Rows.LastOrDefault());
            var wait = new Wait
            {
                Signal = call.Name,
                SignalsAfter = Last,
                UntilMs = begun?.DueMs ?? 0,
            };
            opened.SignalWait = wait;
            var number = Take<T>(call.Name, wait.UntilMs);
            var isOnlyLooking = begun is null && timeoutMs == 0;
            var isLate = wait.UntilMs != 0 && wait.UntilMs <= run.Store.NowMs;
            if (number != NoSignal || isOnlyLooking || isLate)
            {
                return number;
            }
            if (begun is null)
            {
                await opened
                    .NoteAsync(opened.Label.Row(Kind.Wait), new(DelayMs: timeoutMs))
                    .ConfigureAwait(false);
            }
            else
            {
                opened.BeginWaiting();
                await run
                    .Waits.WaitAsync(wait, end => WaitForNameAsync(wait, end), opened.Cancellation)
                    .ConfigureAwait(false);
            }
        }
    }

    /// <summary>The number of the oldest signal that has arrived in time, and has the right type.</summary>
    private long Take<T>(string name, long dueMs)
    {
        lock (_gate)
        {
            var inTime = Untaken(name)
                .TakeWhile(each => dueMs == 0 || _byNumber[each].TimeMs <= dueMs);
            // A signal without its key may be forged, so it comes last. Find throws for it.
            var number = inTime
                .Where(each => !_missingKeys.ContainsKey(each) && Fits<T>(_byNumber[each]))
                .Concat(inTime.Where(_missingKeys.ContainsKey))
                .FirstOrDefault(NoSignal);
            Untaken(name).Remove(number);
            _taken.Add(number);
            return number;
        }
    }

    private bool Fits<T>(WireSignal signal)
    {
        try
        {
            Converted<T>(signal);
            return true;
        }
        catch (JsonException failure)
        {
            var problem = run.Link.IsSealed ? "" : $": {failure.Message}";
            run.Link.Client.Log.Warning(
                $"signal {signal.Number} of a task is ignored: it is no {typeof(T).Name}{problem}"
            );
            return false;
        }
    }

    private T Converted<T>(WireSignal signal) =>
        run.Link.Client.Values.Convert<T>(Values.FromJson(signal.Value));

    /// <summary>Returns when there is a new signal with this name, or the deadline has passed.</summary>
    private async Task WaitForNameAsync(Wait wait, CancellationToken cancellation)
    {
        while (!wait.IsWoken && !HasNews(wait))
        {
            var remaining =
                wait.UntilMs == 0
                    ? Mq9Task.Wait
                    : TimeSpan.FromMilliseconds(wait.UntilMs - run.Store.NowMs);
            var time = Clock.Min(Clock.Max(remaining, TimeSpan.Zero), Mq9Task.Wait);
            var hasMore = await ReadAsync(wait.SignalsAfter, time, cancellation)
                .ConfigureAwait(false);
            if (time == TimeSpan.Zero && !hasMore)
            {
                return;
            }
        }
    }

    /// <summary>Another branch may have read them. If there are none, the wait skips the signals with other names.</summary>
    private bool HasNews(Wait wait)
    {
        lock (_gate)
        {
            var hasNews = Untaken(wait.Signal!).Max > wait.SignalsAfter;
            wait.SignalsAfter = hasNews ? wait.SignalsAfter : _last;
            return hasNews;
        }
    }

    private async Task ReadAllAsync()
    {
        using var work = await run.Waits.BeginWorkAsync().ConfigureAwait(false);
        while (await ReadAsync(Last, TimeSpan.Zero, run.Waits.Over).ConfigureAwait(false))
        {
            // There is a further page.
        }
    }

    /// <summary>Reads the next page. Returns whether there is a further one.</summary>
    private async Task<bool> ReadAsync(long after, TimeSpan wait, CancellationToken cancellation)
    {
        var command = new Command(
            "TASK.SIGNALS",
            new() { ["after"] = after, ["max_wait_ms"] = Wire.Milliseconds(wait) }
        );
        var reply = await run
            .Link.ReadAsync(
                command with
                {
                    Wait = wait,
                },
                run.Store.Name,
                RunJson.Default.SignalsReply,
                cancellation
            )
            .ConfigureAwait(false);
        run.Store.OnReply(reply.NowMs);
        run.Link.IsDeliveryPaused = reply.DeliveryPaused;
        lock (_gate)
        {
            foreach (var signal in (reply.Signals ?? []).Where(each => each.Number > _last))
            {
                _last = signal.Number;
                Add(run.Link.IsSealed ? Opened(signal) : signal);
            }
        }
        return reply.More;
    }

    private void Add(WireSignal? signal)
    {
        if (
            signal is not null
            && _byNumber.TryAdd(signal.Number, signal)
            && !_taken.Contains(signal.Number)
        )
        {
            Untaken(signal.Name ?? "").Add(signal.Number);
        }
    }

    /// <summary>
    /// Unseals a signal. Returns null if the caller has not sealed the signal under this name, or
    /// the broker repeats it.
    /// </summary>
    private WireSignal? Opened(WireSignal signal)
    {
        var link = run.Link;
        try
        {
            var (json, head) = link.Client.Sealer.OpenValue(
                signal.Value,
                "signal",
                new(link.Current.Head!.To, link.First.SealedId, link.First.Sender)
            );
            var content = json.Deserialize(RunJson.Default.WireSignal);
            return content?.Name == signal.Name && _envelopes.Add(head.Id)
                ? signal with
                {
                    Value = content?.Value,
                }
                : null;
        }
        catch (Mq9Exception refusal) when (Sealing.MissingKeys.ReasonOf(refusal) is not null)
        {
            _missingKeys[signal.Number] = refusal;
            return signal;
        }
        catch (Mq9Exception refusal)
        {
            link.Client.Log.Warning(
                $"signal {signal.Number} of a sealed task is ignored: {refusal.Text}"
            );
            return null;
        }
    }

    private SortedSet<long> Untaken(string name) =>
        _untaken.GetValueOrDefault(name) ?? (_untaken[name] = []);
}
