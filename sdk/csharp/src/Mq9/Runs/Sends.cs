using System.Text;

namespace Mq9.Runs;

/// <summary>The messages of <c>RunningTask.Send</c>. Each leaves in the commit of something else, so only once.</summary>
/// <remarks>
/// That is the row of its step, or else the result, the next snapshot or the next wait. With a wait, a durable run also stores a
/// row for the message, because the next run sends it again.
/// </remarks>
internal sealed class Sends(Run run)
{
    private readonly List<Outgoing> _new = []; // its lock also protects the next field
    private readonly List<(Outgoing Message, Row? Row)> _unsent = [];

    /// <summary>Adds a message from outside steps.</summary>
    public void Add(Outgoing message)
    {
        lock (_new)
        {
            _new.Add(message);
        }
    }

    /// <summary>The messages that no earlier run has sent. In a durable run, each has its new row.</summary>
    /// <remarks>Each is counted once, because a run survives a refused wait. Equal payloads find their rows first.</remarks>
    public (Outgoing Message, Row? Row)[] Unsent()
    {
        lock (_new)
        {
            if (!run.Waits.IsDurable)
            {
                return [.. _new.Select(message => (message, default(Row)))];
            }
            var changed = _new.ConvertAll(message => (Message: message, Call: CallOf(message)))
                .FindAll(each => run.History.TakeEqual(Kind.Send, each.Call) is null);
            foreach (var (message, call) in changed.Where(each => run.History.Take(Kind.Send, each.Call) is null))
            {
                _unsent.Add((message, call.Row(Kind.Send)));
            }
            _new.Clear();
            return [.. _unsent];
        }
    }

    /// <summary>For a request after which no run sends these messages again.</summary>
    public Outgoing[] Take()
    {
        lock (_new)
        {
            var taken = Array.ConvertAll(Unsent(), each => each.Message);
            _new.Clear();
            _unsent.Clear();
            return taken;
        }
    }

    private Call CallOf(Outgoing message)
    {
        var input = message.Options.SealFor is null ? (byte[])message.Value! : []; // the broker could guess a sealed payload
        input = [.. Encoding.UTF8.GetBytes(message.Selection), .. input];
        return run.History.Count(Kind.Send, message.RowName, input, hasPlace: true);
    }
}
