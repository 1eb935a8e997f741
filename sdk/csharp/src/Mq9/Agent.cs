using System.Reflection;
using System.Security.Cryptography;
using System.Text.Json.Nodes;

namespace Mq9;

/// <summary>A registered agent. Several programs can run the same agent, and share its messages.</summary>
/// <remarks>
/// The broker tracks each program as an <i>instance</i>: the agent has the card of the newest one, and ends with the last one.
/// </remarks>
public sealed class Agent : IAsyncDisposable
{
    private const int TtlSeconds = 86_400; // an agent that stays away for a day is removed

    private readonly Mq9Client _client;
    private readonly AgentMailbox _mailbox;
    private readonly string? _userKey; // null if the agent has its own key
    private readonly Declarations _declarations;
    private readonly MailboxSettings _settings;
    private readonly JsonObject _card;
    private readonly JsonObject _report; // also its lock
    private readonly string _instance = RandomNumberGenerator.GetHexString(16, lowercase: true);
    private readonly SemaphoreSlim _registration = new(1); // no REGISTER may follow the UNREGISTER
    private readonly Lazy<Task> _closing;
    private volatile bool _isRunning = true;
    private int _reportsSent;
    private string _completeAddress = "";
    private bool _hasWarned;
    private Action? _release; // ends this instance in OwnAgents

    internal Agent(Mq9Client client, string name, string description, AgentOptions options)
    {
        var clean =
            Wire.Optional(AgentNames.Clean(name))
            ?? throw Errors.InvalidRequest("an agent needs a name");
        (_client, Name, _settings, _closing) = (client, name, options, new(UnregisterAsync));
        _userKey = Wire.Optional(options.Key) is null ? AgentKey.Own(client.Log) : null;
        _mailbox = new(
            client,
            clean,
            Wire.Optional(options.Mailbox),
            Wire.Optional(options.Key) ?? _userKey
        );
        _declarations = new(client, _mailbox, options);
        _card = client.Values.ToObject(options.Card, "the card");
        (_card["name"], _card["heartbeat"], _card["ttl"]) = (
            name,
            Heartbeats.IntervalSeconds,
            TtlSeconds
        );
        if (description.Length > 0)
        {
            _card["description"] = description;
        }
        var program = Assembly.GetEntryAssembly()?.GetName().Name;
        _card["program"] ??= program;
        _report = new() { ["program"] = program };
    }

    /// <summary>The name of the agent, a text for people.</summary>
    public string Name { get; }

    /// <summary>
    /// The address of the agent's mailbox. Other programs can only send to this address. The
    /// program that runs the agent can also read it.
    /// </summary>
    public string Address => Wire.PublicAddress(_completeAddress);

    internal bool IsRunning => _isRunning;

    /// <summary>
    /// The id of the lease to which the broker has attached the agent, or empty.
    /// </summary>
    internal string LeaseId { get; set; } = "";

    /// <summary>Whether the broker may lack its latest report.</summary>
    internal bool IsReportDue { get; private set; }

    /// <summary>Whether its latest report says that its last worker has failed.</summary>
    internal bool IsUnavailable { get; private set; }

    /// <summary>Tells the registry the state of the agent, for example <c>new { status = "busy" }</c>.</summary>
    /// <remarks>The fields stay until they are replaced.</remarks>
    public async Task ReportAsync(object? fields, CancellationToken cancellationToken = default)
    {
        var added = _client.Values.ToObject(fields, "the report");
        try
        {
            await SendReportAsync(added, cancellationToken).ConfigureAwait(false);
        }
        catch (NotFoundException) // the broker does not know this instance
        {
            await RegisterAgainAsync().WaitAsync(cancellationToken).ConfigureAwait(false);
            await SendReportAsync([], cancellationToken).ConfigureAwait(false);
        }
    }

    /// <summary>
    /// Ends the heartbeats, and unregisters the agent if no other program runs it. The client does it when it closes.
    /// </summary>
    public Task CloseAsync() => _closing.Value;

    /// <summary>Closes the agent, as <see cref="CloseAsync"/> does.</summary>
    public ValueTask DisposeAsync() => new(CloseAsync());

    internal async Task StartAsync(CancellationToken cancellation)
    {
        try
        {
            await RegisterAsync(cancellation).ConfigureAwait(false);
        }
        catch
        {
            _release?.Invoke();
            throw;
        }
        _client.Heartbeats.Add(this);
    }

    private static JsonObject Merge(JsonObject target, JsonObject fields)
    {
        foreach (var (name, value) in fields)
        {
            target[name] = value?.DeepClone();
        }
        return target;
    }

    private JsonObject Identity() =>
        new()
        {
            ["name"] = Name,
            ["mailbox"] = _completeAddress,
            ["instance"] = _instance,
        };

    /// <summary>Adds fields to the latest report, and returns the body for it.</summary>
    private JsonObject Report(JsonObject fields)
    {
        lock (_report)
        {
            return Merge(Merge([], Merge(_report, fields)), Identity());
        }
    }

    private async Task SendReportAsync(JsonObject added, CancellationToken cancellation)
    {
        var number = Interlocked.Increment(ref _reportsSent);
        IsReportDue = true;
        var report = Report(added);
        var isUnavailable = IsUnavailable = _client.Heartbeats.HasLostWorkers(this);
        if (isUnavailable)
        {
            report["status"] = "unavailable";
        }
        await AttachAsync(new("AGENT.REPORT", report), cancellation).ConfigureAwait(false);
        IsReportDue = number != Volatile.Read(ref _reportsSent); // a newer report may have overtaken this one
    }

    /// <summary>Sends a REGISTER or a REPORT, which also attaches the agent to the lease, unless it has stopped.</summary>
    private async Task<JsonObject> AttachAsync(Command command, CancellationToken cancellation)
    {
        var leaseId = _client.Heartbeats.LeaseId;
        command = command with { LeaseId = _isRunning ? leaseId : null };
        var reply = await _client
            .CallAsync(command, WireJson.Default.OtherReply, cancellation)
            .ConfigureAwait(false);
        var fields = reply.ToObject();
        LeaseId = JsonNode.DeepEquals(fields["leased"], true) ? leaseId : "";
        return fields;
    }

    /// <summary>Creates the mailbox, if it does not exist, and registers the agent.</summary>
    private async Task RegisterAsync(CancellationToken cancellation)
    {
        _completeAddress = await _mailbox.OpenAsync(cancellation).ConfigureAwait(false);
        // With access control, a request without the token is forbidden, and the client tries no key.
        var key = _client.Connection.NeedsCredentials ? null : _userKey;
        var releasePrevious = _release;
        _release = _client.OwnAgents.Add(Name, _completeAddress, key);
        releasePrevious?.Invoke();
        if (Wire.Settings(_settings).WithoutNulls().Count > 0)
        {
            await _client
                .MailboxUpdateAsync(_completeAddress, _settings, cancellation)
                .ConfigureAwait(false);
        }
        var card = Merge(Identity(), _card); // reported fields would invalidate its signature
        card["instance"] = _instance;
        var headers = await _declarations.HeadersAsync(cancellation).ConfigureAwait(false);
        var command = _client.RegisterCommand(card) with { Declarations = headers };
        try
        {
            var reply = await AttachAsync(command, cancellation).ConfigureAwait(false);
            _declarations.OnRegistered(reply);
            if (reply["other_programs"] is JsonArray and [var program, ..])
            {
                WarnOf($"{program}");
            }
        }
        catch (Exception failure)
            when (failure is UnavailableException or OperationCanceledException)
        {
            _client.Heartbeats.ReplaceLease(); // the broker may have registered the agent
            throw;
        }
    }

    private async Task RegisterAgainAsync()
    {
        await _registration.WaitAsync().ConfigureAwait(false);
        try
        {
            if (_isRunning)
            {
                await RegisterAsync(CancellationToken.None).ConfigureAwait(false);
            }
        }
        finally
        {
            _registration.Release();
        }
    }

    /// <summary>
    /// Copies of one program share an agent on purpose. Two different ones probably have the same name by accident.
    /// </summary>
    private void WarnOf(string program)
    {
        if (!Interlocked.Exchange(ref _hasWarned, true))
        {
            _client.Log.Warning(
                $"the program {program} also runs the agent \"{Name}\", and gets a part of its messages: "
                    + "different agents need different names"
            );
        }
    }

    private async Task UnregisterAsync()
    {
        _isRunning = false;
        await _registration.WaitAsync().ConfigureAwait(false);
        try
        {
            await _client
                .CallAsync(new("AGENT.UNREGISTER", Identity()), CancellationToken.None)
                .ConfigureAwait(false);
        }
        catch (NotFoundException)
        {
            // Somebody else has unregistered the agent.
        }
        catch (Mq9Exception failure)
        {
            _client.Heartbeats.ReplaceLease();
            _client.Log.Warning(
                $"the agent \"{Name}\" is not unregistered, and expires later: {failure.Message}"
            );
        }
        finally
        {
            _client.Heartbeats.Remove(this);
            _release?.Invoke();
            _registration.Release();
        }
    }
}
