using System.Buffers;
using System.Collections;
using System.Collections.Concurrent;
using System.Diagnostics.CodeAnalysis;
using System.Text;
using System.Text.Encodings.Web;
using System.Text.Json;
using System.Text.Json.Nodes;
using System.Text.Json.Serialization;
using System.Text.Json.Serialization.Metadata;
using System.Text.Unicode;
using Mq9.Objects;
using Mq9.Results;

namespace Mq9;

/// <summary>The types that a program can send without reflection, and without a context of its own.</summary>
[JsonSerializable(typeof(JsonNode))]
[JsonSerializable(typeof(JsonObject))]
[JsonSerializable(typeof(JsonArray))]
[JsonSerializable(typeof(JsonElement))]
[JsonSerializable(typeof(string[]))]
[JsonSerializable(typeof(Mq9File))]
[JsonSerializable(typeof(bool))]
[JsonSerializable(typeof(int))]
[JsonSerializable(typeof(long))]
[JsonSerializable(typeof(double))]
[JsonSourceGenerationOptions(GenerationMode = JsonSourceGenerationMode.Metadata)]
internal sealed partial class PlainJson : JsonSerializerContext;

/// <summary>
/// Values and their bytes: a value arrives as it was sent. docs/design/clients.md#values gives the reasons for the rules.
/// </summary>
/// <remarks>
/// Bytes are sent unchanged, text as UTF-8, and all other values as JSON. The header <c>mq9-type</c> is necessary if the receiver
/// would otherwise get another value: for JSON that is no object or list, and for text that looks like one.
/// </remarks>
internal sealed class Values
{
    public const string TypeHeader = "mq9-type";
    public const int DepthMax = 256; // of JSON from others; the default of .NET, 64, is less than other clients send

    public static readonly Values Default = new(null);
    public static readonly JsonDocumentOptions Reading = new() { MaxDepth = DepthMax };

    // The default encoder writes each letter outside ASCII as six bytes, which only HTML needs.
    public static readonly JsonWriterOptions Writing = new()
    {
        Encoder = JavaScriptEncoder.UnsafeRelaxedJsonEscaping,
    };

    private static readonly UTF8Encoding StrictUtf8 = new(
        encoderShouldEmitUTF8Identifier: false,
        throwOnInvalidBytes: true
    );

    private readonly JsonSerializerOptions _options;
    private readonly bool _hasReflection;
    private readonly JsonSerializerOptions? _given;
    private readonly ConcurrentDictionary<Type, JsonTypeInfo> _writers = [];
    private readonly ConcurrentDictionary<(Type, string), bool> _misspelled = []; // and logged

    [UnconditionalSuppressMessage(
        "Trimming",
        "IL2026",
        Justification = "Only if the program has reflection."
    )]
    [UnconditionalSuppressMessage(
        "AOT",
        "IL3050",
        Justification = "Only if the program has reflection."
    )]
    public Values(JsonSerializerOptions? options, bool isForDigests = false)
    {
        _given = options is null ? null : new(options);
        _options = options is null
            ? new(JsonSerializerDefaults.Web)
            {
                IncludeFields = true,
                MaxDepth = DepthMax,
                AllowOutOfOrderMetadataProperties = true, // others put "$type" anywhere
            }
            : new(options);
        if (_options.TypeInfoResolver is null && JsonSerializer.IsReflectionEnabledByDefault)
        {
            _options.TypeInfoResolver = new DefaultJsonTypeInfoResolver();
            if (options is null)
            {
                _options.Converters.Add(new JsonStringEnumConverter());
            }
        }
        _hasReflection = _options.TypeInfoResolver is DefaultJsonTypeInfoResolver;
        _options.TypeInfoResolver = JsonTypeInfoResolver.Combine(
            _options.TypeInfoResolver,
            PlainJson.Default
        );
        if (!isForDigests)
        {
            AddConverters(_options.Converters);
        }
        _options.MakeReadOnly();
    }

    /// <summary>The rules for the digests of calls. Their output must never change.</summary>
    public Values ForDigests => field ??= new(_given, isForDigests: true) { IsLiteral = true };

    /// <summary>The rules with which release 0.10 has written payloads and questions.</summary>
    public Values Literal => field ??= new(_given) { IsLiteral = true };

    /// <summary>
    /// A set keeps its order here, so that the next run continues as this one does.
    /// </summary>
    public Values ForSnapshots => field ??= new(_given) { KeepsOrder = true };

    /// <summary>The rules for an answer that no run has read: they refuse typing errors.</summary>
    public Values ForNewAnswers => field ??= new(_given) { RefusesTypos = true };

    /// <summary>Gets the warnings about keys that the options of the program skip.</summary>
    public Log? Log { get; init; }

    private bool RefusesTypos { get; init; }

    private bool KeepsOrder { get; init; }

    /// <summary>A set keeps the order that it has, and a value does not name its type.</summary>
    private bool IsLiteral { get; init; }

    /// <summary>The rules for the results of steps.</summary>
    public StepResults Results =>
        field ??= new(
            this,
            new(ResultContracts.Extend(_options, _hasReflection)) { IsLiteral = true }
        );

    /// <summary>The value that the sender has sent: text, bytes, null, or a JsonElement.</summary>
    public static object? Decode(
        ReadOnlyMemory<byte> payload,
        IReadOnlyDictionary<string, string> headers
    )
    {
        if (!Utf8.IsValid(payload.Span))
        {
            return payload.ToArray();
        }
        var type = headers.GetValueOrDefault(TypeHeader);
        if (
            (type == "json" || (type != "text" && IsContainer(payload.Span)))
            && TryParse(payload.Span) is { } json
        )
        {
            return FromJson(json);
        }
        return Encoding.UTF8.GetString(payload.Span);
    }

    /// <summary>A JSON value in the form of <see cref="Decode"/>.</summary>
    public static object? FromJson(JsonElement? json)
    {
        try
        {
            return json?.ValueKind switch
            {
                null or JsonValueKind.Undefined or JsonValueKind.Null => null,
                JsonValueKind.String => json.Value.GetString(),
                _ => json.Value,
            };
        }
        catch (InvalidOperationException) // the text contains half of a character
        {
            return json;
        }
    }

    /// <summary>A result of <see cref="FromJson"/> as the content of an object, and its type.</summary>
    public static (byte[] Content, string Type) ContentOf(object? value) =>
        value is string text
            ? (Encoding.UTF8.GetBytes(text), "text")
            : (Encoding.UTF8.GetBytes((value as JsonElement?)?.GetRawText() ?? "null"), "json");

    /// <summary>The payload for a value. Adds the type to the headers if the receiver needs it, and it is not there.</summary>
    public ReadOnlyMemory<byte> Encode(object? value, Dictionary<string, string> headers)
    {
        if (BytesOf(value) is { } bytes)
        {
            return bytes;
        }
        var payload = value is string text ? Utf8Of(text) : Serialize(value, "payload");
        if (value is not string && !IsContainer(payload.Span))
        {
            headers.TryAdd(TypeHeader, "json");
        }
        else if (
            value is string
            && IsContainer(payload.Span)
            && payload.Span.TrimEnd(" \t\r\n"u8)[^1] is (byte)'}' or (byte)']'
        )
        {
            headers.TryAdd(TypeHeader, "text");
        }
        return payload;
    }

    /// <summary>A value as JSON. The name is what an error calls it, for example "result".</summary>
    public JsonElement ToJson(object? value, string name)
    {
        if (BytesOf(value) is { } bytes) // as in a message; the serializer would use base64
        {
            value = Utf8.IsValid(bytes.Span)
                ? Encoding.UTF8.GetString(bytes.Span)
                : throw Errors.InvalidRequest(
                    $"JSON cannot represent bytes ({name}): send them as a message, or convert them to text"
                );
        }
        return TryParse(Serialize(value, name).Span)
            ?? throw Errors.InvalidRequest($"{name} is nested too deeply");
    }

    /// <summary>The fields of a value that must be an object.</summary>
    public JsonObject ToObject(object? value, string name) =>
        value is null
            ? []
            : ToJson(value, name) switch
            {
                { ValueKind: JsonValueKind.Object } json => JsonObject.Create(json)!,
                _ => throw Errors.InvalidRequest($"{name} must be an object with fields"),
            };

    /// <summary>
    /// A value of <see cref="Decode"/> in a type of the program. Throws a JsonException if it has another type.
    /// </summary>
    public T Convert<T>(object? value)
    {
        switch (value)
        {
            case T same:
                return same;
            case null:
                return default(T) is null ? default! : Deserialize<T>("null");
            case JsonNode withFiles:
                return new FileFields().Collect(() =>
                    Convert<T>(TryParse(Wire.Json(withFiles).Span))
                );
            case JsonElement json:
                return typeof(T) == typeof(string)
                    ? (T)(object)json.GetRawText()
                    : Deserialize<T>(json);
            case string text when typeof(T) == typeof(byte[]):
                return (T)(object)Encoding.UTF8.GetBytes(text);
            case string text:
                try
                {
                    return Deserialize<T>(JsonSerializer.Serialize(text, PlainJson.Default.String)); // a date, or an enum
                }
                catch (JsonException) when (TryParse(Encoding.UTF8.GetBytes(text)) is not null)
                {
                    return Deserialize<T>(text); // a person has typed `true` or `5`
                }
            case byte[] file when Utf8.IsValid(file): // a result
                return Convert<T>(
                    typeof(T) == typeof(string)
                        ? Encoding.UTF8.GetString(file)
                        : Decode(file, Wire.NoHeaders)
                );
            default:
                throw new JsonException($"The value is bytes, and no {typeof(T).Name}.");
        }
    }

    private static bool IsContainer(ReadOnlySpan<byte> data) =>
        data is [(byte)'{' or (byte)'[', ..];

    public static ReadOnlyMemory<byte>? BytesOf(object? value) =>
        value switch
        {
            byte[] bytes => new ReadOnlyMemory<byte>(bytes),
            ReadOnlyMemory<byte> bytes => bytes,
            Memory<byte> bytes => (ReadOnlyMemory<byte>)bytes,
            ArraySegment<byte> bytes => (ReadOnlyMemory<byte>)bytes,
            _ => default(ReadOnlyMemory<byte>?),
        };

    private static ReadOnlyMemory<byte> Utf8Of(string text)
    {
        try
        {
            return StrictUtf8.GetBytes(text);
        }
        catch (EncoderFallbackException failure)
        {
            throw Errors.InvalidRequest(
                $"the text contains half of a character at index {failure.Index}"
            );
        }
    }

    public static JsonElement? TryParse(ReadOnlySpan<byte> data)
    {
        try
        {
            return JsonElement.Parse(data, Reading);
        }
        catch (JsonException)
        {
            return null;
        }
    }

    private JsonTypeInfo<T> TypeInfo<T>() => (JsonTypeInfo<T>)TypeInfo(typeof(T));

    public JsonTypeInfo TypeInfo(Type type) =>
        _options.TryGetTypeInfo(type, out var info)
            ? info
            : throw Errors.InvalidRequest(
                $"the client does not know the type {type.Name}: add it to a JsonSerializerContext, and set ConnectOptions.Json"
            );

    /// <inheritdoc cref="SentForm.Of"/>
    public string? SentFormOf(JsonElement json, object? value) =>
        new SentForm(_options, WriterOf).Of(json, value);

    /// <summary>
    /// Only the contract of a base type writes the name that its <c>[JsonDerivedType]</c> declares.
    /// </summary>
    private JsonTypeInfo WriterOf(Type type) =>
        IsLiteral
            ? TypeInfo(type)
            : _writers.GetOrAdd(type, each => NamingBaseOf(each) ?? TypeInfo(each));

    /// <summary>
    /// A program can have declared a list or a query of a derived type as one of its base. As
    /// objects, the items are written with their names.
    /// </summary>
    private object? WithNamedItems(object? value) =>
        _hasReflection
        && value is IEnumerable items and not JsonNode
        && TypeInfo(value.GetType())
            is { Kind: JsonTypeInfoKind.Enumerable, ElementType: { } element }
        && WriterOf(element).Type != element
            ? items.Cast<object?>().ToArray()
            : value;

    [UnconditionalSuppressMessage(
        "Trimming",
        "IL2070",
        Justification = "An interface with a contract is not trimmed."
    )]
    private JsonTypeInfo? NamingBaseOf(Type type)
    {
        List<Type> bases = [];
        for (var each = type; each is not null; each = each.BaseType)
        {
            bases.Add(each);
        }
        return bases
            .Concat(type.GetInterfaces())
            .Where(ResultContracts.IsOfProgram)
            .Select(UnionOf)
            .FirstOrDefault(contract =>
                contract?.PolymorphismOptions?.DerivedTypes.Any(derived =>
                    derived.DerivedType == type && derived.TypeDiscriminator is not null
                ) == true
            );
    }

    private JsonTypeInfo? UnionOf(Type type)
    {
        try
        {
            return _options.TryGetTypeInfo(type, out var contract) ? contract : null;
        }
        catch (SystemException)
        {
            return null; // a base type needs no JSON form of its own
        }
    }

    /// <summary>Those of the program come first, so they have priority.</summary>
    private static void AddConverters(IList<JsonConverter> converters)
    {
        converters.Add(new BigIntegerConverter());
        converters.Add(new ZonedTimeConverter<DateTime>(JsonMetadataServices.DateTimeConverter));
        converters.Add(
            new ZonedTimeConverter<DateTimeOffset>(JsonMetadataServices.DateTimeOffsetConverter)
        );
    }

    private T Deserialize<T>(string json) => Deserialize<T>(JsonElement.Parse(json, Reading));

    private T Deserialize<T>(JsonElement json)
    {
        var contract = TypeInfo<T>();
        json = new MemberKeys(_options, Takes, RefusesTypos).Align(json, typeof(T));
        var value = json.Deserialize(contract)!;
        ExactNumbers.Check(json, contract);
        return value;
    }

    /// <summary>Whether a member takes a key in another spelling.</summary>
    /// <remarks>
    /// A program with its own options has chosen its names, so it gets a warning.
    /// </remarks>
    private bool Takes(Type owner, string name, string key)
    {
        if (_given is not null && _misspelled.TryAdd((owner, name), true))
        {
            Log?.Warning(
                $"{owner.Name}.{name} keeps its default, because "
                    + $"ConnectOptions.Json does not accept the key {key} for it"
            );
        }
        return _given is null;
    }

    private ReadOnlyMemory<byte> Serialize(object? value, string name)
    {
        // The serializer would write their properties.
        if (value is Task or ValueTask or Stream or FileInfo or ResultFile or Delegate or Exception)
        {
            var hint = value switch
            {
                Task or ValueTask => "await it",
                Delegate or Exception => "send bytes, text or a record",
                _ => "use SendFileAsync or SubmitFileAsync, or an Mq9File, or return a ResultFile",
            };
            throw Errors.InvalidRequest(
                $"JSON cannot represent a {value.GetType().Name} ({name}): {hint}"
            );
        }
        var buffer = new ArrayBufferWriter<byte>();
        using var writer = new Utf8JsonWriter(buffer, Writing);
        try
        {
            var written = WithNamedItems(value);
            JsonSerializer.Serialize(
                writer,
                written,
                WriterOf(written is null or JsonNode ? typeof(JsonNode) : written.GetType())
            );
            var text = buffer.WrittenSpan;
            var hasParts = text.Contains((byte)'[') || text.LastIndexOf((byte)'{') > 0;
            var json = hasParts && !(IsLiteral || KeepsOrder) ? TryParse(text) : null;
            return json is not null && SentFormOf(json.Value, value) is { } edited
                ? Encoding.UTF8.GetBytes(edited)
                : buffer.WrittenMemory;
        }
        catch (Exception failure)
            when (failure
                    is JsonException
                        or NotSupportedException
                        or ArgumentException
                        or InvalidOperationException
            )
        {
            writer.Flush();
            var place = name + EndOf(buffer.WrittenSpan);
            throw Errors.InvalidRequest(
                $"JSON cannot represent {place[..Math.Min(place.Length, 200)]}: {failure.Message}",
                failure
            );
        }
    }

    /// <summary>
    /// The place at which incomplete JSON ends, for example ".scores[1]". The serializer does not always say it.
    /// </summary>
    private static string EndOf(ReadOnlySpan<byte> json)
    {
        var reader = new Utf8JsonReader(
            [.. json, (byte)' '],
            isFinalBlock: false,
            new JsonReaderState(new() { MaxDepth = int.MaxValue })
        );
        var steps = new List<(string? Name, int Index)>(); // an index has no name
        while (reader.Read())
        {
            switch (reader.TokenType)
            {
                case JsonTokenType.StartObject or JsonTokenType.StartArray:
                    steps.Add((reader.TokenType == JsonTokenType.StartObject ? "" : null, 0));
                    continue;
                case JsonTokenType.PropertyName:
                    steps[^1] = ($".{reader.GetString()}", 0);
                    continue;
                case JsonTokenType.EndObject or JsonTokenType.EndArray:
                    steps.RemoveAt(steps.Count - 1);
                    break;
            }
            if (steps is [.., var (name, index)]) // a value is complete
            {
                steps[^1] = (name is null ? null : "", index + 1);
            }
        }
        return string.Concat(steps.Select(step => step.Name ?? $"[{step.Index}]"));
    }
}
