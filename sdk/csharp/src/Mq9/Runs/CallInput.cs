using System.Globalization;
using System.Text;
using System.Text.Json;

namespace Mq9.Runs;

/// <summary>The input of a call, and the form in which release 0.10 has recorded it.</summary>
/// <param name="Sorted">Its unordered sets have a fixed order.</param>
/// <param name="Literal">They have the order of this process.</param>
internal sealed record InputForms(byte[] Sorted, byte[] Literal);

/// <summary>The input of a call as bytes that are equal for equal values, also in another process and another language.</summary>
/// <remarks>The JSON writer of .NET escapes more characters than the others do, and keeps the spelling of numbers.</remarks>
internal static class CallInput
{
    public static byte[] Of(JsonElement value) => Encoding.UTF8.GetBytes(Json(value));

    /// <summary>
    /// Returns the input for a value of the program. Throws INVALID_REQUEST if JSON cannot
    /// represent it.
    /// </summary>
    public static byte[] Of(Values values, object? value) =>
        Of(RowValue.Of(values.ForDigests, value, "input").Result);

    /// <summary>Returns both forms of the input for a value that can have sets.</summary>
    public static InputForms FormsOf(Values values, object? value)
    {
        var json = RowValue.Of(values.ForDigests, value, "input").Result;
        var literal = Of(json);
        return values.ForDigests.SentFormOf(json, value) is { } sorted
            ? new(Of(JsonElement.Parse(sorted, Values.Reading)), literal)
            : new(literal, literal);
    }

    private static string Json(JsonElement value) =>
        value.ValueKind switch
        {
            JsonValueKind.Object => $"{{{string.Join(',', Members(value))}}}",
            JsonValueKind.Array => $"[{string.Join(',', value.EnumerateArray().Select(Json))}]",
            JsonValueKind.String when Values.FromJson(value) is string text => Quoted(text),
            JsonValueKind.Number
                when !value.TryGetInt64(out _) && value.TryGetDouble(out var number) =>
                number.ToString(CultureInfo.InvariantCulture),
            _ => value.GetRawText(),
        };

    private static IEnumerable<string> Members(JsonElement value) =>
        value
            .EnumerateObject()
            .OrderBy(each => each.Name, StringComparer.Ordinal)
            .Select(each => $"{Quoted(each.Name)}:{Json(each.Value)}");

    private static string Quoted(string text)
    {
        var json = new StringBuilder("\"");
        foreach (var each in text)
        {
            var escape = "\"\\\b\f\n\r\t".IndexOf(each);
            _ =
                escape >= 0 ? json.Append('\\').Append("\"\\bfnrt"[escape])
                : each < ' ' ? json.Append(CultureInfo.InvariantCulture, $"\\u{(int)each:x4}")
                : json.Append(each);
        }
        return json.Append('"').ToString();
    }
}
