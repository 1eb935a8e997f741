using System.Text;
using System.Text.Json;

namespace Mq9.Runs;

/// <summary>Gives each part of an input a digest, so that a pause can name what differs.</summary>
/// <remarks>
/// Small objects and lists count field by field. A timestamp in a payload then does not hide the
/// order number beside it.
/// </remarks>
internal static class CallArguments
{
    private const int CountMax = 16;
    private const int DepthMax = 4;
    private const int Digits = 12; // a collision among the calls of one task is unlikely
    private const int FieldCharsMax = 32;

    /// <summary>The digests by name, for a result of <see cref="CallInput"/>.</summary>
    public static Dictionary<string, string> Of(string secret, string name, byte[]? input)
    {
        Dictionary<string, string> digests = [];
        Queue<(string Path, JsonElement Value, int Depth)> pending = [];
        if (input is not null && Values.TryParse(input) is { } whole)
        {
            pending.Enqueue((name, whole, 0));
        }
        while (pending.TryDequeue(out var part))
        {
            var countLeft = CountMax - digests.Count - pending.Count;
            if (part.Depth < DepthMax && FieldsOf(part.Value, countLeft) is [_, ..] fields)
            {
                foreach (var (path, value) in fields)
                {
                    pending.Enqueue((part.Path + path, value, part.Depth + 1));
                }
                continue;
            }

            // The broker gets no name of a sealed task.
            var shown = secret is "" ? part.Path : Digest(secret, part.Path);
            digests[shown] = Digest(secret, $"{part.Path}\n{part.Value.GetRawText()}");
        }
        return digests;
    }

    private static string Digest(string secret, string text) =>
        CallNames.Digest(secret, Encoding.UTF8.GetBytes(text))[..Digits];

    /// <summary>
    /// Returns the fields of a value. There are none for a value with more fields, or for an object
    /// whose keys may be data.
    /// </summary>
    private static (string Path, JsonElement Value)[] FieldsOf(JsonElement value, int countMax) =>
        value.ValueKind switch
        {
            JsonValueKind.Array when value.GetArrayLength() <= countMax =>
            [
                .. value.EnumerateArray().Select((item, index) => ($"[{index}]", item)),
            ],
            JsonValueKind.Object
                when value.GetPropertyCount() <= countMax
                    && value.EnumerateObject().All(each => IsFieldName(each.Name)) =>
            [
                .. value.EnumerateObject().Select(each => ($".{each.Name}", each.Value)),
            ],
            _ => [],
        };

    private static bool IsFieldName(string key) =>
        key.Length is > 0 and <= FieldCharsMax
        && !char.IsDigit(key[0])
        && key.All(each => char.IsLetterOrDigit(each) || each == '_');
}
