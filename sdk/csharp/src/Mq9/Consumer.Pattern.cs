using System.Text.Json.Nodes;

namespace Mq9;

// The consumer of a pattern keeps one worker, a member, for each matching mailbox.
public sealed partial class Consumer
{
    private static readonly TimeSpan MatchRetry = TimeSpan.FromSeconds(1);

    private readonly Dictionary<string, Consumer> _members = [];

    private bool IsPattern => MailAddress.Split('.').Any(token => token is "*" or ">");

    private async Task RunPatternAsync()
    {
        var following = FollowAsync();
        await _isStopping.Task.ConfigureAwait(false);
        await _closing.CancelAsync().ConfigureAwait(false);
        await following.ConfigureAwait(false);
        var draining = Task.WhenAll(_members.Values.Select(member => member.FinishAsync()));
        await Task.WhenAny(draining, _isCanceled.Task).ConfigureAwait(false);
        await Task.WhenAll(_members.Values.Select(member => member.StopAsync())).ConfigureAwait(false);
        _hasEnded.Set();
        _hasFetched.Set();
    }

    /// <summary>Starts and stops members until the consumer stops. With UntilEmpty, only the first list counts.</summary>
    private async Task FollowAsync()
    {
        try
        {
            var pause = await MatchAsync().ConfigureAwait(false);
            if (_members.Count == 0)
            {
                Client.Log.Warning($"no mailbox that the client may list matches {MailAddress} yet");
            }
            while (!(Options.UntilEmpty && _members.Count == 0) && !await _isStopping.WaitAsync(pause).ConfigureAwait(false))
            {
                RemoveEndedMembers();
                pause = Options.UntilEmpty ? pause : await MatchAgainAsync().ConfigureAwait(false);
            }
        }
        catch (Exception failure) // the program gets it, unless it has stopped the consumer
        {
            OnFailure(failure);
        }
        StopFetching();
    }

    private async Task<TimeSpan> MatchAgainAsync()
    {
        try
        {
            return await MatchAsync().ConfigureAwait(false);
        }
        catch (Mq9Exception failure) when (failure is not UnavailableException { Retryable: false })
        {
            Client.Log.Warning($"cannot list the mailboxes of {MailAddress}: {failure.Message}; retrying");
            return MatchRetry;
        }
    }

    /// <summary>Makes the members agree with the list of the broker, and returns the pause until the next list.</summary>
    private async Task<TimeSpan> MatchAsync()
    {
        var body = new JsonObject { ["pattern"] = MailAddress };
        var reply = await Client.CommandAsync("MAILBOX.MATCH", [], body, _closing.Token).ConfigureAwait(false);
        string[] addresses = [.. (reply["addresses"] as JsonArray ?? []).GetValues<string>()];
        foreach (var address in _members.Keys.Except(addresses))
        {
            _ = _members[address].StopAsync();
        }
        foreach (var address in addresses.Where(address => !_members.ContainsKey(address)))
        {
            _members[address] = new(Client, address, Options, _function);
            _members[address].Start();
        }
        return (long?)reply["again_ms"] is { } pauseMs ? TimeSpan.FromMilliseconds(pauseMs) : MatchRetry;
    }

    /// <summary>Throws the error of a member, unless it concerns only the mailbox of this member.</summary>
    private void RemoveEndedMembers()
    {
        foreach (var member in _members.Values.Where(member => member._hasEnded.IsSet).ToArray())
        {
            _members.Remove(member.MailAddress);
            if (member._failure is { SourceException: not (NotFoundException or ForbiddenException) } failure)
            {
                failure.Throw();
            }
        }
    }
}
