using System.Buffers.Binary;
using System.Security.Cryptography;
using System.Text.Json;
using System.Text.Json.Nodes;

namespace Mq9.Objects;

/// <summary>Names an object: content that the broker stores in parts, beside its message or task.</summary>
/// <param name="Id">It permits reading, so no error and no log may contain it.</param>
/// <param name="Mailbox">The public address of the mailbox that has the object.</param>
/// <param name="Size">That of the plain content, in bytes.</param>
/// <param name="Parts">Their number.</param>
/// <param name="Sha256">That of the plain content, in hexadecimal digits.</param>
/// <param name="Type">Of a result: json, text or bytes.</param>
/// <param name="Key">Encrypts the parts of sealed content.</param>
internal sealed record Reference(
    string Id,
    string Mailbox,
    long Size = -1,
    long Parts = 0,
    string Sha256 = "",
    string? Type = null,
    byte[]? Key = null
)
{
    public const string Header = "mq9-object";
    public const int KeyBytes = 32;

    private const string Field = "$object";
    private const int NonceBytes = 12;
    private const int TagBytes = 16;

    public string? Name { get; init; }

    public string? MediaType { get; init; }

    /// <summary>The value of the header that ties the object to a message or a task.</summary>
    public string HeaderValue => $"{Id} {Parts}";

    /// <summary>The reference in a decoded payload or result. Throws DATA_DAMAGED.</summary>
    public static Reference From(object? value) =>
        TryFrom(value) ?? throw Corrupted("its reference is invalid");

    /// <summary>Whether a value is a valid reference, and nothing else.</summary>
    public static bool Is(JsonElement? json) =>
        TryFrom(json) is not null && json?.GetPropertyCount() == 1;

    /// <summary>
    /// Returns the reference in a value, or null if the value is no valid reference.
    /// </summary>
    public static Reference? TryFrom(object? value)
    {
        try
        {
            var reference =
                value is JsonElement { ValueKind: JsonValueKind.Object } json
                && json.TryGetProperty(Field, out var fields)
                    ? fields.Deserialize(WireJson.Default.Reference)
                    : null;
            return
                reference
                    is
                {
                    Id.Length: 32,
                    Mailbox.Length: > 0,
                    Size: >= 0,
                    Parts: >= 1,
                    Key: null or { Length: KeyBytes }
                }
                && reference.Id.All(char.IsAsciiHexDigitLower)
                ? reference
                : null;
        }
        catch (JsonException)
        {
            return null;
        }
    }

    public static Mq9Exception Corrupted(string reason) =>
        Errors.Create("DATA_DAMAGED", $"the content is damaged: {reason}");

    /// <summary>The payload of the message, or the result of the task.</summary>
    public JsonObject ToJson() =>
        new()
        {
            [Field] = new JsonObject
            {
                ["id"] = Id,
                ["mailbox"] = Mailbox,
                ["size"] = Size,
                ["parts"] = Parts,
                ["sha256"] = Sha256,
                ["type"] = Type,
                ["name"] = Wire.Optional(Name),
                ["media_type"] = Wire.Optional(MediaType),
                ["key"] = Key is null ? null : Convert.ToBase64String(Key),
            }.WithoutNulls(),
        };

    /// <summary>A part as the broker gets it.</summary>
    public ReadOnlyMemory<byte> Encrypt(long number, ReadOnlyMemory<byte> part)
    {
        if (Key is null)
        {
            return part;
        }
        using var cipher = new AesGcm(Key, TagBytes);
        var stored = new byte[part.Length + TagBytes];
        cipher.Encrypt(
            Nonce(number),
            part.Span,
            stored.AsSpan(..^TagBytes),
            stored.AsSpan(^TagBytes)
        );
        return stored;
    }

    /// <summary>The content of a part. Throws DATA_DAMAGED.</summary>
    public byte[] Decrypt(long number, byte[] stored)
    {
        if (Key is null)
        {
            return stored;
        }
        using var cipher = new AesGcm(Key, TagBytes);
        var part =
            stored.Length >= TagBytes
                ? new byte[stored.Length - TagBytes]
                : throw Corrupted($"part {number} is altered");
        try
        {
            cipher.Decrypt(
                Nonce(number),
                stored.AsSpan(..^TagBytes),
                stored.AsSpan(^TagBytes),
                part
            );
            return part;
        }
        catch (AuthenticationTagMismatchException)
        {
            throw Corrupted($"part {number} is altered");
        }
    }

    public override string ToString() => $"an object of {Size} bytes";

    private static byte[] Nonce(long number)
    {
        var nonce = new byte[NonceBytes];
        BinaryPrimitives.WriteInt64BigEndian(nonce.AsSpan(^sizeof(long)), number);
        return nonce;
    }
}
