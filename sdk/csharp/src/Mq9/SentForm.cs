using System.Collections;
using System.Collections.Frozen;
using System.Collections.Immutable;
using System.Text.Json;
using System.Text.Json.Serialization;
using System.Text.Json.Serialization.Metadata;

namespace Mq9;

/// <summary>Sorts the unordered sets in JSON, and lets each derived type name itself.</summary>
/// <remarks>
/// The order of a set can differ between processes, and a replay would take the same payload for
/// another one. This walks through the JSON beside its value, because a converter for sets would
/// turn off options of the program, such as its <c>JsonNumberHandling</c>.
/// </remarks>
/// <param name="options">Describe the types.</param>
/// <param name="writerOf">The contract that writes the discriminator of a type, or its own.</param>
internal sealed class SentForm(JsonSerializerOptions options, Func<Type, JsonTypeInfo> writerOf)
{
    private static readonly Type[] Definitions =
    [
        typeof(HashSet<>),
        typeof(FrozenSet<>),
        typeof(ImmutableHashSet<>),
        typeof(ImmutableHashSet<>.Builder),
    ];

    /// <summary>Returns the new JSON of a value, or null if it stays as it is.</summary>
    public string? Of(JsonElement json, object? value)
    {
        // A reference must stay behind the object that it names.
        if (options.ReferenceHandler == ReferenceHandler.Preserve)
        {
            return null;
        }
        if (value is null || !options.TryGetTypeInfo(value.GetType(), out var contract))
        {
            return null;
        }
        return (json.ValueKind, contract.Kind, value) switch
        {
            (JsonValueKind.Array, JsonTypeInfoKind.Enumerable, IEnumerable items) => InItems(
                json,
                items
            ),
            (JsonValueKind.Object, JsonTypeInfoKind.Dictionary, IDictionary entries) => InEntries(
                json,
                entries
            ),
            (JsonValueKind.Object, JsonTypeInfoKind.Object, _) => InObject(json, value, contract),
            _ => null,
        };
    }

    private static bool IsUnordered(Type? type) =>
        type is not null
        && (
            (type.IsGenericType && Definitions.Contains(type.GetGenericTypeDefinition()))
            || IsUnordered(type.BaseType)
        );

    /// <summary>Numbers have their usual order, and all other items that of their JSON.</summary>
    private static IEnumerable<string> InOrder(JsonElement array) =>
        array
            .EnumerateArray()
            .OrderBy(item => item.ValueKind == JsonValueKind.Number ? item.GetDouble() : 0)
            .ThenBy(item => item.ToString(), StringComparer.Ordinal)
            .ThenBy(item => item.ValueKind)
            .Select(item => item.GetRawText());

    /// <summary>A type can have several bases. The key of the declared one comes first.</summary>
    private static bool HasDiscriminator(JsonElement json, JsonTypeInfo contract) =>
        json.EnumerateObject()
            .Take(1)
            .Any(first => !contract.Properties.Any(member => first.NameEquals(member.Name)));

    private string? InItems(JsonElement json, IEnumerable items)
    {
        var isUnordered = IsUnordered(items.GetType());
        var isStored = isUnordered || items is ICollection; // a query must not run a second time
        string? edited = null;
        if (isStored && json.EnumerateArray().Any(JsonEdits.IsContainer))
        {
            var listed = items.Cast<object?>().ToList();
            edited = JsonEdits.WithItems(
                json,
                (item, index) => Of(item, listed.ElementAtOrDefault(index))
            );
        }
        if (!isUnordered)
        {
            return edited;
        }
        var array = edited is null ? json : JsonElement.Parse(edited, Values.Reading);
        return JsonEdits.ArrayOf(InOrder(array));
    }

    private string? InEntries(JsonElement json, IDictionary entries)
    {
        var rest = entries.GetEnumerator();
        return JsonEdits.WithFields(
            json,
            (key, item) => (key, rest.MoveNext() ? Of(item, rest.Value) : null)
        );
    }

    /// <summary>
    /// The serializer omits the discriminator where the declared type is the derived one, as in an
    /// anonymous object. A receiver that declares the base would then lose the derived fields.
    /// </summary>
    private string? InObject(JsonElement json, object value, JsonTypeInfo contract)
    {
        var edited = InMembers(json, value, contract);
        var union = writerOf(contract.Type).PolymorphismOptions;
        var name = union
            ?.DerivedTypes.FirstOrDefault(each => each.DerivedType == contract.Type)
            .TypeDiscriminator;
        if (
            name is null
            || HasDiscriminator(json, contract)
            || json.TryGetProperty(union!.TypeDiscriminatorPropertyName, out _)
        )
        {
            return edited;
        }
        var key = JsonEdits.Quoted(union.TypeDiscriminatorPropertyName);
        var named = name is string text
            ? $"{key}:{JsonEdits.Quoted(text)}"
            : FormattableString.Invariant($"{key}:{name}");
        var separator = json.GetPropertyCount() == 0 ? "" : ",";
        return "{" + named + separator + (edited ?? json.GetRawText())[1..];
    }

    private string? InMembers(JsonElement json, object value, JsonTypeInfo contract) =>
        JsonEdits.WithFields(
            json,
            (key, item) =>
            {
                var member = JsonEdits.IsContainer(item)
                    ? contract.Properties.FirstOrDefault(each => each.Name == key)
                    : null;
                var isPlain = member is { Get: not null, CustomConverter: null };
                return (key, isPlain ? Of(item, member!.Get!(value)) : null);
            }
        );
}
