using System.Text;
using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Runs;

namespace Mq9.Forms;

/// <summary>
/// The recorded error of a fan-out, with the position of the item that has failed.
/// </summary>
internal sealed class FanOutFailedException(int? item)
    : Exception(item is null ? "the loop has failed" : $"item {item} has failed")
{
    public int? Item => item;
}

/// <summary>
/// Records the decisions of forms. Each is a step whose work belongs to the client.
/// </summary>
internal static class Decisions
{
    public const string Start = ":start"; // the suffix of the first row of a fan-out or a timeout
    public const string Done = ":done"; // the suffix of the rows that record which items have completed

    private const int IdDigits = 12;

    /// <summary>
    /// Whether the forms can store rows. They cannot inside a step, or without a task.
    /// </summary>
    public static bool CanRecord(Run run) => run.Link.HasTask && run.Step is null;

    /// <summary>Throws INVALID_REQUEST unless the name leaves space for its suffixes.</summary>
    public static void CheckName(string name, string form)
    {
        CallNames.CheckName(name, form);
        var bytesMax = CallNames.NameBytesMax - Start.Length;
        if (Encoding.UTF8.GetByteCount(name) > bytesMax)
        {
            throw Errors.InvalidRequest($"the name of {form} can have {bytesMax} bytes");
        }
    }

    /// <summary>Returns the recorded decision, or else records what the function chooses.</summary>
    /// <remarks>
    /// The function gets an id that no other call of the task has. It does not count as work, so
    /// the task can be suspended while it waits. A <see cref="FanOutFailedException"/> is recorded
    /// and replayed like the error of a step.
    /// </remarks>
    public static async Task<JsonElement> DecideAsync(
        Run run,
        string name,
        Func<string, Task<JsonNode>> choose,
        CancellationToken cancellation,
        string? key = null
    )
    {
        if (!CanRecord(run))
        {
            return ToElement(await choose(name).WaitAsync(cancellation).ConfigureAwait(false));
        }
        run.BecomeDurable();
        var call = run.Describe(Kind.Step, name, key is null ? null : Encoding.UTF8.GetBytes(key));
        (call.Keyed, call.IsDecision) = (key is not null, true);
        call.IsValue = name is "mq9:now" or "mq9:uuid" or "mq9:random";
        return await run.PerformAsync(call, OutcomeAsync, cancellation).ConfigureAwait(false);

        async Task<JsonElement> OutcomeAsync(OpenCall opened)
        {
            if (opened.IsNew)
            {
                await RecordAsync(run, opened, choose).ConfigureAwait(false);
            }
            var value = await opened.ValueAsync().ConfigureAwait(false);
            return opened.Rows[^1].Kind == Kind.Failure
                ? throw new FanOutFailedException(value.Item)
                : value.Result;
        }
    }

    /// <summary>The time of the task: that of its broker, but a sealed task trusts none.</summary>
    public static long ClockMs(Run run) =>
        run.Link.IsSealed ? DateTimeOffset.UtcNow.ToUnixTimeMilliseconds() : run.Store.NowMs;

    /// <summary>
    /// Returns the time of the task, and first asks the broker for it if no reply has told it to
    /// this run.
    /// </summary>
    public static async Task<long> SynchronizedClockMsAsync(Run run)
    {
        var link = run.Link;
        if (link is { HasTask: true, IsSealed: false } && !run.Store.HasClock)
        {
            using var work = await run.Waits.BeginWorkAsync().ConfigureAwait(false);
            var command = new Command("TASK.STEPS", new() { ["limit"] = 1 });
            var reading = link.ReadAsync(
                command,
                link.Name,
                RunJson.Default.StepsReply,
                link.Stopping
            );
            run.Store.OnReply((await reading.ConfigureAwait(false)).NowMs);
        }
        return ClockMs(run);
    }

    private static JsonElement ToElement(JsonNode value) =>
        Values.Default.ToJson(value, "decision");

    private static async Task RecordAsync(
        Run run,
        OpenCall opened,
        Func<string, Task<JsonNode>> choose
    )
    {
        await opened.BeginNewWorkAsync().ConfigureAwait(false);
        var choosing = choose(run.StableKey(opened.Label)[..IdDigits]);
        opened.Race = choosing;
        using var end = CancellationTokenSource.CreateLinkedTokenSource(
            run.Waits.Over,
            opened.Cancellation
        );
        Row row;
        try
        {
            var result = await choosing.WaitAsync(end.Token).ConfigureAwait(false);
            row = opened.Label.Row(Kind.Step, new() { Result = ToElement(result) });
        }
        catch (FanOutFailedException failure)
        {
            row = opened.Label.Row(Kind.Failure, new() { Item = failure.Item });
            row.Error = failure.Message;
        }
        using var work = await run.Waits.BeginWorkAsync().ConfigureAwait(false);
        opened.ThrowIfCanceled(); // a cancellation from outside is no failure of an item
        opened.End(new(row));
    }
}
