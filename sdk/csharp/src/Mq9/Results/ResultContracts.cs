using System.Collections;
using System.Diagnostics.CodeAnalysis;
using System.Reflection;
using System.Runtime.CompilerServices;
using System.Text.Json;
using System.Text.Json.Serialization;
using System.Text.Json.Serialization.Metadata;
using Mq9.Replays;

namespace Mq9.Results;

/// <summary>
/// Extends the JSON rules of a program, so that a step's result comes back whole.
/// </summary>
/// <remarks>
/// The serializer writes a property without a public setter, but does not read it. These rules
/// read it. They also store the subclass of a nested value, the items of a tuple, and NaN. They
/// store no other member that the program's own rules hide.
/// </remarks>
[UnconditionalSuppressMessage("Trimming", "IL2070", Justification = Justification)]
[UnconditionalSuppressMessage("Trimming", "IL2075", Justification = Justification)]
internal static class ResultContracts
{
    private const string Justification = "A member that is trimmed has no data to lose.";
    private const BindingFlags Declared =
        BindingFlags.Instance
        | BindingFlags.Public
        | BindingFlags.NonPublic
        | BindingFlags.DeclaredOnly;

    /// <summary>
    /// Extends the options for the results of steps. Only a resolver with reflection can describe
    /// all subclasses and tuples.
    /// </summary>
    public static JsonSerializerOptions Extend(JsonSerializerOptions options, bool hasReflection)
    {
        var resolver = options.TypeInfoResolver!.WithAddedModifier(AddSetters);
        if (hasReflection)
        {
            resolver = resolver.WithAddedModifier(AddSubclasses).WithAddedModifier(AddTupleItems);
        }
        return new(options)
        {
            TypeInfoResolver = resolver,
            NumberHandling =
                options.NumberHandling | JsonNumberHandling.AllowNamedFloatingPointLiterals,
            AllowOutOfOrderMetadataProperties = true,
        };
    }

    /// <summary>Whether a class belongs to the program or to a package, and not to .NET.</summary>
    public static bool IsOfProgram(Type type) =>
        !type.IsArray && !type.Assembly.IsDynamic && type.Namespace?.Split('.')[0] != "System";

    /// <summary>Whether the subclasses of a type can be the cases of a union.</summary>
    public static bool CanBeUnion(Type type) => !type.IsGenericType && IsOfProgram(type);

    /// <summary>The field that holds a member, unless the program has written accessors.</summary>
    public static FieldInfo? FieldOf(JsonPropertyInfo member) =>
        member.AttributeProvider switch
        {
            FieldInfo field => field,
            PropertyInfo { DeclaringType: { } owner, Name: var name } =>
                owner.GetField($"<{name}>k__BackingField", Declared)
                    ?? owner.GetField($"<{name}>i__Field", Declared), // of an anonymous type
            _ => null,
        };

    /// <summary>The fields of a type that are no stored member, such as private ones.</summary>
    public static List<FieldInfo> HiddenFields(JsonTypeInfo contract)
    {
        var stored = contract
            .Properties.Where(each => each.Get is not null)
            .Select(each => FieldOf(each)?.Name)
            .ToHashSet();
        List<FieldInfo> hidden = [];
        for (var type = contract.Type; type is not null && IsOfProgram(type); type = type.BaseType)
        {
            hidden.AddRange(type.GetFields(Declared).Where(each => !stored.Contains(each.Name)));
        }
        return hidden;
    }

    /// <summary>A tuple has only fields, so without <c>IncludeFields</c> its JSON is {}.</summary>
    public static bool IsEmptyTuple(JsonTypeInfo contract) =>
        contract is { Kind: JsonTypeInfoKind.Object, Type.IsValueType: true }
        && contract.Type.IsAssignableTo(typeof(ITuple))
        && contract.Properties.All(each => each.Get is null);

    [UnconditionalSuppressMessage("Trimming", "IL2026", Justification = "Only with reflection.")]
    [UnconditionalSuppressMessage("AOT", "IL3050", Justification = "Only with reflection.")]
    private static void AddTupleItems(JsonTypeInfo contract)
    {
        if (!IsEmptyTuple(contract))
        {
            return;
        }
        foreach (var field in contract.Type.GetFields(BindingFlags.Instance | BindingFlags.Public))
        {
            var name = contract.Options.PropertyNamingPolicy?.ConvertName(field.Name) ?? field.Name;
            var item = contract.CreateJsonPropertyInfo(field.FieldType, name);
            item.Get = field.GetValue;
            item.Set = field.SetValue;
            item.AttributeProvider = field;
            contract.Properties.Add(item);
        }
    }

    private static void AddSetters(JsonTypeInfo contract)
    {
        if (contract.Kind != JsonTypeInfoKind.Object || !IsOfProgram(contract.Type))
        {
            return;
        }
        foreach (var member in contract.Properties)
        {
            var isOmitted = member.AttributeProvider is FieldInfo
                ? contract.Options.IgnoreReadOnlyFields
                : contract.Options.IgnoreReadOnlyProperties;
            if (member is { Get: not null, Set: null, AssociatedParameter: null } && !isOmitted)
            {
                member.Set = SetterOf(member, contract);
            }
        }
    }

    private static Action<object, object?>? SetterOf(JsonPropertyInfo member, JsonTypeInfo contract)
    {
        if (member.AttributeProvider is PropertyInfo { SetMethod: not null } property)
        {
            return property.SetValue;
        }
        if (FieldOf(member) is { } field)
        {
            return (owner, value) =>
            {
                // A dictionary that stays keeps its comparer.
                if (!(field.GetValue(owner) is IDictionary { Count: 0 } own && Refill(own, value)))
                {
                    field.SetValue(owner, value);
                }
            };
        }

        // A getter such as `IReadOnlyList<Line> Lines => _lines` shows a private collection.
        var lists = HiddenFields(contract)
            .FindAll(each => each.FieldType.IsAssignableTo(member.PropertyType));
        if (lists is [] || !member.PropertyType.IsAssignableTo(typeof(IEnumerable)))
        {
            return null;
        }
        return (owner, value) =>
        {
            var shown = member.Get!(owner);
            if (lists.Exists(each => ReferenceEquals(each.GetValue(owner), shown)))
            {
                Refill(shown, value);
            }
        };
    }

    /// <summary>Replaces the content of a collection. False if it cannot be changed.</summary>
    private static bool Refill(object? collection, object? content)
    {
        switch (collection, content)
        {
            case (IDictionary { IsReadOnly: false } target, IDictionary entries):
                target.Clear();
                foreach (DictionaryEntry entry in entries)
                {
                    target[entry.Key] = entry.Value;
                }
                return true;
            case (IList { IsFixedSize: false } target, IEnumerable items):
                target.Clear();
                foreach (var item in items)
                {
                    target.Add(item);
                }
                return true;
            default:
                return false;
        }
    }

    private static void AddSubclasses(JsonTypeInfo contract)
    {
        var isOpen = contract is { Kind: JsonTypeInfoKind.Object, PolymorphismOptions: null };
        if (!isOpen || contract.Type.IsSealed || !CanBeUnion(contract.Type))
        {
            return;
        }
        var union = new JsonPolymorphismOptions
        {
            UnknownDerivedTypeHandling = JsonUnknownDerivedTypeHandling.FallBackToBaseType,
        };
        foreach (var type in Classes.In(contract.Type.Assembly))
        {
            var isCase =
                type is { IsAbstract: false, IsGenericType: false }
                && type != contract.Type
                && type.IsAssignableTo(contract.Type);
            var hasOwnForm =
                isCase
                && (
                    type.IsAssignableTo(typeof(IEnumerable))
                    || type.IsDefined(typeof(JsonConverterAttribute), inherit: false)
                );
            if (isCase && !hasOwnForm)
            {
                union.DerivedTypes.Add(new(type, $"{type}"));
            }
        }
        contract.PolymorphismOptions = union.DerivedTypes.Count > 0 ? union : null;
    }
}
