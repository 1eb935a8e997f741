using System.Globalization;
using System.Numerics;
using System.Text.Json;
using System.Text.Json.Serialization.Metadata;
using Mq9.Nats;

namespace Mq9;

/// <summary>
/// With MQ9_EXACT_NUMBERS=1, refuses a number that the serializer would round, or make infinite.
/// </summary>
/// <remarks>
/// This walks through the JSON beside its contract, because a converter for numbers would turn off
/// the <c>JsonNumberHandling</c> of the program.
/// </remarks>
internal static class ExactNumbers
{
    // Below these sizes, each integer is exact.
    private const double DoubleIntegersEnd = 1L << 53;
    private const float FloatIntegersEnd = 1 << 24;

    private static bool IsRequested =>
        Variables.Get("MQ9_EXACT_NUMBERS")?.ToLowerInvariant() is "1" or "true" or "yes" or "on";

    /// <exception cref="JsonException">With the path of the number.</exception>
    public static void Check(JsonElement json, JsonTypeInfo contract)
    {
        if (IsRequested && PlaceOfChange(json, contract.Type, contract.Options) is { } place)
        {
            var text = $"The declared type cannot hold the digits of the number. Path: ${place}";
            throw new JsonException(text, $"${place}", null, null);
        }
    }

    private static string? PlaceOfChange(JsonElement json, Type type, JsonSerializerOptions options)
    {
        type = Nullable.GetUnderlyingType(type) ?? type;
        if (json.ValueKind == JsonValueKind.Number)
        {
            return Fits(json, type) ? null : "";
        }
        if (!options.TryGetTypeInfo(type, out var contract))
        {
            return null;
        }
        if (json.ValueKind == JsonValueKind.Array && contract.ElementType is { } itemType)
        {
            foreach (var (index, item) in json.EnumerateArray().Index())
            {
                if (PlaceOfChange(item, itemType, options) is { } place)
                {
                    return $"[{index}]{place}";
                }
            }
        }
        return json.ValueKind == JsonValueKind.Object ? PlaceInObject(json, contract) : null;
    }

    private static string? PlaceInObject(JsonElement json, JsonTypeInfo contract)
    {
        foreach (var field in json.EnumerateObject())
        {
            var type = contract.ElementType ?? TypeOfMember(contract, field);
            if (type is not null && PlaceOfChange(field.Value, type, contract.Options) is { } place)
            {
                return $".{field.Name}{place}";
            }
        }
        return null;
    }

    /// <summary>Null if the serializer skips the field, or the program converts it.</summary>
    private static Type? TypeOfMember(JsonTypeInfo contract, JsonProperty field)
    {
        if (contract.Kind != JsonTypeInfoKind.Object)
        {
            return null;
        }
        var comparison = contract.Options.PropertyNameCaseInsensitive
            ? StringComparison.OrdinalIgnoreCase
            : StringComparison.Ordinal;
        var name = field.Name;
        var member = contract.Properties.FirstOrDefault(each => each.Name.Equals(name, comparison));
        var isRead = member?.Set is not null || member?.AssociatedParameter is not null;
        return isRead && member!.CustomConverter is null ? member.PropertyType : null;
    }

    private static bool Fits(JsonElement number, Type type)
    {
        if (type == typeof(double))
        {
            return Fits(number.GetRawText(), DoubleIntegersEnd);
        }
        if (type == typeof(float))
        {
            return Fits(number.GetRawText(), FloatIntegersEnd);
        }
        return type != typeof(decimal) || Fits(number.GetRawText(), decimal.Zero);
    }

    /// <summary>
    /// A number with an exponent, or below <paramref name="exactFrom"/>, is a measurement and takes
    /// the nearest value. Any other one can be an id or an amount, and must print its digits again,
    /// in short or in full. JavaScript sends a large float in full.
    /// </summary>
    private static bool Fits<T>(string text, T exactFrom)
        where T : INumber<T>
    {
        var culture = CultureInfo.InvariantCulture;
        if (!T.TryParse(text, NumberStyles.Float, culture, out var nearest) || !T.IsFinite(nearest))
        {
            return false;
        }
        var mayRound = T.Abs(nearest) < exactFrom || text.AsSpan().ContainsAny('e', 'E');
        return (mayRound && !T.IsZero(nearest)) || PrintsDigits(null) || PrintsDigits("F1");

        bool PrintsDigits(string? format) =>
            SignificantDigits(nearest.ToString(format, culture)) == SignificantDigits(text);
    }

    private static string SignificantDigits(string number) =>
        number.Split('e', 'E')[0].Replace(".", "").Trim('-', '0');
}
