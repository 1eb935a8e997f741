using Mq9.Testing;
using static Mq9.Tests.Habits;

namespace Mq9.Tests;

/// <summary>Who has answered, and which answers are refused.</summary>
internal static class Approvals
{
    private static readonly TimeSpan Day = TimeSpan.FromDays(1);

    private enum Room
    {
        Small,
        Large,
    }

    public static async Task RunAllAsync()
    {
        await RecordIsTheSameInEachRunAsync("pay");
        await RecordIsTheSameInEachRunAsync(name: null);
        await OnlyApproversAnswerAsync();
        await DefaultIsNeverRefusedAsync();
        var ana = new Guest("Ana", 3);
        await CheckRefusalAsync("Lage", "Room", "Large", Room.Large);
        await CheckRefusalAsync("7", "no constant", "Large", Room.Large);
        await CheckRefusalAsync("19,90", "Decimal", "19.90", 19.90m);
        await CheckRefusalAsync("perhaps", "Boolean", "yes", true);
        await CheckRefusalAsync(new { Night = 3 }, "nights", """{"name":"Ana","nights":3}""", ana);
        await CheckRefusalAsync(new { Nights = -1 }, "negative", ana, ana);
        await CheckRefusalAsync(
            new { Guest = new { Night = 3 } },
            "$.guest",
            new { Guest = ana, Remark = "an unknown key alone is no typo" },
            new Booking(ana)
        );
        await InitializerMakesMemberOptionalAsync();
    }

    private static async Task RecordIsTheSameInEachRunAsync(string? name)
    {
        List<Answered?> seen = [];
        var yes = new AnswerBy("ana", true) { Groups = ["finance"], OnBehalfOf = "Bob" };
        var simulation = new Simulation { Answers = { ["Pay?"] = [yes] } };
        var outcome = await simulation.RunAsync(PayAsync, "");
        Equal(outcome.Result<bool>(), true);
        Equal(seen[0], new("ana", seen[0]!.Time!.Value, "Bob", IsDefault: false));
        Equal(seen[1], seen[0]);

        async Task<bool> PayAsync(RunningTask task, CancellationToken stop)
        {
            Equal(task.LastAnswer(), null);
            var options = new ApproveOptions { Name = name, Approvers = ["group:finance"] };
            await task.ApproveAsync("Pay?", options, stop);
            seen.Add(task.LastAnswer());
            await task.ApproveAsync("Tell?", new() { Timeout = Day }, stop);
            Equal(task.LastAnswer()!.IsDefault, true);
            Equal(task.LastAnswer("pay"), name is null ? null : seen[0]);
            await task.SaveAsync("paid", stop);
            return task.LastAnswer() is null;
        }
    }

    private static async Task OnlyApproversAnswerAsync()
    {
        var simulation = new Simulation { Answers = { ["Pay?"] = [new AnswerBy("eve", true)] } };
        await FailsAsync<ScriptException>(() => PayAsync(["ana"]), "eve is no approver");
        Equal((await PayAsync([])).State, TaskState.Failed);

        Task<SimulationOutcome> PayAsync(string[] approvers) =>
            simulation.RunAsync(
                (task, stop) => task.ApproveAsync("Pay?", new() { Approvers = approvers }, stop),
                ""
            );
    }

    private static async Task InitializerMakesMemberOptionalAsync()
    {
        var priced = """{"name":"Ana","price":80,"user":"bob"}""";
        var stay = new Stay { Name = "Ana", Price = 80 };
        await CheckRefusalAsync(new { Name = "Ana", User = "bob" }, "price", priced, stay);
        await CheckRefusalAsync(new { Price = 80, Night = 3 }, "nights", priced, stay);
    }

    private static async Task DefaultIsNeverRefusedAsync()
    {
        Equal((await AskAsync(new { Night = 3 })).Result<Guest>().Nights, 0);
        Equal((await AskAsync(7)).State, TaskState.Failed);

        static Task<SimulationOutcome> AskAsync(object preset) =>
            new Simulation().RunAsync(
                (task, stop) =>
                    task.AskAsync<Guest>("Who?", new() { Timeout = Day, Default = preset }, stop),
                ""
            );
    }

    private static async Task CheckRefusalAsync<T>(
        object wrong,
        string reason,
        object right,
        T expected
    )
    {
        var once = new Simulation { Answers = { ["Which?"] = [wrong] } };
        await FailsAsync<ScriptException>(() => once.RunAsync(BookAsync, ""), reason);
        var twice = new Simulation { Answers = { ["Which?"] = [wrong, right] }, Crashes = true };
        Equal((await twice.RunAsync(BookAsync, "")).Result<T>(), expected);

        static async Task<T> BookAsync(RunningTask task, CancellationToken stop)
        {
            var answer = await task.AskAsync<T>("Which?", stop);
            await task.SleepAsync("forces a replay", Day, stop);
            return answer;
        }
    }

    private sealed record Stay
    {
        public string? Name { get; init; }
        public int Nights { get; init; } = 1;
        public bool HasBreakfast { get; set; } = true;
        public decimal Price { get; init; }
    }

    private sealed record Booking(Guest Guest);

    private sealed record Guest(string Name, int Nights)
    {
        public int Nights { get; } =
            Nights >= 0 ? Nights : throw new ArgumentException("nights must not be negative");
    }
}
