using System.Text.Json;

namespace Mq9;

/// <summary>Replaces parts of JSON, and keeps the exact text of all others.</summary>
/// <remarks>An edit returns the new JSON, or null if it stays as it is.</remarks>
internal static class JsonEdits
{
    public static bool IsContainer(JsonElement json) =>
        json.ValueKind is JsonValueKind.Object or JsonValueKind.Array;

    public static string? WithItems(JsonElement array, Func<JsonElement, int, string?> edit)
    {
        var edited = array.EnumerateArray().Select(edit).ToList();
        var texts = array.EnumerateArray().Zip(edited, (item, text) => text ?? item.GetRawText());
        return edited.TrueForAll(text => text is null) ? null : ArrayOf(texts);
    }

    public static string? WithFields(
        JsonElement fields,
        Func<string, JsonElement, (string Key, string? Text)> edit
    )
    {
        var edited = fields
            .EnumerateObject()
            .Select(each => (Old: each, New: edit(each.Name, each.Value)))
            .ToList();
        if (edited.TrueForAll(each => each.New.Text is null && each.Old.NameEquals(each.New.Key)))
        {
            return null;
        }
        var texts = edited.Select(each =>
            $"{Quoted(each.New.Key)}:{each.New.Text ?? each.Old.Value.GetRawText()}"
        );
        return $"{{{string.Join(',', texts)}}}";
    }

    public static string Quoted(string text) =>
        $"\"{JsonEncodedText.Encode(text, Values.Writing.Encoder)}\"";

    public static string ArrayOf(IEnumerable<string> items) => $"[{string.Join(',', items)}]";
}
