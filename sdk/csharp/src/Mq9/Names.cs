using System.Buffers;
using System.Collections.Concurrent;
using System.Text.Json.Nodes;

namespace Mq9;

// Turns the names of agents into addresses. The broker decides, and the client remembers its replies.
public sealed partial class Mq9Client
{
    private const int KnownNamesMax = 1024;

    private static readonly SearchValues<char> AddressCharacters = SearchValues.Create(
        "abcdefghijklmnopqrstuvwxyz0123456789.@"
    );
    private static readonly string[] AddressFields = ["mail_address", "dead_letter", "session"];

    private readonly ConcurrentDictionary<string, string> _addresses = [];
    private readonly Dictionary<string, Task<string>> _turns = []; // of the latest call that waits for the address of a name

    /// <summary>The address that the latest request for this text has used.</summary>
    internal string KnownAddress(string text) => _addresses.GetValueOrDefault(text, text);

    /// <summary>The address for a request that cannot be repeated with another one: this asks about each new text.</summary>
    internal Task<string> VerifyAsync(string text, CancellationToken cancellation) =>
        MayBeName(text) && !_addresses.ContainsKey(text)
            ? LookUpAsync(text, cancellation)
            : Task.FromResult(KnownAddress(text));

    /// <summary>
    /// Resolves a name in another cluster for a subtask, whose address must never change. Throws
    /// UNAVAILABLE while the broker can neither ask that cluster, nor knows its last reply.
    /// </summary>
    internal Task<string> ConfirmAtPeerAsync(string text, CancellationToken cancellation)
    {
        var isUnresolved = text.Contains('@') && NeedsLookup(text) && KnownAddress(text) == text;
        return isUnresolved
            ? LookUpAsync(text, new() { ["name"] = text, ["wait"] = true }, cancellation)
            : Task.FromResult(KnownAddress(text));
    }

    /// <summary>Runs a request for a mailbox. If that seems to be missing, repeats it for the agent with this name.</summary>
    internal async Task<T> AtMailboxAsync<T>(
        string text,
        Func<string, Task<T>> request,
        CancellationToken cancellation
    )
    {
        var (used, isFresh) = (text, NeedsLookup(text) && !_addresses.ContainsKey(text));
        try
        {
            return await InTurnAsync(text, address => request(used = address), cancellation)
                .ConfigureAwait(false);
        }
        catch (RequestException failure)
            when (failure.Code is "MAILBOX_NOT_FOUND" or "FORBIDDEN" && MayBeName(text) && !isFresh)
        {
            var other = await LookUpAsync(text, cancellation).ConfigureAwait(false);
            if (other == used || other == text)
            {
                throw;
            }
            return await request(other).ConfigureAwait(false);
        }
    }

    private static bool MayBeName(string text) => text is [not '$', ..] && !text.Contains('~');

    /// <summary>A text that looks like an address costs no request.</summary>
    private static bool NeedsLookup(string text) =>
        text.AsSpan().ContainsAnyExcept(AddressCharacters) && MayBeName(text);

    private Task<string> ResolveAsync(string text, CancellationToken cancellation) =>
        InTurnAsync(text, Task.FromResult, cancellation);

    /// <summary>Replaces the names in the fields of a request.</summary>
    private async Task ResolveAsync(JsonObject body, CancellationToken cancellation)
    {
        foreach (var name in AddressFields)
        {
            if (body[name] is JsonValue field && field.TryGetValue(out string? text))
            {
                body[name] = await ResolveAsync(text, cancellation).ConfigureAwait(false);
            }
        }
    }

    /// <summary>A mailbox of this request is missing. The agent of one of its messages may have another one.</summary>
    private void ForgetRecipients(JsonObject body)
    {
        var recipients = (body["sends"] as JsonArray ?? [])
            .Select(item => $"{item?["to"]}")
            .ToHashSet();
        foreach (var entry in _addresses.Where(each => recipients.Contains(each.Value)))
        {
            _addresses.TryRemove(entry);
        }
    }

    /// <summary>Starts a request when its address is known. Calls share one lookup, and start in their order.</summary>
    private Task<T> InTurnAsync<T>(
        string text,
        Func<string, Task<T>> request,
        CancellationToken cancellation
    )
    {
        // The lookup of a run or of a call with a limit has another deadline, so nobody shares it.
        if (NeedsLookup(text) && (_owner is not null || _limit is not null))
        {
            return AloneAsync();
        }
        if (NeedsLookup(text))
        {
            lock (_turns)
            {
                if (_turns.TryGetValue(text, out var before) || !_addresses.ContainsKey(text))
                {
                    var turn = new TaskCompletionSource<string>();
                    _turns[text] = turn.Task;
                    return AfterAsync(before ?? LookUpAsync(text, CancellationToken.None), turn)
                        .Unwrap()
                        .WaitAsync(cancellation);
                }
            }
        }
        return request(KnownAddress(text));

        async Task<T> AloneAsync() =>
            await request(await VerifyAsync(text, cancellation).ConfigureAwait(false))
                .ConfigureAwait(false);

        async Task<Task<T>> AfterAsync(Task<string> before, TaskCompletionSource<string> turn)
        {
            try
            {
                return request(await before.ConfigureAwait(ConfigureAwaitOptions.ForceYielding));
            }
            finally
            {
                lock (_turns)
                {
                    if (_turns[text] == turn.Task)
                    {
                        _turns.Remove(text);
                    }
                    else
                    {
                        _ = Task.Run(() => turn.SetFromTask(before), CancellationToken.None); // the next call is outside the lock
                    }
                }
            }
        }
    }

    private Task<string> LookUpAsync(string text, CancellationToken cancellation) =>
        LookUpAsync(text, new() { ["name"] = text }, cancellation);

    private async Task<string> LookUpAsync(
        string text,
        JsonObject request,
        CancellationToken cancellation
    )
    {
        string address;
        try
        {
            var command = new Command("AGENT.RESOLVE", request);
            var reply = await CallExactlyAsync(command, WireJson.Default.SentReply, cancellation)
                .ConfigureAwait(false);
            address = reply.MailAddress ?? text;
        }
        catch (RequestException) // the request with the text gets the error that the program expects
        {
            _addresses.TryRemove(text, out _);
            return text;
        }
        if (_addresses.Count >= KnownNamesMax)
        {
            _addresses.TryRemove(_addresses.MaxBy(each => each.Key == each.Value)); // rather an address than a name
        }
        return _addresses[text] = address;
    }
}
