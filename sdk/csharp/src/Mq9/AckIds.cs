using System.Text;
using System.Text.Json.Nodes;

namespace Mq9;

/// <summary>The idempotency keys of the ACKs with a fencing token that have no final reply.</summary>
/// <remarks>
/// An ACK ends its lease. So the token alone cannot tell the broker whether a repeated ACK has ended the lease itself, or another
/// worker has got the messages. With the id of the first attempt, the reply is a success in the first case, and DELIVERY_LOST in
/// the second one. An ACK keeps its id until it has a final reply, also if the program repeats the call after a timeout.
/// </remarks>
internal sealed class AckIds
{
    private const int UnansweredMax = 4096; // bounds the memory for calls that the program does not repeat

    private readonly Lock _gate = new();
    private readonly OrderedDictionary<string, string> _unanswered = []; // by the body of the request, the oldest first

    /// <summary>Calls <paramref name="send"/> with the id that this request has, or else with the new one.</summary>
    public async Task WithIdAsync(JsonObject body, string newId, Func<string, Task> send)
    {
        var key = Encoding.UTF8.GetString(Wire.Body(body).Span);
        try
        {
            await send(IdOf(key, newId)).ConfigureAwait(false);
        }
        catch (RequestException)
        {
            Forget(key);
            throw;
        }
        Forget(key);
    }

    private string IdOf(string key, string newId)
    {
        lock (_gate)
        {
            if (_unanswered.TryAdd(key, newId) && _unanswered.Count > UnansweredMax)
            {
                _unanswered.RemoveAt(0);
            }
            return _unanswered[key];
        }
    }

    private void Forget(string key)
    {
        lock (_gate)
        {
            _unanswered.Remove(key);
        }
    }
}
