using System.Text.Json;

namespace Mq9.Runs;

/// <summary>The words with which people say yes and no. All clients have the same ones.</summary>
internal static class Consent
{
    /// <summary>
    /// Returns true for a clear yes, false for a clear no, and null for any other answer.
    /// </summary>
    public static bool? In(JsonElement answer)
    {
        if (answer.ValueKind != JsonValueKind.Object)
        {
            return MeaningOf(answer);
        }
        var fields = answer.EnumerateObject().Where(each => each.Name is "approved" or "approve");
        var meanings = fields.Select(each => MeaningOf(each.Value)).Distinct().ToList();
        return meanings is [var only] ? only : null;
    }

    private static bool? MeaningOf(JsonElement word)
    {
        var text = word.ValueKind == JsonValueKind.String ? $"{word}" : word.GetRawText();
        return text.TrimStart('\uFEFF').Trim().TrimEnd('.', '!').ToLowerInvariant() switch
        {
            "yes" or "y" or "true" or "allow" => true,
            "approve" or "approved" or "accept" or "accepted" => true,
            "no" or "n" or "false" or "deny" or "denied" or "reject" or "rejected" => false,
            "refuse" or "refused" or "decline" or "declined" => false,
            _ => null,
        };
    }
}
