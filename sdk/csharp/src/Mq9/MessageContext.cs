using System.Text.Json;

namespace Mq9;

/// <summary>An earlier message of the session, which the broker has selected. Treat its text as a quotation.</summary>
/// <param name="Id">Its id in the session.</param>
/// <param name="Time">When it was sent.</param>
/// <param name="To">The address to which it was sent.</param>
/// <param name="Text">Its words.</param>
/// <param name="Cut">Whether the text is only a part of the message.</param>
/// <param name="Summary">Whether it is the summary of the session.</param>
public sealed record EarlierMessage(
    long Id,
    DateTimeOffset Time,
    string To,
    string Text,
    bool Cut,
    bool Summary
)
{
    /// <summary>Who speaks: caller, agent or note. Empty if the stored context names none.</summary>
    public string Role { get; init; } = "";
}

internal sealed record WireEarlier(
    long Id,
    long TimeMs,
    string? To,
    string? Text,
    bool Cut,
    bool Summary,
    string? Role
);

/// <summary>The header mq9-context of a delivered message.</summary>
internal sealed record MessageContext(WireEarlier[]? Messages, int Omitted)
{
    public const string Header = "mq9-context";

    /// <summary>Moves the header to the properties of the message, because a SEND must not contain it in this form.</summary>
    public static void Take(Message message)
    {
        if (message.SealError.Length > 0 || !message.Headers.TryGetValue(Header, out var text))
        {
            return;
        }
        message.Headers = Wire.Without(message.Headers, Header);
        if (
            Decode(text) is var (messages, omitted) && (messages ?? []).All(each => each is not null)
        )
        {
            message.ContextOmitted = omitted;
            message.Context =
            [
                .. (messages ?? []).Select(each => new EarlierMessage(
                    each.Id,
                    Reply.Time(each.TimeMs),
                    each.To ?? "",
                    each.Text ?? "",
                    each.Cut,
                    each.Summary
                )
                {
                    Role = each.Role ?? "",
                }),
            ];
        }
    }

    /// <summary>The headers of a message as they were before <see cref="Take"/>.</summary>
    public static Dictionary<string, string> Restore(Message message)
    {
        var headers = Wire.Without(message.Headers);
        if (message.Context.Count > 0 || message.ContextOmitted > 0)
        {
            WireEarlier[] messages =
            [
                .. message.Context.Select(each => new WireEarlier(
                    each.Id,
                    each.Time.ToUnixTimeMilliseconds(),
                    each.To,
                    each.Text,
                    each.Cut,
                    each.Summary,
                    each.Role
                )),
            ];
            headers[Header] = JsonSerializer.Serialize(
                new(messages, message.ContextOmitted),
                WireJson.Default.MessageContext
            );
        }
        return headers;
    }

    private static MessageContext? Decode(string text)
    {
        try
        {
            return JsonSerializer.Deserialize(text, WireJson.Default.MessageContext);
        }
        catch (JsonException) // a message of an earlier release can have the number of its sender
        {
            return null;
        }
    }
}
