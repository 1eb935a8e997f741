using System.Text;
using System.Text.Json;

namespace Mq9.Runs;

/// <summary>Decides which answers fit one question, and converts them to its type.</summary>
internal sealed class Answers<T>(Values values, AskOptions options, JsonElement question)
{
    /// <summary>The refusal that says nothing about the answer.</summary>
    public const string Unfit = "the answer does not fit the question";

    /// <summary>
    /// The value for the row of an answer that no run has read, with its verdict.
    /// </summary>
    /// <remarks>
    /// A text is replaced by its JSON if only that fits, so that each later run reads the same.
    /// </remarks>
    public RowValue Judged(RowValue answer)
    {
        var meaning = IsUnchecked(answer)
            ? null
            : MeaningsOf(answer).FirstOrDefault(each => ProblemOfNew(each) is null);
        return (meaning ?? answer) with { Fits = meaning is not null };
    }

    /// <summary>Why an answer was refused.</summary>
    public string RefusalOf(RowValue answer) =>
        IsUnchecked(answer)
            ? "the broker has not checked that an approver has given the answer"
            : ProblemOfNew(MeaningsOf(answer).Last()) ?? Unfit;

    /// <summary>Why a stored answer cannot become a value of the type, if it cannot.</summary>
    public string? ProblemOf(RowValue answer)
    {
        try
        {
            Converted(answer);
            return null;
        }
        catch (TaskFailedException invalid)
        {
            return invalid.Reason;
        }
    }

    /// <summary>Converts a stored answer or a default.</summary>
    /// <exception cref="TaskFailedException">It has another type.</exception>
    public T Converted(RowValue answer)
    {
        try
        {
            return Read(values, answer);
        }
        catch (JsonException failure)
        {
            throw new TaskFailedException(
                $"the answer to {question.GetRawText()} has the wrong type: {failure.Message}"
            );
        }
    }

    private static T Read(Values rules, RowValue answer)
    {
        var isBoolean = typeof(T) == typeof(bool) || typeof(T) == typeof(bool?);
        return isBoolean && !answer.Bytes && Consent.In(answer.Result) is { } isYes
            ? (T)(object)isYes
            : rules.Convert<T>(answer.ToResult());
    }

    /// <summary>The answer itself, and then the JSON that a person has typed as a text.</summary>
    private static IEnumerable<RowValue> MeaningsOf(RowValue answer)
    {
        yield return answer;
        if (
            answer.ToResult() is string text
            && Values.TryParse(Encoding.UTF8.GetBytes(text)) is { } json
        )
        {
            yield return answer with
            {
                Result = json,
            };
        }
    }

    private bool IsUnchecked(RowValue answer) =>
        options.Approvers is not null && answer.Answered is null;

    private string? ProblemOfNew(RowValue answer)
    {
        if (!options.Accepts(values, answer))
        {
            return Unfit;
        }
        try
        {
            Read(values.ForNewAnswers, answer);
            return null;
        }
        catch (Exception failure) when (failure is not (Mq9Exception or NotSupportedException))
        {
            // A constructor of the program can throw anything. No answer can repair the other two.
            return failure.Message;
        }
    }
}
