using System.Reflection;
using System.Security.Cryptography;
using System.Text.Json.Nodes;

namespace Mq9;

/// <summary>A registered agent. Several programs can run the same agent, and share its messages.</summary>
/// <remarks>
/// Each program has an <i>instance</i> id in its reports. So it can see that there are others, and that the agent must stay
/// registered when this program ends.
/// </remarks>
public sealed class Agent : IAsyncDisposable
{
    private const int HeartbeatSeconds = 10; // after three missing heartbeats, DISCOVER does not return the agent
    private const int TtlSeconds = 86_400; // an agent that stays away for a day is removed

    private static readonly TimeSpan Check = TimeSpan.FromSeconds(1); // the agent reports so long after a reconnect
    private static readonly TimeSpan OthersCheck = TimeSpan.FromMinutes(1);
    private static readonly TimeSpan OthersKept = TimeSpan.FromMinutes(3);

    private readonly Mq9Client _client;
    private readonly AgentMailbox _mailbox;
    private readonly MailboxSettings _settings;
    private readonly JsonObject _card;
    private readonly JsonObject _report; // also its lock
    private readonly string _instance = RandomNumberGenerator.GetHexString(16, lowercase: true);
    private readonly CancellationTokenSource _stop = new();
    private readonly Lazy<Task> _closing;
    private Task _heartbeats = Task.CompletedTask;
    private string _completeAddress = "";
    private TimeSpan _othersUntil; // the other programs that were seen probably still run
    private TimeSpan _othersChecked;
    private bool _hasWarned;

    internal Agent(Mq9Client client, string name, string description, AgentOptions options)
    {
        var clean = Wire.Optional(AgentNames.Clean(name)) ?? throw Errors.InvalidRequest("an agent needs a name");
        (_client, Name, _settings, _closing) = (client, name, options, new(UnregisterAsync));
        _mailbox = new(client, clean, Wire.Optional(options.Mailbox), Wire.Optional(options.Key) ?? AgentKey.Own(client.Log));
        _card = client.Values.ToObject(options.Card, "the card");
        (_card["name"], _card["heartbeat"], _card["ttl"]) = (name, HeartbeatSeconds, TtlSeconds);
        if (description.Length > 0)
        {
            _card["description"] = description;
        }
        _report = new() { ["instance"] = _instance, ["program"] = Assembly.GetEntryAssembly()?.GetName().Name };
    }

    /// <summary>Its name, a text for people.</summary>
    public string Name { get; }

    /// <summary>
    /// Its mailbox. Other programs can only send to this address. The program that runs the agent can also read it.
    /// </summary>
    public string Address => Wire.PublicAddress(_completeAddress);

    internal bool IsClosed => _closing is { IsValueCreated: true, Value.IsCompleted: true };

    /// <summary>Tells the registry the state of the agent, for example <c>new { status = "busy" }</c>.</summary>
    /// <remarks>The fields stay until they are replaced.</remarks>
    public Task ReportAsync(object? fields, CancellationToken cancellationToken = default) =>
        _client.AgentReportAsync(Report(_client.Values.ToObject(fields, "the report")), cancellationToken);

    /// <summary>
    /// Ends the heartbeats, and unregisters the agent if no other program runs it. The client does it when it closes.
    /// </summary>
    public Task CloseAsync() => _closing.Value;

    /// <summary>The same as <see cref="CloseAsync"/>.</summary>
    public ValueTask DisposeAsync() => new(CloseAsync());

    internal async Task StartAsync(CancellationToken cancellation)
    {
        await LookForOthersAsync(cancellation).ConfigureAwait(false);
        await RegisterAsync(cancellation).ConfigureAwait(false);
        _heartbeats = StayRegisteredAsync(_stop.Token);
    }

    private static JsonObject Merge(JsonObject target, JsonObject fields)
    {
        foreach (var (name, value) in fields)
        {
            target[name] = value?.DeepClone();
        }
        return target;
    }

    /// <summary>Adds fields to the latest report, and returns the body for it.</summary>
    private JsonObject Report(JsonObject fields)
    {
        lock (_report)
        {
            return Merge(Merge([], Merge(_report, fields)), new() { ["name"] = Name, ["mailbox"] = _completeAddress });
        }
    }

    /// <summary>Creates the mailbox, if it does not exist, and registers the agent.</summary>
    private async Task RegisterAsync(CancellationToken cancellation)
    {
        _completeAddress = await _mailbox.OpenAsync(cancellation).ConfigureAwait(false);
        _client.OwnAgents.Add(Name, _completeAddress);
        if (Wire.Settings(_settings).WithoutNulls().Count > 0)
        {
            await _client.MailboxUpdateAsync(_completeAddress, _settings, cancellation).ConfigureAwait(false);
        }
        await _client.AgentRegisterAsync(Merge(Report([]), _card), cancellation).ConfigureAwait(false);
    }

    /// <summary>Sees whether the latest report of this agent came from another program.</summary>
    private async Task LookForOthersAsync(CancellationToken cancellation)
    {
        var pattern = Name.EndsWith('*') ? $"{Name}*" : Name; // a star at the end stands for any text
        var reply = await _client.CommandAsync("AGENT.DISCOVER", [], new JsonObject { ["name"] = pattern }, cancellation)
            .ConfigureAwait(false);
        _othersChecked = Clock.Now;
        foreach (var card in (reply["agents"] as JsonArray ?? []).OfType<JsonObject>())
        {
            var latest = Merge(Merge([], card), card["report"] as JsonObject ?? []);
            if ($"{latest["name"]}" == Name.Trim() && $"{latest["instance"]}" != _instance)
            {
                _othersUntil = Clock.Now + OthersKept;
                WarnOf($"{latest["program"]}");
            }
        }
    }

    /// <summary>
    /// Copies of one program share an agent on purpose. Two different ones probably have the same name by accident.
    /// </summary>
    private void WarnOf(string program)
    {
        if (program.Length > 0 && program != $"{Report([])["program"]}" && !Interlocked.Exchange(ref _hasWarned, true))
        {
            _client.Log.Warning(
                $"the program {program} also runs the agent \"{Name}\", and gets a part of its messages: "
                + "different agents need different names");
        }
    }

    /// <summary>Sends heartbeats, also at once after a reconnect.</summary>
    private async Task StayRegisteredAsync(CancellationToken stop)
    {
        var (generation, sent) = (_client.Connection.Generation, Clock.Now);
        while (!_client.Connection.IsClosed)
        {
            await Task.Delay(Check, stop).ConfigureAwait(false);
            if (generation != _client.Connection.Generation || (Clock.Now - sent).TotalSeconds >= HeartbeatSeconds)
            {
                (generation, sent) = (_client.Connection.Generation, Clock.Now);
                try
                {
                    await SendHeartbeatAsync(stop).ConfigureAwait(false);
                }
                catch (Mq9Exception failure)
                {
                    _client.Log.Warning($"cannot send a heartbeat for the agent \"{Name}\"; retrying: {failure.Message}");
                }
            }
        }
    }

    private async Task SendHeartbeatAsync(CancellationToken stop)
    {
        try
        {
            await ReportAsync(null, stop).ConfigureAwait(false);
        }
        catch (NotFoundException) // the broker does not know the agent
        {
            await RegisterAsync(stop).ConfigureAwait(false);
        }
        if (Clock.Now - _othersChecked >= OthersCheck)
        {
            await LookForOthersAsync(stop).ConfigureAwait(false);
        }
    }

    private async Task UnregisterAsync()
    {
        await _stop.CancelAsync().ConfigureAwait(false);
        await _heartbeats.ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        try
        {
            await LookForOthersAsync(CancellationToken.None).ConfigureAwait(false);
            if (Clock.Now > _othersUntil)
            {
                await _client.AgentUnregisterAsync(_completeAddress, Name).ConfigureAwait(false);
            }
        }
        catch (NotFoundException)
        {
            // Somebody else has unregistered the agent.
        }
        catch (Mq9Exception failure)
        {
            _client.Log.Warning($"the agent \"{Name}\" is not unregistered, and expires later: {failure.Message}");
        }
    }
}
