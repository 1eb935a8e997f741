using System.Globalization;
using System.Numerics;
using System.Text.Json;
using System.Text.Json.Serialization;

namespace Mq9;

/// <summary>Also reads a time of Java, which ends with a zone such as [Europe/Berlin].</summary>
internal sealed class ZonedTimeConverter<T>(JsonConverter<T> plain) : JsonConverter<T>
    where T : struct
{
    public override T Read(ref Utf8JsonReader reader, Type type, JsonSerializerOptions options)
    {
        if (reader.GetString()?.Split('[') is not [var time, [.., ']']])
        {
            return plain.Read(ref reader, type, options);
        }
        var json = JsonSerializer.SerializeToUtf8Bytes(time, PlainJson.Default.String);
        var withoutZone = new Utf8JsonReader(json);
        withoutZone.Read();
        return plain.Read(ref withoutZone, type, options);
    }

    public override void Write(Utf8JsonWriter writer, T value, JsonSerializerOptions options) =>
        plain.Write(writer, value, options);

    public override T ReadAsPropertyName(
        ref Utf8JsonReader reader,
        Type type,
        JsonSerializerOptions options
    ) => plain.ReadAsPropertyName(ref reader, type, options);

    public override void WriteAsPropertyName(
        Utf8JsonWriter writer,
        T value,
        JsonSerializerOptions options
    ) => plain.WriteAsPropertyName(writer, value, options);
}

/// <summary>The serializer would write properties such as <c>IsEven</c>, and read zero.</summary>
internal sealed class BigIntegerConverter : JsonConverter<BigInteger>
{
    private const int DigitsMax = 4300; // as in Python: a longer number takes much time

    public override BigInteger Read(
        ref Utf8JsonReader reader,
        Type type,
        JsonSerializerOptions options
    )
    {
        var text = JsonElement.ParseValue(ref reader).ToString();
        var (style, culture) = (NumberStyles.AllowLeadingSign, CultureInfo.InvariantCulture);
        if (text.Length > DigitsMax || !BigInteger.TryParse(text, style, culture, out var number))
        {
            throw new JsonException(); // the serializer adds the type and the path
        }
        return number;
    }

    public override void Write(
        Utf8JsonWriter writer,
        BigInteger value,
        JsonSerializerOptions options
    ) => writer.WriteRawValue(value.ToString(CultureInfo.InvariantCulture));
}
