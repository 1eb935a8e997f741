using System.Security.Cryptography;
using System.Text;
using System.Text.Json;
using Mq9.Sealing;

namespace Mq9.Runs;

/// <summary>The names and digests by which a journal knows calls. A secret hides those of a sealed task.</summary>
internal static class CallNames
{
    public const string Question = "question"; // the name of those that have none
    public const int NameBytesMax = 256; // the limit of the broker, also for the key of a subtask

    /// <summary>
    /// The label of a question without a name in a snapshot. Equal ones get their answers in order.
    /// </summary>
    public static Label UnnamedQuestion(string secret, JsonElement question) =>
        new(StoredName(secret, Question), $"{Digest(secret, CallInput.Of(question))}.0");

    /// <summary>The name of a step or a signal as the broker gets it. The id is that of a sealed first message.</summary>
    public static string StoredName(string? sealedId, string name) =>
        string.IsNullOrEmpty(sealedId) ? name : Head.NewId($"{sealedId}\n{name}");

    /// <summary>Throws INVALID_REQUEST unless the program has passed a name.</summary>
    public static void CheckName(string? name, string call)
    {
        if (string.IsNullOrEmpty(name) || Encoding.UTF8.GetByteCount(name) > NameBytesMax)
        {
            throw Errors.InvalidRequest($"{call} needs a name of 1 to {NameBytesMax} bytes");
        }
    }

    public static string Digest(string secret, byte[] input) =>
        Convert.ToHexStringLower(SHA256.HashData([.. Encoding.UTF8.GetBytes(secret), .. input]))[
            ..16
        ];

    /// <summary>A digest of the field names in an input. A release changes these, and another item of a list does not.</summary>
    public static string? Shape(string secret, byte[]? input) =>
        input is [_, ..]
            ? Digest(secret, Encoding.UTF8.GetBytes(FieldNames(Values.TryParse(input) ?? default)))
            : null;

    private static string FieldNames(JsonElement value) =>
        value.ValueKind switch
        {
            JsonValueKind.Object =>
                $"{{{string.Join(',', value.EnumerateObject().Select(f => f.Name + FieldNames(f.Value)))}}}",
            JsonValueKind.Array => $"[{FieldNames(value.EnumerateArray().FirstOrDefault())}]",
            _ => "",
        };
}
