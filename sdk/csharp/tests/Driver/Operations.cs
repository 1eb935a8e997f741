using System.Collections.Concurrent;
using System.Diagnostics;
using System.Net;
using System.Net.Sockets;
using Microsoft.Extensions.DependencyInjection;
using Microsoft.Extensions.Diagnostics.HealthChecks;
using Microsoft.Extensions.Hosting;
using Mq9.Hosting;
using Mq9.Testing;
using static Mq9.Tests.Habits;

namespace Mq9.Tests;

/// <summary>Health checks, typed handlers, token providers and activities of .NET.</summary>
internal static class Operations
{
    private const string TraceId = "0af7651916cd43dd8448eb211c80319c";
    private const string TraceParent = $"00-{TraceId}-b7ad6b7169203331-01";

    /// <summary>
    /// A host with options from its services, a health check and a typed handler.
    /// </summary>
    public static async Task HostAsync(Mq9Client client, string box)
    {
        // The caller sees stack traces only if it may read the mailbox.
        box = await client.MailboxCreateAsync("habits.pricing");
        var builder = Host.CreateEmptyApplicationBuilder(null);
        builder.Services.AddSingleton(Quiet);
        builder.Services.AddMq9(services => services.GetRequiredService<ConnectOptions>());
        builder.Services.AddMq9Worker<Pricing>(box).AddHealthChecks().AddMq9();
        using var host = builder.Build();
        var checks = host.Services.GetRequiredService<HealthCheckService>();
        Equal((await checks.CheckHealthAsync()).Status, HealthStatus.Unhealthy);
        await host.StartAsync();
        Equal((await checks.CheckHealthAsync()).Status, HealthStatus.Healthy);

        var priced = await client.SubmitAsync(box, new Order("Paris", 2, DayOfWeek.Monday));
        Equal(await priced.ResultAsync<int>(), 160);
        var wrong = await client.SubmitAsync(box, "no order");
        await FailsAsync<TaskFailedException>(() => wrong.ResultAsync<int>(), "is no Order");
        Equal((await wrong.AttemptsAsync()).Single().Traceback.Contains("JsonException"), true);

        await host.StopAsync();
        Equal((await checks.CheckHealthAsync()).Entries["mq9"].Description, "closed");
    }

    /// <summary>The host starts, and its agent works once the port leads to the broker.</summary>
    public static async Task HostBeforeItsBrokerAsync(Mq9Client client, string box)
    {
        using var port = new Socket(SocketType.Stream, ProtocolType.Tcp);
        port.Bind(new IPEndPoint(IPAddress.Loopback, 0)); // it refuses until it listens
        var url = $"nats://127.0.0.1:{((IPEndPoint)port.LocalEndPoint!).Port}";
        var builder = Host.CreateEmptyApplicationBuilder(null);
        builder.Services.AddMq9(url, Quiet with { ConnectInBackground = true });
        builder.Services.AddMq9Agent<Pricing>("late.pricing", "").AddMq9Worker<Pricing>(box);
        using var host = builder.Build();
        await host.StartAsync();
        var caller = host.Services.GetRequiredService<IMq9Client>();
        Equal(caller.Health.State, Mq9ConnectionState.Reconnecting);

        var submitting = caller.SubmitAsync(box, new Order("Paris", 2, DayOfWeek.Monday));
        port.Listen();
        var broker = new Uri(Environment.GetEnvironmentVariable("MQ9_URL")!);
        using var near = new NetworkStream(await port.AcceptAsync(), ownsSocket: true);
        using var far = new TcpClient(broker.Host, broker.Port);
        _ = Task.WhenAll(near.CopyToAsync(far.GetStream()), far.GetStream().CopyToAsync(near));
        Equal(await (await submitting).ResultAsync<int>(), 160);
        await client.AgentWatchAsync("late.pricing").FirstAsync(each => each.Changed.Count > 0);
        await host.StopAsync();
    }

    /// <summary>A log that is silent in a replay has each line once.</summary>
    public static async Task SilentReplayAsync()
    {
        List<string> lines = [];
        var simulation = new Simulation { Answers = { ["Pay?"] = [true] } };
        Equal((await simulation.RunAsync(OrderAsync, "")).Runs, 3);
        Equal(string.Join(' ', lines), "begun approved paying delivered");

        async Task OrderAsync(RunningTask task, CancellationToken stop)
        {
            await LogAsync("begun");
            await task.ApproveAsync("Pay?", null, stop);
            await LogAsync("approved");
            await task.StepAsync("pay", _ => LogAsync("paying"), null, stop);
            await task.SleepAsync("delivery", TimeSpan.FromDays(1), stop);
            await LogAsync("delivered");
        }

        Task LogAsync(string line)
        {
            lines.AddRange(RunningTask.Current!.IsReplaying ? [] : [line]);
            return Task.CompletedTask;
        }
    }

    /// <summary>A provider that hangs ends with the connect timeout.</summary>
    public static async Task HangingProviderAsync(Mq9Client client, string box)
    {
        var wasCalled = false;
        for (var timeout = TimeSpan.FromSeconds(1); !wasCalled; timeout *= 2)
        {
            var options = Quiet with { ConnectTimeout = timeout, TokenProvider = HangAsync };
            try
            {
                await FailsAsync<RequestException>(
                    () => Mq9Client.ConnectAsync(options: options),
                    "TokenProvider"
                );
            }
            catch (UnavailableException) when (!wasCalled && timeout < Patience)
            {
                // On a busy machine, the time can end before the server's greeting arrives.
            }
        }

        Task<string> HangAsync(CancellationToken _)
        {
            wasCalled = true;
            return new TaskCompletionSource<string>().Task;
        }
    }

    /// <summary>ASP.NET Core starts such an activity also in a program without tracing.</summary>
    public static async Task UnobservedActivityAsync(Mq9Client client, string box)
    {
        using var request = new Activity("request").Start();
        await client.SendAsync(box, "hello");
        Equal((await client.FetchAsync(box)).Single().Headers.Count, 0);
    }

    /// <summary>
    /// A loop continues the trace of a message, and its private address stays out.
    /// </summary>
    public static async Task LoopTraceAsync(Mq9Client client, string box)
    {
        ConcurrentQueue<Activity> spans = [];
        using var listener = new ActivityListener
        {
            ShouldListenTo = source => source.Name == Mq9Client.ActivitySourceName,
            Sample = (ref _) => ActivitySamplingResult.AllDataAndRecorded,
            ActivityStopped = spans.Enqueue,
        };
        ActivitySource.AddActivityListener(listener);
        var headers = new Dictionary<string, string> { ["Traceparent"] = TraceParent };
        await client.SendAsync(box, "hello", new() { Headers = headers });
        await foreach (var message in client.Consume(box))
        {
            using var activity = message.StartActivity();
            await message.AckAsync();
            break;
        }
        Activity[] own = [.. spans.Where(span => $"{span.TraceId}" == TraceId)];
        var names = string.Join(", ", own.Select(span => span.DisplayName));
        Equal(names, "send (hidden), ack (hidden), process (hidden)");
        Equal((own[2].ParentSpanId, own[1].ParentSpanId), (own[0].SpanId, own[2].SpanId));
    }

    /// <summary>A loop may reuse its buffer, also when its requests wait for the link.</summary>
    public static async Task ReusedBufferAsync(Mq9Client client, string box)
    {
        const int Count = 40;
        var buffer = new byte[200_000];
        List<Task<Receipt>> sends = [];
        for (var index = 0; index < Count; index++)
        {
            buffer[0] = (byte)index;
            sends.Add(client.SendAsync(box, buffer));
        }
        await Task.WhenAll(sends);
        for (var index = 0; index < Count; index++)
        {
            Equal((await client.ReceiveAsync(box)).Payload.Span[0], (byte)index);
        }
    }

    private sealed class Pricing : IMq9Handler<Order, int>
    {
        public Task<int> HandleAsync(
            Order input,
            RunningTask task,
            CancellationToken cancellationToken
        ) => task.StepAsync("price", _ => Task.FromResult(80 * input.Nights), null, default);
    }
}
