// The peer of test_value_pairs.py in C#.
using System.Text.Json.Serialization;
using Mq9;

await using var client = await Mq9Client.ConnectAsync();
Serve<object?>("any");
Serve<Order>("order");
Serve<Cart>("cart");
await Task.Delay(Timeout.Infinite);

void Serve<T>(string name)
{
    client.Work($"csharp.{name}.echo", EchoAsync<T>);
    client.Work($"csharp.{name}.call", CallAsync<T>);
}

static async Task<object?> EchoAsync<T>(RunningTask task, CancellationToken stop)
{
    var input = task.Message.As<T>();
    var step = await task.StepAsync<T>("step", _ => Task.FromResult(input), cancellationToken: stop);
    var signal = await task.WaitForAsync<T>("signal", stop);
    var answer = await task.AskAsync<T>("answer", stop);
    await task.ProgressAsync(new { input, step, signal, answer }, stop);
    return answer;
}

async Task<object?> CallAsync<T>(RunningTask job, CancellationToken stop)
{
    var value = job.Message.As<T>();
    var task = await client.SubmitAsync(job.Message.Tags[0], value);
    await task.SignalAsync("signal", value);
    await foreach (var each in task.EventsAsync())
    {
        if (each.State == TaskState.InputRequired)
        {
            await task.AnswerAsync(value);
        }
    }
    return new { task = task.Id, result = await task.ResultAsync<T>() };
}

record Order(long Account, double Ratio, bool Paid, DateTimeOffset Due, List<string> Items);

record Cart(HashSet<string> Tags, Payment Payment, bool DryRun = false);

[JsonPolymorphic(TypeDiscriminatorPropertyName = "kind")]
[JsonDerivedType(typeof(Card), "card")]
[JsonDerivedType(typeof(Wallet), "wallet")]
record Payment;

record Card(string Digits) : Payment;

record Wallet(string Owner) : Payment;
