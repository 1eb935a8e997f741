using System.Numerics;
using System.Text;
using System.Text.Json;
using System.Text.Json.Serialization;
using Mq9.Runs;
using Mq9.Testing;
using static Mq9.Tests.Habits;

namespace Mq9.Tests;

/// <summary>A value arrives as it was sent, or an error names its field.</summary>
internal static class ExactValues
{
    private sealed record Line(
        int Count,
        float Ratio,
        double? Size,
        bool Paid,
        [property: JsonPropertyName("total_due")] decimal Total,
        BigInteger Id,
        DateTimeOffset? Time
    );

    public static async Task RunAllAsync()
    {
        (string Field, string Json)[] misfits =
        [
            ("count", "4294967297"),
            ("paid", "\"yes\""),
            ("id", "1.5"),
            ("time", "\"today[UTC]\""),
            ("time", "5"),
        ];
        foreach (var (field, json) in misfits)
        {
            await FailsAsync<JsonException>(() => ThroughStepAsync(field, json), $"$[0].{field}");
        }

        await RoundsUnlessNumbersMustBeExactAsync();
        await OverflowsUnlessNumbersMustBeExactAsync();

        (string Field, string Json, string Expected)[] fitting =
        [
            ("total_due", "98765432109876543.20", "98765432109876543.20"),
            ("id", "123456789012345678901234567890", "123456789012345678901234567890"),
            ("size", "100000000000000000000", "1E+20"),
            ("size", "375427292089747008", "3.75427292089747E+17"),
            ("ratio", "0.123456789012", "0.12345679"),
            ("time", "\"2027-01-04T09:30:00+01:00[Europe/Berlin]\"", "2027-01-04T09:30:00+01:00"),
        ];
        foreach (var (field, json, expected) in fitting)
        {
            Equal(await ThroughStepAsync(field, json), expected);
        }

        // Suspended tasks of release 0.9 know a step by this input.
        var input = Encoding.UTF8.GetString(CallInput.Of(Values.Default, BigInteger.One));
        Equal(input, """{"isEven":false,"isOne":true,"isPowerOfTwo":true,"isZero":false,"sign":1}""");
    }

    private static async Task RoundsUnlessNumbersMustBeExactAsync()
    {
        (string Field, string Json, string Nearest)[] rounded =
        [
            ("ratio", "16777217", "16777216"),
            ("ratio", "1e-60", "0"),
            ("size", "1323460789004140545", "1.3234607890041405E+18"),
            ("size", "98765432109876543.21", "9.876543210987654E+16"),
            ("size", "1e-400", "0"),
            ("total_due", "1.0000000000000000000000000000001", "1"),
        ];
        foreach (var (field, json, nearest) in rounded)
        {
            var got = await ThroughStepAsync(field, json);
            Equal(Parse(got), Parse(nearest));
            Environment.SetEnvironmentVariable("MQ9_EXACT_NUMBERS", "1");
            await FailsAsync<JsonException>(() => ThroughStepAsync(field, json), $"$[0].{field}");
            Environment.SetEnvironmentVariable("MQ9_EXACT_NUMBERS", null);
        }

        static double Parse(string number) => JsonSerializer.Deserialize<double>(number);
    }

    private static async Task OverflowsUnlessNumbersMustBeExactAsync()
    {
        Equal(Values.Default.Convert<float>(JsonElement.Parse("-1e308")), float.NegativeInfinity);
        foreach (var spelling in "1 True yes ON".Split(' '))
        {
            Environment.SetEnvironmentVariable("MQ9_EXACT_NUMBERS", spelling);
            await FailsAsync<JsonException>(() => ThroughStepAsync("ratio", "1e39"), "$[0].ratio");
        }
        Environment.SetEnvironmentVariable("MQ9_EXACT_NUMBERS", null);
    }

    private static async Task<string> ThroughStepAsync(string field, string json)
    {
        var outcome = await new Simulation { Crashes = true }.RunAsync(
            (task, stop) =>
            {
                var line = task.Message.As<Line[]>()[0];
                return task.StepAsync("keep", _ => Task.FromResult(line), null, stop);
            },
            Encoding.UTF8.GetBytes($$"""[{"{{field}}": {{json}} }]""")
        );
        return outcome.Result<JsonElement>().GetProperty(field).ToString();
    }
}
