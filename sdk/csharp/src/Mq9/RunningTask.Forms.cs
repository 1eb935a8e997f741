using System.Buffers.Binary;
using System.Runtime.CompilerServices;
using System.Security.Cryptography;
using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Forms;

namespace Mq9;

/// <summary>The options of a fan-out.</summary>
public sealed record MapOptions<TItem>
{
    /// <summary>
    /// How many items run at a time: all by default. A task keeps its first limit.
    /// </summary>
    public int? Limit { get; init; }

    /// <summary>What identifies an item in each run. By default, that is its whole JSON.</summary>
    public Func<TItem, object?>? Key { get; init; }
}

/// <summary>The options of an approval.</summary>
public sealed record ApproveOptions
{
    /// <summary>
    /// Names the question. Changed words are asked again, but pause the task once an earlier run
    /// has received the answer.
    /// </summary>
    public string? Name { get; init; }

    /// <inheritdoc cref="AskOptions.Approvers"/>
    public IReadOnlyList<string>? Approvers { get; init; }

    /// <summary>Without an answer in this time, the result is false.</summary>
    public TimeSpan? Timeout { get; init; }
}

// The explicit forms. They record each decision that depends on timing.
public sealed partial class RunningTask
{
    private const int SeedDigits = 32;

    /// <summary>Calls a function for each item, and returns the results in their order.</summary>
    /// <remarks>
    /// The function can make all durable calls, and those of two items never mix. After an
    /// exception, the running steps are stored, the other items are canceled, and this throws it.
    /// </remarks>
    public Task<TResult[]> MapAsync<TItem, TResult>(
        string name,
        IEnumerable<TItem> items,
        Func<TItem, CancellationToken, Task<TResult>> function,
        MapOptions<TItem>? options = null,
        CancellationToken cancellationToken = default
    ) =>
        CheckedAsync(async () =>
        {
            var plan = FanOutPlan<TItem>.Of(Client.Values, name, items, options);
            var results = new TResult[plan.Items.Length];
            var fanOut = new FanOut<TItem, TResult>(RunOfCaller, plan, function);
            await using var leaving = fanOut.ConfigureAwait(false);
            await fanOut.StartAsync(cancellationToken).ConfigureAwait(false);
            while (await fanOut.NextAsync().ConfigureAwait(false) is var (index, _, result))
            {
                results[index] = result;
            }
            return results;
        });

    /// <summary>Runs a function without a result for each item.</summary>
    public Task MapAsync<TItem>(
        string name,
        IEnumerable<TItem> items,
        Func<TItem, CancellationToken, Task> function,
        MapOptions<TItem>? options = null,
        CancellationToken cancellationToken = default
    ) =>
        MapAsync(
            name,
            items,
            (item, stop) => function(item, stop).WithoutResultAsync(),
            options,
            cancellationToken
        );

    /// <summary>
    /// Runs a function for each item, and yields the results in the order of completion, which each
    /// replay repeats.
    /// </summary>
    /// <remarks>Leaving the loop stores the running steps, and cancels the other items.</remarks>
    public IAsyncEnumerable<(TItem Item, TResult Result)> AsCompletedAsync<TItem, TResult>(
        string name,
        IEnumerable<TItem> items,
        Func<TItem, CancellationToken, Task<TResult>> function,
        MapOptions<TItem>? options = null,
        CancellationToken cancellationToken = default
    )
    {
        var plan = Checked(() => FanOutPlan<TItem>.Of(Client.Values, name, items, options));
        return new Completions<TItem, TResult>(
            () => new(RunOfCaller, plan, function),
            cancellationToken
        );
    }

    /// <summary>Limits the time of any code, also across waits, crashes and releases.</summary>
    /// <remarks>
    /// At the deadline, the body's token and all of its durable calls are canceled.
    /// </remarks>
    /// <exception cref="TimeoutException">
    /// Unless the function catches it, the task fails.
    /// </exception>
    public Task<T> TimeoutAsync<T>(
        string name,
        TimeSpan duration,
        Func<CancellationToken, Task<T>> body,
        CancellationToken cancellationToken = default
    ) =>
        CheckedAsync(() =>
            new DurableTimeout(RunOfCaller, name, duration).RunAsync(body, cancellationToken)
        );

    /// <summary>Runs a body without a result under a durable timeout.</summary>
    public Task TimeoutAsync(
        string name,
        TimeSpan duration,
        Func<CancellationToken, Task> body,
        CancellationToken cancellationToken = default
    ) => TimeoutAsync(name, duration, stop => body(stop).WithoutResultAsync(), cancellationToken);

    /// <summary>Runs a body under a durable timeout that ends at a time.</summary>
    public Task<T> TimeoutAsync<T>(
        string name,
        DateTimeOffset deadline,
        Func<CancellationToken, Task<T>> body,
        CancellationToken cancellationToken = default
    ) =>
        CheckedAsync(() =>
            new DurableTimeout(RunOfCaller, name, deadline).RunAsync(body, cancellationToken)
        );

    /// <summary>Runs a body without a result under a durable timeout that ends at a time.</summary>
    public Task TimeoutAsync(
        string name,
        DateTimeOffset deadline,
        Func<CancellationToken, Task> body,
        CancellationToken cancellationToken = default
    ) => TimeoutAsync(name, deadline, stop => body(stop).WithoutResultAsync(), cancellationToken);

    /// <summary>Asks the caller for an approval. True only after a clear yes.</summary>
    /// <remarks>
    /// The yes belongs to the identical question. If a later run has other words, it asks again.
    /// A named approval pauses the task instead, once an earlier run has received its answer. So
    /// compute varying parts in a step.
    /// </remarks>
    public async Task<bool> ApproveAsync(
        object? question,
        ApproveOptions? options = null,
        CancellationToken cancellationToken = default
    )
    {
        // A yes to "Pay 5?" must not approve "Pay 5000?", whatever has changed the words.
        var rules = new AskOptions
        {
            Name = options?.Name,
            Approvers = options?.Approvers,
            Type = "boolean",
            IsExact = true,
        };
        if (options?.Timeout is not { } duration)
        {
            return await AskAsync<bool>(question, rules, cancellationToken).ConfigureAwait(false);
        }
        if (!Link.IsSealed)
        {
            rules = rules with { Timeout = duration, Default = false };
            return await AskAsync<bool>(question, rules, cancellationToken).ConfigureAwait(false);
        }

        // A broker cannot sign a default answer, so the worker of a sealed task keeps the deadline.
        var timeout = Checked(() => new DurableTimeout(RunOfCaller, "mq9:approval", duration));
        try
        {
            return await timeout
                .RunAsync(stop => AskAsync<bool>(question, rules, stop), cancellationToken)
                .ConfigureAwait(false);
        }
        catch (TimeoutException expiry) when (expiry == timeout.Expiry)
        {
            OnAnswered(rules.Name, new("", null, "", IsDefault: true));
            return false;
        }
    }

    /// <summary>The time of the broker. Each replay gets the same one.</summary>
    public async Task<DateTimeOffset> NowAsync(CancellationToken cancellationToken = default)
    {
        var time = await RecordAsync("mq9:now", ChooseAsync, cancellationToken)
            .ConfigureAwait(false);
        return Reply.Time(time.GetInt64());

        async Task<JsonNode> ChooseAsync(string _) =>
            await Decisions.SynchronizedClockMsAsync(RunOfCaller).ConfigureAwait(false);
    }

    /// <summary>A random id. Each replay gets the same one.</summary>
    public async Task<Guid> NewGuidAsync(CancellationToken cancellationToken = default)
    {
        var fresh = Task.FromResult<JsonNode>($"{Guid.NewGuid()}");
        var id = await RecordAsync("mq9:uuid", _ => fresh, cancellationToken).ConfigureAwait(false);
        return id.GetGuid();
    }

    /// <summary>A generator with the same numbers in each replay. It is not for secrets.</summary>
    public async Task<Random> RandomAsync(CancellationToken cancellationToken = default)
    {
        var fresh = Task.FromResult<JsonNode>(RandomNumberGenerator.GetHexString(SeedDigits, true));
        var seed = await RecordAsync("mq9:random", _ => fresh, cancellationToken)
            .ConfigureAwait(false);
        var bytes = Convert.FromHexString($"{seed}");
        return new StableRandom(BinaryPrimitives.ReadUInt64BigEndian(bytes));
    }

    private Task<JsonElement> RecordAsync(
        string name,
        Func<string, Task<JsonNode>> choose,
        CancellationToken cancellation,
        [CallerMemberName] string call = ""
    ) => CheckedAsync(() => Decisions.DecideAsync(RunOfCaller, name, choose, cancellation), call);
}
