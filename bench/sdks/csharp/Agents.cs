// Two agents in one process, each with a client of its own. ../agents.py describes the arguments and the work.

using System.Threading.Channels;
using Mq9;

const int Together = 50;

var (url, work, name, count) = (args[0], args[1], args[2], int.Parse(args[3]));
await using var first = await Mq9Client.ConnectAsync(url);
await using var second = await Mq9Client.ConnectAsync(url);
var (step, jobs) = work == "exchange" ? StartExchange(first, second) : StartTask(first, second);
var anyJob = Task.WhenAny(jobs).Unwrap();

while (Console.ReadLine() is not null)
{
    var round = Task.WhenAll(Enumerable.Range(0, Together).Select(RepeatAsync));
    await await Task.WhenAny(round, anyJob); // a job ends only with an error
    Console.WriteLine("done");
}

async Task RepeatAsync(int loop)
{
    for (var number = loop; number < count; number += Together)
    {
        await step(loop, number);
    }
}

(Step, Task[]) StartExchange(Mq9Client sender, Mq9Client receiver)
{
    var arrived = Enumerable
        .Range(0, Together)
        .Select(_ => Channel.CreateUnbounded<string>())
        .ToArray();
    return (StepAsync, [.. Enumerable.Range(0, Together).Select(ConsumeAsync)]);

    async Task ConsumeAsync(int loop)
    {
        await foreach (
            var message in receiver.Consume($"{name}.{loop}", new() { GroupName = "agents" })
        )
        {
            arrived[loop].Writer.TryWrite(message.Text);
        }
    }

    async Task StepAsync(int loop, int number)
    {
        await sender.SendAsync($"{name}.{loop}", number.ToString());
        Check(int.Parse(await arrived[loop].Reader.ReadAsync()), number);
    }
}

(Step, Task[]) StartTask(Mq9Client caller, Mq9Client worker)
{
    var doubling = worker.Work(
        $"{name}.0",
        (task, _) => Task.FromResult(2 * int.Parse(task.Message.Text)),
        new() { Concurrency = Together }
    );
    return (StepAsync, [doubling.WaitAsync()]);

    async Task StepAsync(int loop, int number)
    {
        var task = await caller.SubmitAsync($"{name}.0", number.ToString());
        Check(await task.ResultAsync<int>(), 2 * number);
    }
}

static void Check(int actual, int expected)
{
    if (actual != expected)
    {
        throw new InvalidDataException($"{actual} has arrived instead of {expected}");
    }
}

// Gets the number of its loop, and that of the message or the task.
internal delegate Task Step(int loop, int number);
