using System.Collections.Concurrent;
using System.Security.Cryptography;
using System.Text;
using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Objects;
using Mq9.Sealing;

namespace Mq9.Runs;

/// <summary>Submits the children of one run. The broker knows a child by its address and a key, so later runs find it.</summary>
/// <remarks><code>
/// the call has    the key is
/// a Name          the name, and a number that a row reserves for this call before the child starts
/// a MsgId         this text
/// neither         a hash of the payload, with a count of equal calls
/// </code>
/// The position of a call would not do: a run that continues from a snapshot skips calls, and would get another result.
/// The description of a capability stands for the address. NO_AGENT is stored like a failure, so a replay takes the same branch.
/// </remarks>
internal sealed class Subtasks(Run run)
{
    // Most parents have ended before they would ask whether their children are blocked.
    private static readonly TimeSpan FirstCheck = TimeSpan.FromMilliseconds(50);
    private static readonly TimeSpan CheckMax = TimeSpan.FromSeconds(1);

    private readonly ConcurrentDictionary<(string Address, string Key), bool> _usedKeys = [];
    private long _number = run.History.All(Kind.Subtask).Select(row => row.Ref).DefaultIfEmpty().Max();
    private bool _isWatched;

    private TaskLink Link => run.Link;

    private Mq9Client Client => run.Link.Client;

    /// <summary>Starts a child, or finds it.</summary>
    public async Task<Mq9Task> SubmitAsync(Outgoing given, CancellationToken cancellation)
    {
        var options = given.Options;
        Check(options);
        var named = options.Name is null || run.Step is not null
            ? null
            : await ReserveAsync(given, options.Name, cancellation).ConfigureAwait(false);
        using var work = await run.Waits.BeginWorkAsync().ConfigureAwait(false);
        using var ending = CancellationTokenSource.CreateLinkedTokenSource(run.Waits.Over, cancellation);
        var stop = ending.Token;
        var input = await Client.InputOfAsync(given with { Parent = Link }, stop).ConfigureAwait(false);
        input = input.At(await Link.RepeatAsync(_ => Client.VerifyAsync(given.Address, stop), stop).ConfigureAwait(false));
        var finding = named is not null ? ChildAsync(input, $"{named.Name}.{named.Key}", named, stop)
            : Wire.Optional(options.MsgId) is { } msgId ? ChildAsync(input, msgId, ResultCall(input, msgId), stop)
            : CountedChildAsync(input, (options.Name ?? Hash(input)) + input.Selection, stop);
        return await finding.ConfigureAwait(false);
    }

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

    private void Check(SendOptions options)
    {
        if (!Link.HasTask)
        {
            throw new TaskFailedException("a subtask needs a task, but the message was not sent with SubmitAsync");
        }
        if (options is { Name: not null, MsgId: [_, ..] })
        {
            throw Errors.InvalidRequest("a subtask has either a Name or a MsgId");
        }
        if (options is { SealFor: not null, Name: null, MsgId: null or "" })
        {
            throw Errors.InvalidRequest("a sealed subtask needs a Name or a MsgId, by which the next run finds it");
        }
    }

    /// <summary>The call for the result of a child with a name. Its key is the number of the child.</summary>
    private async Task<Call> ReserveAsync(Outgoing message, string name, CancellationToken cancellation)
    {
        History.CheckName(name, "a subtask");
        run.Waits.BecomeDurable();
        byte[] input = [.. CallInput.Of(Client.Values, message.RowName + message.Selection), (byte)',', .. Outline(message)];
        var call = run.History.Count(Kind.Subtask, name, input, hasPlace: true);
        var row = await run.FindAsync(Kind.Subtask, call).ConfigureAwait(false);
        if (row is null)
        {
            await run.BeginNewWorkAsync(cancellation).ConfigureAwait(false);
            var number = Interlocked.Increment(ref _number);
            row = await run.RecordAsync(call.Row(Kind.Subtask, reference: number)).ConfigureAwait(false);
        }
        await run.ValueAsync(row).ConfigureAwait(false); // checks the seal
        return new(call.Name, $"{row.Ref}");
    }

    /// <summary>A hash would let the broker guess a sealed payload. One with files has no JSON before their upload.</summary>
    private byte[] Outline(Outgoing message)
    {
        try
        {
            return CallInput.Of(Client.Values, message.Options.SealFor is null ? message.Value : null);
        }
        catch (RequestException)
        {
            return [];
        }
    }

    private string Hash(Outgoing input)
    {
        var (payload, headers) = input.Encode(Client.Values, Client.Sealer, msgId: null);
        return Head.NewId(Values.Decode(payload, headers) is JsonElement json
            ? Stable(json).ToJsonString()
            : $"bytes {Convert.ToBase64String(payload.Span)}");
    }

    /// <summary>Null inside a step, whose own row contains what it has made of the result.</summary>
    private Call? ResultCall(Outgoing input, string stem) =>
        run.Step is null ? run.History.Count(Kind.Result, input.RowName, Encoding.UTF8.GetBytes(stem)) : null;

    /// <summary>A step that is skipped must not change the counts of other calls. Neither must a snapshot.</summary>
    private async Task<Mq9Task> CountedChildAsync(Outgoing input, string stem, CancellationToken cancellation)
    {
        var (step, floor) = (run.Step, run.History.Floor);
        var start = step is not null ? $"{step.Key}.{stem}" : floor != 0 ? $"{stem}.{floor}" : stem;
        var (used, address) = (step?.Subtasks ?? _usedKeys, input.RowName);
        var key = Enumerable.InfiniteSequence(1, 1).Select(count => $"{start}.{count}")
            .First(each => used.TryAdd((address, each), true));
        try
        {
            return await ChildAsync(input, key, ResultCall(input, stem), cancellation).ConfigureAwait(false);
        }
        catch // the same call must have the same key again
        {
            used.TryRemove((address, key), out _);
            throw;
        }
    }

    /// <summary>An earlier run may have seen the end of the child. After a retry, one without a result runs again.</summary>
    private async Task<Mq9Task> ChildAsync(Outgoing input, string key, Call? call, CancellationToken cancellation)
    {
        while (call is not null && run.History.TakeEqual(Kind.Result, call) is { } row)
        {
            if (row.Error is null || row.Number > run.Store.RetriedAt)
            {
                var outcome = await run.ValueAsync(row).ConfigureAwait(false);
                if (row.Error == NotFoundException.NoAgent)
                {
                    throw RefusalIn(outcome);
                }
                return new(Client, outcome.Id ?? "") { AsChild = new(run, call: null, receipt: null, outcome) };
            }
        }
        if (run.IsCollecting) // the function may need nothing but the object
        {
            var id = $"{(input.IsCapability ? Link.Address : Wire.PublicAddress(input.Address))}/unknown";
            return new(Client, id) { AsChild = new(run, call, receipt: null, outcome: null) };
        }
        try
        {
            return await StartAsync(input, KeyInRound(key, input.Options), call, cancellation).ConfigureAwait(false);
        }
        catch (NotFoundException failure) when (failure.Code == NotFoundException.NoAgent && call is not null)
        {
            var outcome = new RowValue { Id = "", State = "failed", Reason = failure.Text, Candidates = [.. failure.Candidates] };
            var row = call.Row(Kind.Result, outcome);
            row.Error = failure.Code;
            await run.RecordAsync(row).ConfigureAwait(false);
            throw RefusalIn(outcome);
        }
    }

    private Mq9Exception RefusalIn(RowValue outcome) => Link.AsFinal(
        new NotFoundException(NotFoundException.NoAgent, outcome.Reason ?? "") { Candidates = outcome.Candidates ?? [] });

    /// <summary>After a retry from a step, a child is new unless the task has kept the row of its submission.</summary>
    private string KeyInRound(string first, SendOptions options)
    {
        var round = run.Store.Round;
        if (round != 0)
        {
            var kept = run.History.All(Kind.Subtask).FirstOrDefault(row => first == $"{row.Call.Name}.{row.Ref}");
            round = kept?.Stored?.Round ?? round;
        }
        var key = round == 0 ? first : $"{first}.r{round}";
        var isTooLong = Encoding.UTF8.GetByteCount(key) > History.NameBytesMax && key != options.MsgId;
        return isTooLong ? Convert.ToHexStringLower(SHA256.HashData(Encoding.UTF8.GetBytes(key))) : key;
    }

    private async Task<Mq9Task> StartAsync(Outgoing input, string key, Call? call, CancellationToken cancellation)
    {
        // Without the priority, all waiting parents would start before the first child.
        var isOwn = Wire.PublicAddress(input.Address) == Link.Address;
        var message = input.WithHeader("mq9-priority", isOwn ? "urgent" : null) with
        {
            Options = input.Options with { MsgId = null },
            Head = input.Head is { } head ? head with { Id = Head.NewId($"{Link.Current.TaskId}/{key}") } : null,
        };
        var sends = await Link.EncodeAsync([message]).ConfigureAwait(false);
        var command = new Command("TASK.SUBMIT", new() { ["key"] = key, ["sends"] = Wire.List(sends) });
        var reply = await Link.CommandAsync(command, cancellation).ConfigureAwait(false);
        if (isOwn || reply.MailAddress == Link.Address)
        {
            Link.GiveUpPlace();
        }
        else if (Link.Place.YieldsPlace && !Interlocked.Exchange(ref _isWatched, true))
        {
            _ = MakeRoomWhenBlockedAsync();
        }
        var child = Client.Submitted(message, reply.Task, input.IsCapability ? reply.MailAddress : null);
        return new(Client, child.Id) { AsChild = new(run, call, reply, outcome: null) };
    }

    /// <summary>A run that cannot end while it waits must not stop its agent, for example while a child asks a person.</summary>
    private async Task MakeRoomWhenBlockedAsync()
    {
        for (var pause = FirstCheck; ; pause = Clock.Min(2 * pause, CheckMax))
        {
            await Task.Delay(pause, run.Waits.Over).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
            if (run.Waits.Over.IsCancellationRequested)
            {
                return;
            }
            if (!run.Waits.CanEnd && await Link.ReadQueueAsync().ConfigureAwait(false) is { Blocked: true })
            {
                Link.GiveUpPlace();
                return;
            }
        }
    }
}
