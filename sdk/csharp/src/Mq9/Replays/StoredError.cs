using System.Diagnostics.CodeAnalysis;
using System.Reflection;
using System.Runtime.CompilerServices;
using System.Text.Json;

namespace Mq9.Replays;

/// <summary>An exception as the value of a row, so that a replay takes the same <c>catch</c>.</summary>
[UnconditionalSuppressMessage(
    "Trimming",
    "IL2026",
    Justification = "A class that the program throws or catches is kept."
)]
[UnconditionalSuppressMessage(
    "Trimming",
    "IL2070",
    Justification = "The fields of such a class are restored if they are kept."
)]
[UnconditionalSuppressMessage("Trimming", "IL2072", Justification = "No constructor runs.")]
internal sealed record StoredError(
    string? Type,
    string? Message,
    Dictionary<string, JsonElement>? Fields,
    string[]? Bases,
    StoredError[]? Causes,
    int Code,
    string[]? Namesakes = null,
    bool OnDemand = false
)
{
    private const int DepthMax = 4;
    private const int CharsMax = 16_384; // of the text, and of each field
    private const BindingFlags Own =
        BindingFlags.Instance
        | BindingFlags.Public
        | BindingFlags.NonPublic
        | BindingFlags.DeclaredOnly;

    public static StoredError Of(Values values, Exception failure, int depth = 0)
    {
        Dictionary<string, JsonElement> fields = [];
        foreach (var field in FieldsOf(failure.GetType()))
        {
            if (
                ToJson(values, field.GetValue(failure)) is { } json
                && json.GetRawText().Length <= CharsMax
            )
            {
                fields.TryAdd(field.Name, json);
            }
        }
        string[] names = [.. ClassesOf(failure.GetType()).Select(each => $"{each}")];
        Exception?[] inner = failure is AggregateException group
            ? [.. group.InnerExceptions]
            : [failure.InnerException];
        var causes = inner
            .OfType<Exception>()
            .Where(_ => depth < DepthMax)
            .Select(each => Of(values, each, depth + 1));
        var text = TextOf(failure);
        return new(
            names[0],
            text?[..Math.Min(text.Length, CharsMax)],
            fields,
            names[1..],
            [.. causes],
            failure.HResult,
            NamesakesOf(failure.GetType()),
            Classes.ExistsOnDemand(failure.GetType())
        );
    }

    /// <summary>The exception with its class. No constructor of the program runs.</summary>
    /// <exception cref="TypeLoadException">
    /// The program lacks the class, or that of a cause.
    /// </exception>
    public Exception Restore(Values values)
    {
        var causes = Array.ConvertAll(Causes ?? [], each => each.Restore(values));
        var type = FindClass();
        if (type == typeof(AggregateException))
        {
            return new AggregateException(Message, causes);
        }
        var failure = (Exception)RuntimeHelpers.GetUninitializedObject(type);
        (TextOf(failure), CauseOf(failure), failure.HResult) = (
            Message,
            causes.FirstOrDefault(),
            Code
        );
        if (failure is AggregateException group)
        {
            MembersOf(group) = causes;
        }
        foreach (var field in FieldsOf(type).Where(each => Fields?.ContainsKey(each.Name) == true))
        {
            try
            {
                field.SetValue(
                    failure,
                    Fields![field.Name].Deserialize(values.TypeInfo(field.FieldType))
                );
            }
            catch (Exception other)
                when (other is JsonException or NotSupportedException or RequestException)
            {
                // The class has changed, and is still the right one to catch.
            }
        }
        return failure;
    }

    /// <summary>
    /// The other classes with the name of this one. None is this one after a move.
    /// </summary>
    private static string[]? NamesakesOf(Type type)
    {
        var others = type.Namespace?.Split('.')[0] is "System" or "Mq9"
            ? []
            : Classes.ExceptionsNamed(type.Name).Where(each => each != type);
        return others.Select(each => $"{each}").ToArray() is [_, ..] names ? names : null;
    }

    /// <summary>The class selects the handler, so a base class would take another path.</summary>
    private Type FindClass()
    {
        if (Classes.Find<Exception>(Type) is { } same)
        {
            return same;
        }
        var moved = Classes
            .ExceptionsNamed((Type ?? "").Split('.', '+')[^1])
            .Where(each => !each.IsAbstract && Namesakes?.Contains($"{each}") != true)
            .ToList();
        if (moved is [var only])
        {
            return only;
        }
        if (OnDemand && moved is [])
        {
            var bases = (Bases ?? []).Select(Classes.Find<Exception>).OfType<Type>();
            return bases.FirstOrDefault(typeof(Exception));
        }
        throw new TypeLoadException(
            $"the exception class {Type} is gone: keep it until its tasks have ended"
        );
    }

    [UnsafeAccessor(UnsafeAccessorKind.Field, Name = "_innerExceptions")]
    private static extern ref Exception[] MembersOf(AggregateException group);

    /// <summary>The text without what a subclass adds to it.</summary>
    [UnsafeAccessor(UnsafeAccessorKind.Field, Name = "_message")]
    private static extern ref string? TextOf(Exception failure);

    [UnsafeAccessor(UnsafeAccessorKind.Field, Name = "_innerException")]
    private static extern ref Exception? CauseOf(Exception failure);

    /// <summary>
    /// Returns a value as JSON if it is only data. An object such as an HTTP response can contain
    /// credentials.
    /// </summary>
    private static JsonElement? ToJson(Values values, object? value)
    {
        var isRecord = value?.GetType().GetMethod("<Clone>$") is not null;
        var isData = isRecord || value is IConvertible or IFormattable or IEnumerable<string>;
        try
        {
            return isData ? values.ToJson(value, "field") : null;
        }
        catch (RequestException) // the exception itself matters more than this field
        {
            return null;
        }
    }

    private static IEnumerable<Type> ClassesOf(Type type) =>
        type == typeof(Exception) ? [type] : ClassesOf(type.BaseType!).Prepend(type);

    private static IEnumerable<FieldInfo> FieldsOf(Type type) =>
        ClassesOf(type).SkipLast(1).SelectMany(each => each.GetFields(Own));
}
