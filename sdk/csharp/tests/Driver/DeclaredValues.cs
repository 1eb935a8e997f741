using System.Collections.Frozen;
using System.Collections.Immutable;
using System.Text.Json;
using System.Text.Json.Serialization;
using Mq9.Testing;
using static Mq9.Tests.Habits;

namespace Mq9.Tests;

/// <summary>Keys in other spellings, derived types, and the order of sets.</summary>
internal static class DeclaredValues
{
    public static void Run()
    {
        KeysInOtherSpellings();
        OwnOptionsGetAWarning();
        DerivedTypes();
        SetsHaveAFixedOrder();
    }

    /// <summary>An answer without its discriminator is refused, also for an interface.</summary>
    public static async Task UnnamedAnswersAsync()
    {
        var simulation = new Simulation
        {
            Answers =
            {
                ["Paid?"] = [new { Type = "card", Digits = "4111" }, new Card("4111")],
                ["Refund?"] = [new { Euros = 4 }, new Voucher(5)],
            },
        };
        Equal((await simulation.RunAsync(AskAsync, "")).Result<bool>(), true);

        static async Task<bool> AskAsync(RunningTask task, CancellationToken stop) =>
            await task.AskAsync<Payment>("Paid?", stop) == new Card("4111")
            && await task.AskAsync<IRefund>("Refund?", stop) is Voucher { Euros: 5 };
    }

    /// <summary>
    /// The first attempt submits what release 0.10 has written for the same values.
    /// </summary>
    public static async Task OlderSubtasksAsync(Mq9Client client, string box)
    {
        var (child, calls) = (await client.MailboxCreateAsync(), 0);
        client.Work(child, (_, _) => Task.FromResult(Interlocked.Increment(ref calls)));
        client.Work(box, async (task, stop) =>
        {
            if (task.Message.Text == "with a journal")
            {
                await task.StepAsync("log", _ => Task.CompletedTask, null, stop);
            }
            object[] payloads =
                task.Message.Attempt == 1
                    ? [new List<string> { "b", "a" }, new { Digits = "4111" }]
                    : [new HashSet<string> { "b", "a" }, new Card("4111")];
            foreach (var payload in payloads)
            {
                await task.CallAsync<int>(child, payload, null, stop);
            }
            return task.Message.Attempt == 1 ? throw new IOException("a crash") : calls;
        }, new() { Strict = true });
        Equal(await (await client.SubmitAsync(box, "plain")).ResultAsync<int>(), 2);
        Equal(await (await client.SubmitAsync(box, "with a journal")).ResultAsync<int>(), 4);
    }

    /// <summary>Each run has the items of its set in another order.</summary>
    public static async Task ReplayWithSetsAsync()
    {
        var (runs, steps) = (0, 0);
        var simulation = new Simulation
        {
            Crashes = true,
            Subtasks = { ["mailer"] = [1, 2, 3] },
            Answers = { ["approval"] = [true] },
        };
        Equal((await simulation.RunAsync(NotifyAsync, "")).Result<string>(), "1 2 True 1");

        async Task<string> NotifyAsync(RunningTask task, CancellationToken stop)
        {
            var mail = new { To = ++runs % 2 == 0 ? new HashSet<int> { 1, 2 } : [2, 1] };
            await task.MapAsync("each", [mail], CountAsync, null, stop);
            var first = await task.CallAsync<int>("mailer", mail, null, stop);
            var second = await task.CallAsync<int>("mailer", mail, new() { Name = "again" }, stop);
            var isApproved = await task.ApproveAsync(mail, new() { Name = "approval" }, stop);
            return $"{first} {second} {isApproved} {steps}";

            Task<int> CountAsync(object item, CancellationToken end) =>
                task.StepAsync("count", _ => Task.FromResult(++steps), new() { Input = item }, end);
        }
    }

    private static void KeysInOtherSpellings()
    {
        Equal(Read<Line[]>("""[{"unit_price": "19.90"}]""")[0], new(19.90m));
        Equal(Read<Dictionary<string, Line>>("""{"a_b": {"UNIT_PRICE": 2}}""")["a_b"], new(2));
        Equal(Read<Line>("""{"unit_price": 1, "unitPrice": 2}"""), new(2));
        Equal(Read<Line>("""{"price": 1, "_unitPrice": {}}"""), new(0));
        Equal(Read<Payment>("""{"$type": "transfer", "bank_code": 7}"""), new Transfer(7));
    }

    private static void OwnOptionsGetAWarning()
    {
        List<string> lines = [];
        var own = new Values(JsonSerializerOptions.Web) { Log = new(each => lines.Add(each.Text)) };
        var json = JsonElement.Parse("""[{"unit_price": 1}, {"unit_price": 2}]""");
        Equal(own.Convert<Line[]>(json)[1], new(0));
        Equal(lines.Single().Contains("unitPrice") && lines[0].Contains("unit_price"), true);
    }

    private static void DerivedTypes()
    {
        Equal(Read<Payment>(Write(new Card("4111"))), new Card("4111"));
        Equal(Read<Card>(Write(new Card("4111"))), new("4111"));
        Equal(Read<Payment[]>(Write(new List<Card> { new("4111") }))[0], new Card("4111"));
        Equal(Read<IRefund>(Write(new Voucher(5))), new Voucher(5));
        Card[] cards = [new("2"), new("1")];
        Equal(Read<Payment[]>(Write(cards.Where(each => each.Digits != "")))[0], cards[0]);
        Equal(Read<Payment[]>(Write(cards.ToHashSet()))[0], cards[1]);
        Equal(Read<Dictionary<string, Payment>>(Write(new { Last = cards[0] }))["last"], cards[0]);
        Equal(Write(new { Refund = new Cash() }), """{"refund":{"refundKind":-1}}""");
        Equal(Read<IRefund>("""{"euros": 5, "refund_kind": "voucher"}"""), new Voucher(5));
        Equal(Read<Payment>("""{"digits": "4111", "$type": "card"}"""), new Card("4111"));
    }

    private static void SetsHaveAFixedOrder()
    {
        string[] names = ["c", "a", "b"];
        object[] unordered = [names.ToHashSet(), names.ToImmutableHashSet(), names.ToFrozenSet()];
        foreach (var set in unordered)
        {
            var nested = new Dictionary<string, object> { ["mail"] = new[] { new { To = set } } };
            Equal(Write(nested), """{"mail":[{"to":["a","b","c"]}]}""");
        }
        Equal(Write(new HashSet<int> { 10, 9, -1 }), "[-1,9,10]");
        var descending = Comparer<string>.Create((one, other) => string.CompareOrdinal(other, one));
        Equal(Write(new SortedSet<string>(names, descending)), """["c","b","a"]""");
        Equal(Write(names), """["c","a","b"]""");
        var saved = Values.Default.ForSnapshots.ToJson(names.ToHashSet(), "snapshot");
        Equal(saved.GetRawText(), Write(names));
    }

    private static T Read<T>(string json) => Values.Default.Convert<T>(JsonElement.Parse(json));

    private static string Write(object value) => Values.Default.ToJson(value, "value").GetRawText();

    [JsonPolymorphic(TypeDiscriminatorPropertyName = "refundKind")]
    [JsonDerivedType(typeof(Voucher), "voucher")]
    [JsonDerivedType(typeof(Cash), -1)]
    private interface IRefund;

    private sealed record Line(decimal UnitPrice);

    [JsonDerivedType(typeof(Card), "card")]
    [JsonDerivedType(typeof(Transfer), "transfer")]
    private record Payment;

    private sealed record Card(string Digits) : Payment;

    private sealed record Transfer(int BankCode) : Payment;

    private sealed record Cash : IRefund;

    private sealed record Voucher(int Euros) : IRefund;
}
