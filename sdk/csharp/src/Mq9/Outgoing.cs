using System.Diagnostics;
using Mq9.Runs;
using Mq9.Sealing;
using Mq9.Traces;
using Activity = System.Diagnostics.Activity;

namespace Mq9;

/// <summary>A message that the program wants to send.</summary>
/// <param name="Address">An address or the name of an agent; empty for a capability.</param>
/// <param name="Value">Bytes, text, or a value for JSON.</param>
/// <param name="Options">Those of the program.</param>
/// <param name="Head">What its envelope says, if it is sealed.</param>
/// <param name="Protocol">Headers that the client adds.</param>
internal sealed record Outgoing(
    string Address,
    object? Value,
    SendOptions Options,
    Head? Head,
    (string, string?)[] Protocol
)
{
    /// <summary>The running task that submits this message as a subtask.</summary>
    public TaskLink? Parent { get; init; }

    /// <summary>Of a subtask: its JSON as release 0.10 has written it, if that differs.</summary>
    public string? LiteralJson { get; init; }

    /// <summary>Whether the value is <see cref="LiteralJson"/>.</summary>
    public bool IsLiteral { get; init; }

    /// <summary>The task whose input this message replaces.</summary>
    public string? Corrects { get; init; }

    /// <summary>
    /// The context for its headers: at first that of the code that has created it.
    /// </summary>
    public ActivityContext? Trace { get; private init; } =
        TraceHeaders.ForNewMessage(Options.Headers);

    public Capability? Capability { get; private init; }

    public bool IsCapability => Capability is not null;

    /// <summary>The recipient as rows and keys name it: short, and without a secret.</summary>
    public string RowName => Capability?.RowName ?? Wire.PublicAddress(Address);

    /// <inheritdoc cref="Capability.Selection"/>
    public string Selection => Capability?.Selection ?? "";

    public string Subject =>
        IsCapability ? Wire.Subject("AGENT.SEND")
        : Corrects is null ? Wire.Subject("MSG.SEND", Address)
        : Wire.Subject("TASK.CORRECT", Address, Corrects);

    public static Outgoing To(string address, object? value, SendOptions? options) =>
        string.IsNullOrEmpty(address)
            ? throw Errors.InvalidAddress("it is empty")
            : new(address, value, options ?? new(), HeadFor(address, options), []);

    /// <summary>The broker selects the agent.</summary>
    public static Outgoing To(Capability capability, object? value, SendOptions? options) =>
        options?.SealFor is null
            ? new("", value, options ?? new(), Head: null, capability.Headers())
            {
                Capability = capability,
            }
            : throw Errors.InvalidRequest("SealFor and Capability exclude each other");

    public Outgoing WithHeader(string name, string? value) =>
        this with
        {
            Protocol = [.. Protocol, (name, value)],
        };

    /// <summary>The message with the context of the span that sends it, if there is one.</summary>
    public Outgoing SentIn(Activity? span) =>
        span is { IdFormat: ActivityIdFormat.W3C } ? this with { Trace = span.Context } : this;

    /// <summary>The message for the address that its name means.</summary>
    public Outgoing At(string address) =>
        address == Address
            ? this
            : this with
            {
                Address = address,
                Head = Head is null ? null : Head with { To = Head.SignedAddress(address) },
            };

    public Outgoing InSession(string session) =>
        this with
        {
            Options = Options with { Session = session },
        };

    /// <summary>
    /// Returns the message with its value as bytes of its own, because the program may change it
    /// before the message is sent.
    /// </summary>
    public Outgoing Frozen(Values values)
    {
        Dictionary<string, string> headers = [];
        var frozen = this with { Value = values.Encode(Value, headers).ToArray() };
        return frozen.WithHeader(
            Values.TypeHeader,
            headers.GetValueOrDefault(Values.TypeHeader)
        ) with
        {
            Options = Options with
            {
                Headers = Options.Headers?.ToDictionary(),
                Tags = Options.Tags?.ToArray(),
            },
        };
    }

    /// <summary>The payload and the headers for the broker. The id of the program replaces this one.</summary>
    public (ReadOnlyMemory<byte> Payload, Dictionary<string, string> Headers) Encode(
        Values values,
        Sealer sealer,
        string? msgId
    )
    {
        var headers = Wire.SendHeaders(Options, [(Wire.MsgIdHeader, msgId), .. Protocol]);
        if (Trace is { } trace)
        {
            TraceHeaders.Write(trace, headers);
        }
        var payload = values.Encode(Value, headers);
        return (
            Options.SealFor is { } name
                ? sealer.SealMessage(name, Head!, payload.Span, headers)
                : payload,
            headers
        );
    }

    private static Head? HeadFor(string address, SendOptions? options) =>
        options?.SealFor is null ? null : Head.Now("message", address, Head.NewId(options.MsgId));
}
