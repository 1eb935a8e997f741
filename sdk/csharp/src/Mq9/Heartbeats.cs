using System.Collections.Concurrent;
using System.Security.Cryptography;
using System.Text.Json.Nodes;

namespace Mq9;

/// <summary>Keeps all agents of a client online with one timer and one KEEPALIVE.</summary>
/// <remarks>docs/design/liveness.md has the protocol.</remarks>
internal sealed class Heartbeats(Mq9Client client)
{
    public const int IntervalSeconds = 10; // after three missing heartbeats, DISCOVER does not return the agent
    public const string LeaseHeader = "mq9-lease";

    private const int ReportsAtOnce = 32; // enough to share commits and writes

    private static readonly TimeSpan Interval = TimeSpan.FromSeconds(IntervalSeconds);
    private static readonly TimeSpan Check = TimeSpan.FromSeconds(1); // a heartbeat follows so long after a reconnect

    private readonly ConcurrentDictionary<Agent, Task> _agents = []; // with the latest REPORT that a heartbeat has started
    private readonly SemaphoreSlim _turns = new(ReportsAtOnce);
    private readonly Lock _gate = new(); // protects the next two fields
    private readonly Dictionary<string, int> _workers = []; // how many run, by public address
    private readonly HashSet<string> _unserved = []; // own mailboxes whose last worker has ended with an error
    private volatile string _leaseId = NewId();
    private bool _hasStarted;

    public string LeaseId => _leaseId;

    /// <summary>The agents of the client, including those that are closing.</summary>
    public ICollection<Agent> Agents => _agents.Keys;

    public void Add(Agent agent)
    {
        lock (_gate)
        {
            _unserved.Remove(agent.Address);
        }
        _agents[agent] = Task.CompletedTask;
        if (!Interlocked.Exchange(ref _hasStarted, true))
        {
            _ = RunAsync();
        }
    }

    public void Remove(Agent agent) => _agents.TryRemove(agent, out _);

    /// <summary>The lease may hold an instance that does not run. It lapses, and the next heartbeat moves the others.</summary>
    public void ReplaceLease() => _leaseId = NewId();

    /// <summary>Returns the address for <see cref="OnWorkerEnded"/>.</summary>
    public string OnWorkerStarted(string mailAddress)
    {
        var address = client.OwnAgents.AddressFor(mailAddress);
        lock (_gate)
        {
            _workers[address] = _workers.GetValueOrDefault(address) + 1;
            _unserved.Remove(address);
        }
        return address;
    }

    /// <summary>The error of a worker does not end the program, so its agent continues.</summary>
    public void OnWorkerEnded(string address, bool hasFailed)
    {
        lock (_gate)
        {
            if (--_workers[address] > 0)
            {
                return;
            }
            _workers.Remove(address);
            if (hasFailed && client.OwnAgents.Has(address))
            {
                _unserved.Add(address);
                _unserved.IntersectWith(Agents.Select(agent => agent.Address));
            }
        }
    }

    /// <summary>Whether the agent must report that it is unavailable.</summary>
    public bool HasLostWorkers(Agent agent)
    {
        lock (_gate)
        {
            return _unserved.Contains(agent.Address);
        }
    }

    private static string NewId() => RandomNumberGenerator.GetHexString(32, lowercase: true);

    /// <summary>Sends heartbeats until the connection is closed, also after each reconnect.</summary>
    private async Task RunAsync()
    {
        var (generation, sent) = (client.Connection.Generation, Clock.Now);
        while (!client.Connection.IsClosed)
        {
            if (generation != client.Connection.Generation || Clock.Now - sent >= Interval)
            {
                (generation, sent) = (client.Connection.Generation, Clock.Now);
                await RenewAsync().ConfigureAwait(false);
                StartReports();
            }
            await Task.Delay(Check).ConfigureAwait(false);
        }
    }

    private async Task RenewAsync()
    {
        var lease = _leaseId;
        var leased = Agents.Where(agent => agent.IsRunning && agent.LeaseId == lease).ToList();
        if (leased.Count == 0)
        {
            return;
        }
        int? count;
        try
        {
            var reply = await client
                .WithTimeout(Interval)
                .CommandAsync("AGENT.KEEPALIVE", [], new JsonObject { ["lease"] = lease })
                .ConfigureAwait(false);
            count = (int?)reply["agents"]; // absent if a shard has not replied
        }
        catch (Mq9Exception failure)
        {
            client.Log.Warning(
                $"cannot send the heartbeat of {leased.Count} agents; retrying: {failure.Message}"
            );
            return;
        }
        if (count < leased.Count(agent => agent.IsRunning))
        {
            leased.ForEach(agent => agent.LeaseId = "");
        }
    }

    /// <summary>Starts a REPORT for each agent that the lease does not cover.</summary>
    private void StartReports()
    {
        foreach (var (agent, report) in _agents)
        {
            var isReported = !agent.IsReportDue && agent.IsUnavailable == HasLostWorkers(agent);
            var isCovered = isReported && agent.LeaseId == _leaseId;
            if (!isCovered && report.IsCompleted)
            {
                _agents.TryUpdate(agent, ReportAsync(agent), report);
            }
        }
    }

    private async Task ReportAsync(Agent agent)
    {
        await _turns.WaitAsync().ConfigureAwait(false);
        try
        {
            if (agent.IsRunning)
            {
                await agent.ReportAsync(null).ConfigureAwait(false);
            }
        }
        catch (Mq9Exception failure)
        {
            if (agent.IsRunning)
            {
                client.Log.Warning(
                    $"cannot send a heartbeat for the agent \"{agent.Name}\"; retrying: {failure.Message}"
                );
            }
        }
        finally
        {
            _turns.Release();
        }
    }
}
