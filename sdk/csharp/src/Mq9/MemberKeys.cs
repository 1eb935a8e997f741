using System.Globalization;
using System.Text.Json;
using System.Text.Json.Serialization.Metadata;

namespace Mq9;

/// <summary>Compares the keys in JSON with the members of its declared type.</summary>
/// <remarks>
/// The serializer skips an unknown key, and leaves a missing member at its default. Both together
/// are often one field in two spellings, such as <c>unit_price</c> and <c>UnitPrice</c>.
/// </remarks>
/// <param name="options">Describe the types.</param>
/// <param name="takes">
/// Decides whether the missing member of a type, with this name, takes a key that differs only in
/// case or underscores.
/// </param>
/// <param name="refusesTypos">
/// A mistyped key for a missing member is an error, and so is a number that no constant has.
/// </param>
internal sealed class MemberKeys(
    JsonSerializerOptions options,
    Func<Type, string, string, bool> takes,
    bool refusesTypos
)
{
    private readonly StringComparer _comparer = options.PropertyNameCaseInsensitive
        ? StringComparer.OrdinalIgnoreCase
        : StringComparer.Ordinal;

    /// <summary>The JSON with the keys that the serializer reads.</summary>
    /// <exception cref="JsonException">With the path of a typing error.</exception>
    public JsonElement Align(JsonElement json, Type type) =>
        Changed(json, type, "$") is { } text ? JsonElement.Parse(text, Values.Reading) : json;

    /// <summary>A leading underscore marks another key, such as _id of a database.</summary>
    private static bool IsSimilar(string key, string name) =>
        key.StartsWith('_') == name.StartsWith('_') && Folded(key) == Folded(name);

    private static bool IsRead(JsonPropertyInfo member) =>
        member.Set is not null || member.AssociatedParameter is not null;

    private static JsonException Typo(string problem, string path) =>
        new($"{problem}. Path: {path}", path, null, null);

    /// <summary>Returns the new JSON, or null if it stays as it is.</summary>
    private string? Changed(JsonElement json, Type type, string path)
    {
        type = Nullable.GetUnderlyingType(type) ?? type;
        if (!options.TryGetTypeInfo(type, out var contract))
        {
            return null;
        }
        if (refusesTypos && type.IsEnum)
        {
            CheckConstant(json, contract, path);
        }
        return (json.ValueKind, contract.Kind) switch
        {
            (JsonValueKind.Array, JsonTypeInfoKind.Enumerable) => JsonEdits.WithItems(
                json,
                (item, index) =>
                    NeedsVisit(item)
                        ? Changed(item, contract.ElementType!, $"{path}[{index}]")
                        : null
            ),
            (JsonValueKind.Object, JsonTypeInfoKind.Dictionary) => JsonEdits.WithFields(
                json,
                (key, value) => (key, ChangedField(key, value, contract.ElementType, path))
            ),
            (JsonValueKind.Object, JsonTypeInfoKind.Object) => ChangedObject(json, contract, path),
            _ => null,
        };
    }

    private bool NeedsVisit(JsonElement json) => refusesTypos || JsonEdits.IsContainer(json);

    private string? ChangedField(string key, JsonElement value, Type? type, string path) =>
        type is not null && NeedsVisit(value) ? Changed(value, type, $"{path}.{key}") : null;

    private static void CheckConstant(JsonElement json, JsonTypeInfo contract, string path)
    {
        // Only a number without a name is printed as a number.
        var isNumber = long.TryParse($"{json}", out var number);
        if (isNumber && long.TryParse($"{Enum.ToObject(contract.Type, number)}", out _))
        {
            throw Typo($"{json} is no constant of {contract.Type.Name}", path);
        }
    }

    private string? ChangedObject(JsonElement json, JsonTypeInfo declared, string path)
    {
        var discriminator = DiscriminatorKey(json, declared, path);
        var contract = DerivedContract(json, declared, discriminator) ?? declared;
        var members = new Dictionary<string, JsonPropertyInfo>(_comparer);
        foreach (var member in contract.Properties.Where(each => !each.IsExtensionData))
        {
            members.TryAdd(member.Name, member);
        }
        var keys = json.EnumerateObject().Select(each => each.Name).ToList();
        var usesAllKeys = contract.Properties.Any(each => each.IsExtensionData);
        var unknown = keys.FindAll(key =>
            !(usesAllKeys || members.ContainsKey(key) || key == discriminator || key is ['$', ..])
        );
        var renamed = unknown is [] ? [] : Renamed(contract, keys, unknown, path);
        if (discriminator is not null)
        {
            renamed[discriminator] = declared.PolymorphismOptions!.TypeDiscriminatorPropertyName;
        }
        return JsonEdits.WithFields(
            json,
            (key, value) =>
            {
                var name = renamed.GetValueOrDefault(key, key);
                var member = members.GetValueOrDefault(name);
                var isPlain = member is { CustomConverter: null } && IsRead(member);
                var type = isPlain ? member!.PropertyType : null;
                return (name, ChangedField(name, value, type, path));
            }
        );
    }

    /// <summary>The names of the missing members that take unknown keys, by these keys.</summary>
    private Dictionary<string, string> Renamed(
        JsonTypeInfo contract,
        List<string> keys,
        List<string> unknown,
        string path
    )
    {
        Dictionary<string, string> renamed = [];
        List<JsonPropertyInfo> missing = [];
        var given = keys.ToHashSet(_comparer);
        foreach (var member in contract.Properties.Where(each => !given.Contains(each.Name)))
        {
            if (!IsRead(member))
            {
                continue;
            }
            var key = unknown.Find(each => IsSimilar(each, member.Name));
            if (key is not null && takes(contract.Type, member.Name, key))
            {
                renamed[key] = member.Name;
                unknown.Remove(key);
                continue;
            }
            missing.Add(member);
        }
        foreach (var member in refusesTypos ? missing : [])
        {
            var name = member.Name;
            var isRequired = unknown is not [] && IsRequiredScalar(contract, member);
            if (unknown.Find(each => isRequired || IsTypo(Folded(each), Folded(name))) is { } key)
            {
                throw Typo($"The field {name} is missing, and the key {key} is unknown", path);
            }
        }
        return renamed;
    }

    /// <summary>
    /// Whether a member is a number or a boolean that its type does not declare as optional. The
    /// function could not tell its zero from an answer.
    /// </summary>
    private static bool IsRequiredScalar(JsonTypeInfo owner, JsonPropertyInfo member)
    {
        var type = member.PropertyType;
        var isScalar = (type.IsPrimitive && type != typeof(char)) || type == typeof(decimal);
        return isScalar
            && !(member.AssociatedParameter?.HasDefaultValue ?? HasInitializer(owner, member));
    }

    /// <summary>
    /// Only a new object shows an initializer, and only one that is not zero or false.
    /// </summary>
    private static bool HasInitializer(JsonTypeInfo owner, JsonPropertyInfo member) =>
        owner.CreateObject?.Invoke() is { } fresh
        && member.Get?.Invoke(fresh) is IConvertible value
        && value.ToDouble(CultureInfo.InvariantCulture) != 0;

    /// <summary>
    /// Whether two names become equal if each loses at most one letter. Any other key is further
    /// data, such as the id of a form.
    /// </summary>
    private static bool IsTypo(string key, string name) =>
        key.Length <= name.Length + 1 && VariantsOf(key).Intersect(VariantsOf(name)).Any();

    private static IEnumerable<string> VariantsOf(string name) =>
        Enumerable.Range(0, name.Length).Select(at => name.Remove(at, 1)).Append(name);

    private static string Folded(string name) => name.Replace("_", "").ToUpperInvariant();

    /// <summary>The key under which the JSON names a derived type, if it names one.</summary>
    private string? DiscriminatorKey(JsonElement json, JsonTypeInfo declared, string path)
    {
        if (
            declared.PolymorphismOptions is not { } union
            || union.DerivedTypes.All(each => each.TypeDiscriminator is null)
        )
        {
            return null;
        }
        var name = union.TypeDiscriminatorPropertyName;
        if (json.TryGetProperty(name, out _))
        {
            return name;
        }
        var unknown = json.EnumerateObject()
            .Select(each => each.Name)
            .Except(declared.Properties.Select(each => each.Name), _comparer)
            .ToList();
        var key = unknown.Find(each => IsSimilar(each, name));
        if (key is not null && takes(declared.Type, name, key))
        {
            return key;
        }

        // The serializer reports an abstract type as a fault of the program, and not of the value.
        var isUnreadable =
            declared is { Type.IsAbstract: true, CreateObject: null } && !unknown.Contains("$ref");
        var usesAllKeys = declared.Properties.Any(each => each.IsExtensionData);
        var isTypo = refusesTypos && !usesAllKeys && unknown.Exists(each => each is not "$ref");
        return isUnreadable || isTypo
            ? throw Typo($"The field {name} is missing: it says which {declared.Type.Name}", path)
            : null;
    }

    /// <summary>The contract of the derived type that the JSON names under this key.</summary>
    private JsonTypeInfo? DerivedContract(JsonElement json, JsonTypeInfo declared, string? key) =>
        key is null
            ? null
            : declared
                .PolymorphismOptions!.DerivedTypes.Where(each =>
                    $"{each.TypeDiscriminator}" == $"{json.GetProperty(key)}"
                )
                .Select(each => options.GetTypeInfo(each.DerivedType))
                .FirstOrDefault();
}
