namespace Mq9;

/// <summary>Whether a client can reach a broker.</summary>
public enum Mq9ConnectionState
{
    /// <summary>A broker has accepted its login.</summary>
    Connected,

    /// <summary>
    /// The client has lost its connection, and dials again. Calls wait meanwhile.
    /// </summary>
    Reconnecting,

    /// <summary>
    /// The client is not opened yet, is closed, or has used its last reconnect attempt.
    /// </summary>
    Closed,
}

/// <summary>The state of a client's connection at one moment, for probes and logs.</summary>
/// <param name="State">Whether the client can reach a broker.</param>
/// <param name="Server">The URL of its broker without credentials; null if it has none.</param>
/// <param name="Since">When the state began.</param>
/// <param name="LastError">
/// Why the last connection ended or the last dial failed. It stays after a reconnect.
/// </param>
/// <param name="Reconnects">How often the client has replaced a lost connection.</param>
public sealed record Mq9Health(
    Mq9ConnectionState State,
    string? Server,
    DateTimeOffset Since,
    string? LastError,
    int Reconnects
)
{
    /// <summary>Whether the state is <see cref="Mq9ConnectionState.Connected"/>.</summary>
    public bool IsConnected => State == Mq9ConnectionState.Connected;
}
