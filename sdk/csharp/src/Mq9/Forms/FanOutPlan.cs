using System.Security.Cryptography;
using Mq9.Runs;

namespace Mq9.Forms;

/// <summary>A fan-out as the program has written it, with a digest of each item's key.</summary>
internal sealed record FanOutPlan<TItem>(string Name, TItem[] Items, string[] Keys, int Limit)
{
    private const int KeyDigits = 12;
    private const int ItemsMax = 50_000; // the broker's limit for the rows of a task

    /// <summary>What identifies each item.</summary>
    private object?[] Identities { get; init; } = [];

    /// <summary>Throws INVALID_REQUEST before any item has started.</summary>
    public static FanOutPlan<TItem> Of(
        Values values,
        string name,
        IEnumerable<TItem> items,
        MapOptions<TItem>? options
    )
    {
        Decisions.CheckName(name, "a fan-out");
        if (options?.Limit < 1)
        {
            throw Errors.InvalidRequest($"Limit must be at least 1; it is {options.Limit}");
        }
        TItem[] listed = [.. items.Take(ItemsMax + 1)]; // a sequence can be endless
        if (listed.Length > ItemsMax)
        {
            throw Errors.InvalidRequest(
                $"a fan-out takes up to {ItemsMax} items: split them among subtasks"
            );
        }
        var keyOf = options?.Key ?? (item => item);
        var identities = Array.ConvertAll(listed, item => keyOf(item));
        var keys = Array.ConvertAll(identities, each => Digest(InputOf(values, each).Sorted));
        if (options?.Key is not null)
        {
            CheckUnique(name, keys);
        }
        return new(name, listed, keys, options?.Limit ?? listed.Length) { Identities = identities };
    }

    /// <summary>The index of the item for each recorded key. Null if the items differ.</summary>
    /// <remarks>
    /// A release without a Key has recorded the digests of the whole items, and mq9 0.10 those of
    /// unsorted sets.
    /// </remarks>
    public int[]? IndexesFor(Values values, string[] recorded) =>
        Match(Keys, recorded)
        ?? MatchInEitherForm(values, Identities, recorded)
        ?? MatchInEitherForm(values, [.. Items.Cast<object?>()], recorded);

    private static int[]? MatchInEitherForm(Values values, object?[] keys, string[] recorded)
    {
        try
        {
            var inputs = Array.ConvertAll(keys, key => InputOf(values, key));
            return Match(Array.ConvertAll(inputs, each => Digest(each.Sorted)), recorded)
                ?? Match(Array.ConvertAll(inputs, each => Digest(each.Literal)), recorded);
        }
        catch (RequestException)
        {
            return null; // items without JSON have always had a Key
        }
    }

    private static int[]? Match(string[] keys, string[] recorded)
    {
        var (sorted, own) = (recorded.Order(StringComparer.Ordinal), keys.Index());
        if (!sorted.SequenceEqual(keys.Order(StringComparer.Ordinal)))
        {
            return null;
        }
        var indexes = own.GroupBy(each => each.Item, each => each.Index)
            .ToDictionary(group => group.Key, group => new Queue<int>(group));
        return Array.ConvertAll(recorded, key => indexes[key].Dequeue());
    }

    private static string Digest(byte[] input) =>
        Convert.ToHexStringLower(SHA256.HashData(input))[..KeyDigits];

    private static InputForms InputOf(Values values, object? key)
    {
        try
        {
            return CallInput.FormsOf(values, key);
        }
        catch (RequestException)
        {
            throw Errors.InvalidRequest(
                $"JSON cannot represent a {key?.GetType().Name}, so it cannot identify an item: "
                    + "pass a Key such as `order => order.Id`"
            );
        }
    }

    private static void CheckUnique(string name, string[] keys)
    {
        Dictionary<string, int> firstIndexes = [];
        foreach (var (index, key) in keys.Index())
        {
            if (!firstIndexes.TryAdd(key, index))
            {
                throw Errors.InvalidRequest(
                    $"the items {firstIndexes[key]} and {index} of {name} have the same key"
                );
            }
        }
    }
}
