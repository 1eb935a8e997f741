using System.Text.Json;
using System.Text.Json.Nodes;
using Mq9.Replays;
using Mq9.Runs;

namespace Mq9.Tests;

/// <summary>Runs a scenario on the state machine. sdk/conformance/replay_scenarios.py describes the format.</summary>
internal sealed class ReplayScenario(JsonNode scenario)
{
    private static readonly JsonSerializerOptions Names = new()
    {
        PropertyNamingPolicy = JsonNamingPolicy.SnakeCaseLower,
    };

    private readonly JsonArray _rows = scenario["rows"]?.AsArray() ?? [];
    private readonly Dictionary<string, Replays.Call> _calls = [];
    private readonly Dictionary<Replays.Call, string> _labels = [];
    private long _floor;
    private long _retriedAt;
    private long _correctedAt;
    private int _attempt;
    private string? _token; // of the latest pause
    private Replay _replay = null!;

    public List<string>[][] Run() => [.. scenario["runs"]!.AsArray().Select(run => RunOnce(run!))];

    private static bool Flag(JsonNode node, string name) => (bool?)node[name] == true;

    private static Row ToRow(JsonNode? row) => row.Deserialize(RunJson.Default.WireRow)!.ToRow();

    private List<string>[] RunOnce(JsonNode run)
    {
        _attempt++;
        if (run["decided"] is { } decision)
        {
            _rows.Add(
                new JsonObject
                {
                    ["kind"] = Kind.Repair,
                    ["name"] = $"{decision}",
                    ["key"] = _token,
                    ["number"] = _rows.Count + 1,
                }
            );
        }
        _retriedAt = Flag(run, "retried") ? _rows.Count : _retriedAt;
        _correctedAt = Flag(run, "corrected") ? _rows.Count : _correctedAt;
        _replay = new(
            new([.. _rows.Select(ToRow)], _floor, _retriedAt, _correctedAt),
            Flag(run, "strict"),
            (string?)run["version"]
        );
        return [.. run["script"]!.AsArray().Select(each => Follow(each!))];
    }

    private List<string> Follow(JsonNode operation)
    {
        try
        {
            var seen = Apply(operation, _calls.GetValueOrDefault($"{operation["call"]}")!);
            seen.AddRange(_replay.Warnings.Select(each => $"warn {Mapping.ToJson(each.Code)}"));
            _replay.Warnings.Clear();
            return seen;
        }
        catch (MismatchException mismatch)
        {
            _token = mismatch.Token;
            var pause = $"pause {Mapping.ToJson(mismatch.Code)}";
            var decision = string.Join(' ', mismatch.Arguments.Prepend("decide"));
            return _token is null ? [pause] : [pause, decision];
        }
    }

    private List<string> Apply(JsonNode operation, Replays.Call call) =>
        $"{operation["do"]}" switch
        {
            "call" => Silent(() => _replay.Add(NewCall(operation))),
            "next" => Next(),
            "end" => Silent(() => End(operation, call)),
            "stored" => Silent(() => _replay.Stored(call)),
            "drop" => Silent(() => _replay.Drop(call, (long?)operation["late_ms"] ?? 0)),
            "stall" => Silent(() => _replay.Stall(Flag(operation, "queued"))),
            "timing" => Silent(_replay.OnTiming),
            "key" => [$"key {call.Record!.Began.Key} {call.Record.Began.Place}"],
            "patched" => [_replay.Patched($"{operation["name"]}") ? "new" : "old"],
            "flush" => Silent(() => Write()),
            "save" => Silent(Save),
            "read_snapshot" => Silent(() => _replay.Index.HasReadSnapshot = true),
            "ignore_order" => Silent(_replay.IgnoreOrder),
            "complete" => Silent(_replay.Complete),
            "fail" => Fail(operation),
            var unknown => throw new MissingMethodException(unknown),
        };

    private static List<string> Silent(Action action)
    {
        action();
        return [];
    }

    private Replays.Call NewCall(JsonNode operation)
    {
        var call = operation["with"].Deserialize<Replays.Call>(Names)!;
        call.Follows = _calls.GetValueOrDefault($"{operation["follows"]}");
        call.Cause = call.Cause == 0 ? call.Follows?.Id ?? 0 : call.Cause;
        call.Unseen = call.Unseen?.ToString();
        _labels[call] = $"{operation["call"]}";
        return _calls[_labels[call]] = call;
    }

    private List<string> Next()
    {
        if (_replay.ToDeliver() is { } call)
        {
            return [$"deliver {_labels[call]}={call.Record!.Rows[^1].Stored!.Value}"];
        }
        List<string> starting = [.. _replay.ToExecute().Select(each => $"execute {_labels[each]}")];
        return starting is [] && _replay.PatienceMs() is { } patienceMs
            ? [$"wait {patienceMs}"]
            : starting;
    }

    private void End(JsonNode operation, Replays.Call call)
    {
        _replay.Wrote(call);
        _replay.End(call, Flag(operation, "error"), Flag(operation, "final"));
        call.Record!.Rows.Add(Write(call.Kind, $"{operation["value"]}"));
        if (!Flag(operation, "unstored"))
        {
            _replay.Stored(call);
        }
    }

    private void Save()
    {
        _replay.Mark();
        _floor = Write().Number;
        _replay.Saved();
    }

    private List<string> Fail(JsonNode operation)
    {
        var causes = operation["causes"]!.AsArray().Select(each => _calls[$"{each}"]);
        var again = _replay.Fail([.. causes], Flag(operation, "defers"));
        Write();
        return again.ConvertAll(each => $"again {_labels[each]}");
    }

    private Row Write(string kind = Kind.Calls, string? value = null)
    {
        var order = JsonSerializer.SerializeToNode(
            _replay.TakeEvents(),
            RunJson.Default.JournalEventArray
        );
        _rows.Add(
            new JsonObject
            {
                ["kind"] = kind,
                ["value"] = value,
                ["order"] = order,
                ["attempt"] = _attempt,
                ["number"] = _rows.Count + 1,
            }
        );
        return ToRow(_rows[^1]);
    }
}
