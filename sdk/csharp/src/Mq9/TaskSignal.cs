using System.Text.Json.Nodes;
using Mq9.Runs;
using Mq9.Sealing;

namespace Mq9;

/// <summary>The signal of <see cref="Mq9Client.SignalOrSubmitAsync"/>.</summary>
/// <param name="Name">As in <c>WaitForAsync</c>.</param>
/// <param name="Value">Anything that JSON can represent.</param>
/// <param name="Id">Signals with the same id count once.</param>
public sealed record TaskSignal(string Name, object? Value, string? Id = null)
{
    /// <summary>The body of a TASK.SIGNAL.</summary>
    internal JsonObject Fields(Mq9Client client, TaskSeal? seal)
    {
        CallNames.CheckName(Name, "a signal");
        var body = new JsonObject
        {
            ["name"] = CallNames.StoredName(seal?.Id, Name),
            ["value"] = Wire.Raw(client.Values.ToJson(Value, "value")),
        };
        if (seal is not null)
        {
            var head = Head.Now("signal", seal.Address, Head.NewId()) with { Re = seal.Id! };
            body["value"] = client.Sealer.SealValue(seal.Agent, head, Wire.Json(body).Span);
        }
        return body;
    }

    /// <summary>The header <c>mq9-signal</c>: JSON in ASCII.</summary>
    internal string Header(Mq9Client client, TaskSeal? seal)
    {
        var fields = Fields(client, seal);
        fields["id"] = Wire.Optional(Id) ?? client.Ids.Next();
        return Wire.AsciiJson(fields);
    }
}

/// <summary>A signal that the broker has accepted, and that the function has not read.</summary>
/// <param name="Number">Its position among the signals of the task.</param>
/// <param name="Name">Of a sealed task, a hash.</param>
/// <param name="Time">When it has arrived.</param>
public sealed record UnreadSignal(long Number, string Name, DateTimeOffset Time);

public sealed partial class Mq9Client
{
    /// <summary>Signals the task with the <c>MsgId</c> of the options. If there is none, the same commit submits it.</summary>
    /// <exception cref="TaskEndedException">The task has ended, and still has this id.</exception>
    public async Task<Mq9Task> SignalOrSubmitAsync(
        string mailAddress,
        object? payload,
        TaskSignal signal,
        SendOptions options,
        CancellationToken cancellationToken = default
    )
    {
        if (string.IsNullOrEmpty(options.MsgId))
        {
            throw Errors.InvalidRequest("SignalOrSubmitAsync needs a MsgId");
        }
        var input = await InputOfAsync(
                Outgoing.To(mailAddress, payload, options),
                cancellationToken
            )
            .ConfigureAwait(false);
        TaskSeal? seal = null;
        if (options.SealFor is { } agent) // a seal contains the address
        {
            var address = await VerifyAsync(mailAddress, cancellationToken).ConfigureAwait(false);
            seal = new(Wire.PublicAddress(address), input.Head!.Id, agent);
        }
        input = input
            .WithHeader("mq9-task", "new")
            .WithHeader("mq9-signal", signal.Header(this, seal));
        var reply = await PostAsync(input, cancellationToken).ConfigureAwait(false);
        return Submitted(input.At(KnownAddress(input.Address)), reply.Task, reply.MailAddress);
    }
}
