using Mq9.Replays;

namespace Mq9.Runs;

/// <summary>Reads journals that are stored in format 1, in whole or in part.</summary>
/// <remarks>
/// The first row of a run can have an order, although all later rows lack it.
/// docs/design/replay.md#format-1 has the rules.
/// </remarks>
internal static class UnorderedJournal
{
    // The key of a step row that stands for a patch marker. No call has it: theirs are digests.
    private const string MarkerKey = "patch";

    /// <summary>Removes the order from rows whose later events the broker may lack.</summary>
    /// <remarks>
    /// A replay of an incomplete list would repeat a finished step whose end is not in it. Without
    /// an order, a row is matched by its name and key.
    /// </remarks>
    public static void DiscardIncompleteOrder(IEnumerable<Row> rows)
    {
        var isIncomplete = false;
        foreach (var row in rows.Reverse())
        {
            isIncomplete |= row.Order is [] && Journal.KindOfCall(row) is not null;
            if (isIncomplete)
            {
                row.Order = [];
            }
        }
    }

    /// <summary>Turns the row of a patch marker into its event.</summary>
    public static Row RestoreMarker(Row row) =>
        row is { Kind: Kind.Step, Label.Key: MarkerKey }
            ? new(Kind.Calls, row.Label)
            {
                Number = row.Number,
                Order = [new(JournalEvent.Patch, Name: row.Label.Name, After: row.Number)],
            }
            : row;
}
