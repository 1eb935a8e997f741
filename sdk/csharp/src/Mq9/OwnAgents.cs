using System.Collections.Concurrent;
using System.Text.Json.Nodes;

namespace Mq9;

/// <summary>The complete addresses of the agents that this program runs on one broker or cluster.</summary>
/// <remarks>So the program can use the public ones, which it also finds in the registry, with each of its clients.
/// Agents that have ended are forgotten as docs/design/routing.md describes.</remarks>
internal sealed class OwnAgents(int endedMax)
{
    private const int EndedAgentsMax = 1024;

    private static readonly ConcurrentDictionary<string, OwnAgents> ByServers = [];

    private readonly Lock _gate = new(); // only for changes, because every command reads the tables
    private readonly ConcurrentDictionary<string, OwnMailbox> _byAddress = [];
    private readonly ConcurrentDictionary<string, string> _byName = [];
    private readonly List<Id> _ended = []; // those that may be forgotten, the oldest first

    public bool HasForgotten { get; private set; }

    public static OwnAgents Of(string servers) =>
        ByServers.GetOrAdd(servers, _ => new(EndedAgentsMax));

    /// <summary>The complete addresses that the agent key gives for a public one. Dead letters have the token of their source.</summary>
    public static IEnumerable<string> DerivedAddresses(string key, string address)
    {
        yield return $"{address}~{AgentNames.OwnerToken(key, address)}";
        if (address.EndsWith(".dead", StringComparison.Ordinal))
        {
            yield return $"{address}~{AgentNames.OwnerToken(key, address[..^".dead".Length])}";
        }
    }

    /// <summary>Counts an instance of an agent. Call the result once, when it ends. The key is the agent key of the user.</summary>
    public Action Add(string name, string address, string? key)
    {
        var (id, deadLetter) = (new Id(name, address), AgentNames.DeadLetterAddress(address));
        lock (_gate)
        {
            var mailbox = Store(address);
            var use = mailbox.Agents.GetValueOrDefault(id) ?? new();
            use.Instances++;
            use.NeedsToken = !IsDerivable(key, address) || !IsDerivable(key, deadLetter);
            mailbox.Agents[id] = Store(deadLetter).Agents[id] = use;
            mailbox.AgentName = name;
            _byName[name] = address;
            _ended.Remove(id);
            return () => Release(id, use);
        }
    }

    /// <summary>This program can read the mailbox at this complete address.</summary>
    public void Open(string address)
    {
        lock (_gate)
        {
            Store(address);
        }
    }

    /// <summary>The owner token of this mailbox is of no more use, unless an agent still runs there.</summary>
    public void OnMailboxRemoved(string mailAddress)
    {
        var address = Wire.PublicAddress(mailAddress);
        lock (_gate)
        {
            if (!_byAddress.TryGetValue(address, out var mailbox) || mailbox.Agents.Count == 0)
            {
                _byAddress.TryRemove(address, out _);
                return;
            }
            foreach (var (id, use) in mailbox.Agents.ToArray())
            {
                if (use.NeedsToken && Wire.PublicAddress(id.Complete) == address)
                {
                    use.NeedsToken = false;
                    RetireIfUnused(id, use);
                }
            }
        }
    }

    public string Complete(string address) =>
        _byAddress.GetValueOrDefault(address)?.Complete ?? address;

    /// <summary>The name of the agent with this public address, if this program runs it.</summary>
    public string? NameAt(string address) => _byAddress.GetValueOrDefault(address)?.AgentName;

    public bool Has(string address) => _byAddress.ContainsKey(address);

    /// <summary>The public address for an address, or for the name of one of these agents.</summary>
    public string AddressFor(string text) =>
        Wire.PublicAddress(_byName.GetValueOrDefault(text, text));

    /// <summary>The body of a command about an agent, with the complete address if this program runs the agent.</summary>
    public JsonObject WithOwner(JsonObject body)
    {
        if (
            (
                Wire.Optional(body["mailbox"]?.ToString())
                ?? _byName.GetValueOrDefault($"{body["name"]}")
            ) is
            { } mailbox
        )
        {
            body["mailbox"] = Complete(mailbox);
        }
        return body;
    }

    private static bool IsDerivable(string? key, string complete) =>
        !complete.Contains('~')
        || (
            key is not null
            && DerivedAddresses(key, Wire.PublicAddress(complete)).Contains(complete)
        );

    private OwnMailbox Store(string complete)
    {
        var address = Wire.PublicAddress(complete);
        var mailbox = _byAddress.GetValueOrDefault(address) ?? new();
        mailbox.Complete = complete;
        return _byAddress[address] = mailbox;
    }

    private void Release(Id id, Use use)
    {
        lock (_gate)
        {
            use.Instances--;
            RetireIfUnused(id, use);
        }
    }

    private void RetireIfUnused(Id id, Use use)
    {
        if (use.Instances > 0 || use.NeedsToken)
        {
            return;
        }
        _ended.Add(id);
        if (_ended.Count > endedMax)
        {
            Forget(_ended[0]);
        }
    }

    private void Forget(Id id)
    {
        HasForgotten = true;
        _ended.Remove(id);
        _byName.TryRemove(KeyValuePair.Create(id.Name, id.Complete));
        var address = Wire.PublicAddress(id.Complete);
        foreach (var each in new[] { address, AgentNames.DeadLetterAddress(address) })
        {
            var agents = _byAddress[each].Agents;
            agents.Remove(id);
            if (agents.Count == 0)
            {
                _byAddress.TryRemove(each, out _);
            }
        }
    }

    private readonly record struct Id(string Name, string Complete);

    private sealed class Use
    {
        /// <summary>How many instances of the agent run.</summary>
        public int Instances { get; set; }

        /// <summary>Whether its mailbox may exist, and the agent key does not give the token.</summary>
        public bool NeedsToken { get; set; }
    }

    private sealed class OwnMailbox
    {
        /// <summary>Empty if only the agent key has opened the mailbox.</summary>
        public Dictionary<Id, Use> Agents { get; } = [];

        public string Complete { get; set; } = "";

        public string? AgentName { get; set; }
    }
}
