using System.Text.Json;
using System.Text.Json.Nodes;
using System.Text.Json.Serialization.Metadata;
using Mq9.Replays;
using Mq9.Runs;

namespace Mq9.Results;

/// <summary>
/// The result of a step that has just acted: its row, and what the function gets.
/// </summary>
/// <param name="Value">For the row.</param>
/// <param name="Result">As a replay restores it, or else the original.</param>
/// <param name="Loss">What JSON loses of the original, if anything.</param>
/// <param name="Misfit">Why the declared type cannot read the JSON, if it cannot.</param>
internal sealed record EncodedResult<T>(
    RowValue Value,
    T Result,
    string? Loss = null,
    string? Misfit = null
);

/// <summary>Stores and restores the results of steps.</summary>
/// <remarks>
/// A type never fails a step that has acted, and no run silently gets a corrupt value. If JSON
/// loses data, the first run gets the original, and the row is marked so that a replay pauses.
/// </remarks>
internal sealed class StepResults(Values plain, Values extended)
{
    private readonly ResultLosses _losses = new(extended);

    /// <summary>Before a step: the fields that its type does not store.</summary>
    /// <exception cref="RequestException">No value of this type can be stored.</exception>
    public string[] Check<T>(string step)
    {
        if (WhyUnusable(typeof(T)) is { } reason)
        {
            throw Errors.InvalidRequest(
                $"the step {step} cannot store a {typeof(T).Name}: {reason}"
            );
        }
        try
        {
            return _losses.UnstoredFields(typeof(T));
        }
        catch (Exception failure) when (IsAboutContract(failure))
        {
            return []; // A nested type has no JSON form. Only a result shows whether that matters.
        }
    }

    public EncodedResult<T> Encode<T>(T original)
    {
        var type = original?.GetType() ?? typeof(T);
        var isCase =
            type != typeof(T)
            && ResultContracts.CanBeUnion(typeof(T))
            && ResultContracts.CanBeUnion(type);
        RowValue value;
        try
        {
            value = WithEither(values => RowValue.Of(values, original, "result"));
            value.Class = isCase ? $"{type}" : null;
        }
        catch (Exception failure) // a getter or a converter can throw anything
        {
            var text = (failure as Mq9Exception)?.Text ?? failure.Message;
            var empty = RowValue.Of(Values.Default, null, "result");
            return new(MarkLost(empty, type, "result"), original, Loss: text);
        }
        if (!TryDecode<T>(value, out var restored, out var misfit))
        {
            return new(value, original, Misfit: misfit);
        }
        return PlaceOfLoss(original, restored) is { } place
            ? new(MarkLost(value, type, place), original, Loss: $"JSON does not restore {place}")
            : new(value, restored);
    }

    public bool TryDecode<T>(RowValue value, out T result, out string problem)
    {
        (result, problem) = (default!, "");
        if (LostPlace(value) is { } place)
        {
            problem = $"JSON could not store {place}";
            return false;
        }
        try
        {
            result = WithEither(values => Decode<T>(values, value));
            return true;
        }
        catch (Exception failure) // a constructor can throw anything
        {
            problem = failure.Message;
            return false;
        }
    }

    private static T Decode<T>(Values values, RowValue value)
    {
        if (value.Class is null || !ResultContracts.CanBeUnion(typeof(T)))
        {
            return values.Convert<T>(value.ToResult());
        }
        var type =
            Classes.Find<T>(value.Class) ?? throw new JsonException($"it is a {value.Class}");
        return (T)value.Result.Deserialize(values.TypeInfo(type))!;
    }

    private static bool IsAboutContract(Exception failure) =>
        failure is RequestException or InvalidOperationException or NotSupportedException;

    /// <summary>The mark has the form that all clients know.</summary>
    private static RowValue MarkLost(RowValue value, Type type, string place)
    {
        var lost = new JsonObject { ["lost"] = type.Name, ["place"] = place };
        var mark = new JsonArray(new JsonArray(new JsonArray(), "", lost));
        return value with { Subclasses = JsonElement.Parse(Wire.Json(mark).Span) };
    }

    private static string? LostPlace(RowValue value)
    {
        if (value.Subclasses is not { ValueKind: JsonValueKind.Array } entries)
        {
            return null;
        }
        var marks = JsonArray.Create(entries)!.Select(each => (each as JsonArray)?.LastOrDefault());
        var lost = marks.OfType<JsonObject>().FirstOrDefault(each => each.ContainsKey("lost"));
        return lost is null ? null : $"{lost["place"]}";
    }

    /// <summary>
    /// A type that the extended rules cannot handle may work with the plain ones.
    /// </summary>
    private T WithEither<T>(Func<Values, T> convert)
    {
        try
        {
            return convert(extended);
        }
        catch (Exception failure) when (IsAboutContract(failure))
        {
            return convert(plain);
        }
    }

    private string? PlaceOfLoss<T>(T original, T restored)
    {
        try
        {
            var place = original is byte[] or string
                ? null
                : _losses.FirstDifference(original, restored, typeof(T));
            return place is null ? null : $"result{place}";
        }
        catch (Exception failure) // a getter can need what the restored value lacks
        {
            return failure is RequestException ? null : "result";
        }
    }

    private string? WhyUnusable(Type type)
    {
        Type[] handles = [typeof(Task), typeof(Stream), typeof(Delegate), typeof(FileInfo)];
        if (handles.Any(type.IsAssignableTo))
        {
            return "JSON cannot represent it, so return its data";
        }
        if (type.IsValueType || !ResultContracts.IsOfProgram(type))
        {
            return null;
        }
        try
        {
            var lacksConstructor =
                extended.TypeInfo(type) is
                {
                    Kind: JsonTypeInfoKind.Object,
                    CreateObject: null,
                    ConstructorAttributeProvider: null,
                    PolymorphismOptions: null,
                };
            return lacksConstructor && type.IsSealed
                ? "it needs one public constructor, or one with [JsonConstructor]"
                : null;
        }
        catch (Exception failure) when (IsAboutContract(failure))
        {
            return type.IsSealed ? (failure as Mq9Exception)?.Text ?? failure.Message : null;
        }
    }
}
