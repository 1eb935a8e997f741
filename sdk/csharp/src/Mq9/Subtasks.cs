using System.Collections.Concurrent;
using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Objects;
using Mq9.Sealing;

namespace Mq9;

// The subtasks of one run. Each has a key that is the same in the next run, so the broker starts it only once.
public sealed partial class RunningTask
{
    private ConcurrentDictionary<(string Address, string Key), bool>? _usedKeys;
    private bool _isSettled; // the worker has a replacement, or will not get one

    /// <summary>Opens a subtask, which the broker cancels when this task ends.</summary>
    /// <remarks>In a later run, the same call finds the same subtask: by its MsgId, or else by its address and payload.</remarks>
    public async Task<Mq9Task> SubmitAsync(
        string mailAddress, object? payload, SendOptions? options = null, CancellationToken cancellationToken = default)
    {
        CheckRunning();
        if (Id.Length == 0)
        {
            throw new TaskFailedException("a subtask needs a task, but the message was not sent with SubmitAsync");
        }
        if (options is { SealFor: not null, MsgId: null or "" })
        {
            throw Errors.InvalidRequest("a sealed subtask needs a MsgId, by which the next run finds it");
        }
        using var ending = CancellationTokenSource.CreateLinkedTokenSource(Stopping, cancellationToken);
        var stop = ending.Token;
        var input = await Client.InputOfAsync(Outgoing.To(mailAddress, payload, options), stop).ConfigureAwait(false);
        var address = await RepeatAsync(_ => Client.VerifyAsync(mailAddress, stop), stop).ConfigureAwait(false);
        return await SubmitOnceAsync(input.At(address), stop).ConfigureAwait(false);
    }

    /// <summary>Opens a subtask, and waits for its result.</summary>
    /// <exception cref="TaskFailedException">It has no result. Unless the function catches this, its task fails too.</exception>
    public async Task<T> CallAsync<T>(
        string mailAddress, object? payload, SendOptions? options = null, CancellationToken cancellationToken = default)
    {
        var child = await SubmitAsync(mailAddress, payload, options, cancellationToken).ConfigureAwait(false);
        using var ending = CancellationTokenSource.CreateLinkedTokenSource(Stopping, cancellationToken);
        try
        {
            return await child.ResultAsync<T>(null, ending.Token).ConfigureAwait(false);
        }
        catch (TaskFailedException end)
        {
            throw new TaskFailedException($"subtask of {Wire.PublicAddress(mailAddress)} is {Words.Of(end.State)}: {end.Text}");
        }
    }

    /// <summary>True for the first caller: the subtask that replaces the worker, or the worker at the end of the run.</summary>
    internal bool Settle() => !Interlocked.Exchange(ref _isSettled, true);

    /// <summary>Without what differs between processes: the order of the keys in a dictionary, and the ids of files.</summary>
    private static JsonNode Stable(JsonElement json) => json.ValueKind switch
    {
        _ when Reference.Is(json) && Reference.From(json) is var file => $"{file.Sha256} {file.Name}",
        JsonValueKind.Object => new JsonObject(json.EnumerateObject().DistinctBy(each => each.Name)
            .OrderBy(each => each.Name, StringComparer.Ordinal)
            .Select(each => KeyValuePair.Create(each.Name, (JsonNode?)Stable(each.Value)))),
        JsonValueKind.Array => new JsonArray([.. json.EnumerateArray().Select(Stable)]),
        _ => Wire.Raw(json),
    };

    private async Task<Mq9Task> SubmitOnceAsync(Outgoing input, CancellationToken cancellation)
    {
        if (Wire.Optional(input.Options.MsgId) is { } msgId)
        {
            return await SendSubtaskAsync(input, msgId, cancellation).ConfigureAwait(false);
        }
        var (payload, headers) = input.Encode(Client.Values, Client.Sealer, msgId: null);
        var hash = Head.NewId(Values.Decode(payload, headers) is JsonElement json
            ? Stable(json).ToJsonString()
            : $"bytes {Convert.ToBase64String(payload.Span)}");
        var (used, address) = (LazyInitializer.EnsureInitialized(ref _usedKeys, () => []), Wire.PublicAddress(input.Address));
        var key = Enumerable.InfiniteSequence(1, 1).Select(count => $"{hash}.{count}")
            .First(each => used.TryAdd((address, each), true));
        try
        {
            return await SendSubtaskAsync(input, key, cancellation).ConfigureAwait(false);
        }
        catch
        {
            used.TryRemove((address, key), out _);
            throw;
        }
    }

    private async Task<Mq9Task> SendSubtaskAsync(Outgoing input, string key, CancellationToken cancellation)
    {
        // Without the priority, all waiting parents would start before the first child.
        var isOwn = Id == $"{Wire.PublicAddress(input.Address)}/{Name}";
        var message = input.WithHeader("mq9-priority", isOwn ? "urgent" : null) with
        {
            Options = input.Options with { MsgId = null },
            Head = input.Head is { } head ? head with { Id = Head.NewId($"{Id}/{key}") } : null,
        };
        var body = new JsonObject { ["key"] = key, ["sends"] = Wire.List(await EncodeAsync([message]).ConfigureAwait(false)) };
        var reply = await CommandAsync(new("TASK.SUBMIT", body), cancellation).ConfigureAwait(false);
        if (isOwn && Settle())
        {
            Consumer.AddWorker();
        }
        return Client.Submitted(message, reply.Task, null);
    }
}
