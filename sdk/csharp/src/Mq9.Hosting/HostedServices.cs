using System.Diagnostics.CodeAnalysis;
using Microsoft.Extensions.DependencyInjection;
using Microsoft.Extensions.Hosting;
using Microsoft.Extensions.Options;

namespace Mq9.Hosting;

/// <summary>Connects the client before all other services start, and drains it after they have stopped.</summary>
internal sealed class ClientService(Mq9Client client) : IHostedLifecycleService
{
    // Kubernetes kills a container after 30 s, and closing may take some seconds.
    private static readonly TimeSpan Grace = TimeSpan.FromSeconds(20);

    public Task StartingAsync(CancellationToken cancellationToken) =>
        client.OpenAsync(cancellationToken);

    public Task StartAsync(CancellationToken cancellationToken) => Task.CompletedTask;

    public Task StartedAsync(CancellationToken cancellationToken) => Task.CompletedTask;

    public Task StoppingAsync(CancellationToken cancellationToken) => Task.CompletedTask;

    public Task StopAsync(CancellationToken cancellationToken) => Task.CompletedTask;

    public async Task StoppedAsync(CancellationToken cancellationToken)
    {
        await client
            .DrainAsync(Grace)
            .WaitAsync(cancellationToken)
            .ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        await client.CloseAsync().ConfigureAwait(false);
    }
}

/// <summary>One worker, for the mailbox that a function returns when the host starts.</summary>
internal sealed class WorkerService<
    [DynamicallyAccessedMembers(DynamicallyAccessedMemberTypes.PublicConstructors)] THandler
>(
    IServiceProvider services,
    Func<Mq9Client, CancellationToken, Task<string>> openMailbox,
    ConsumeOptions? options
) : BackgroundService
    where THandler : IMq9Handler
{
    private static readonly TimeSpan Pause = TimeSpan.FromMilliseconds(200);

    private volatile Consumer? _worker;

    private Mq9Client Client =>
        services.GetService<Mq9Client>()
        ?? throw new InvalidOperationException("A worker needs a client: call AddMq9.");

    private CancellationToken HostStopping =>
        services.GetRequiredService<IHostApplicationLifetime>().ApplicationStopping;

    /// <summary>Without a connection, the worker begins later, and the host starts.</summary>
    public override async Task StartAsync(CancellationToken cancellationToken)
    {
        if (Client.Health.IsConnected)
        {
            await StartWorkerAsync(cancellationToken).ConfigureAwait(false);
        }
        await base.StartAsync(cancellationToken).ConfigureAwait(false);
    }

    /// <summary>Waits for the handlers until the shutdown timeout of the host. Then it cancels them.</summary>
    public override async Task StopAsync(CancellationToken cancellationToken)
    {
        if (_worker is not null)
        {
            await _worker
                .DrainAsync()
                .WaitAsync(cancellationToken)
                .ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
            await _worker.StopAsync().ConfigureAwait(false);
        }
        await base.StopAsync(cancellationToken).ConfigureAwait(false);
    }

    protected override async Task ExecuteAsync(CancellationToken stoppingToken)
    {
        while (_worker is null && !HostStopping.IsCancellationRequested)
        {
            await StartWorkerLaterAsync().ConfigureAwait(false);
        }
        await (_worker?.WaitAsync(stoppingToken) ?? Task.CompletedTask).ConfigureAwait(false);
    }

    /// <summary>Starts the worker after a pause, unless the broker is still down.</summary>
    private async Task StartWorkerLaterAsync()
    {
        try
        {
            await Task.Delay(Pause, HostStopping).ConfigureAwait(false);
            if (Client.Health.State != Mq9ConnectionState.Reconnecting)
            {
                await StartWorkerAsync(HostStopping).ConfigureAwait(false);
            }
        }
        catch (UnavailableException failure) when (failure.Retryable)
        {
            // The client has logged why.
        }
        catch (OperationCanceledException) when (HostStopping.IsCancellationRequested)
        {
            // The host needs no worker any more.
        }
    }

    private async Task StartWorkerAsync(CancellationToken cancellation)
    {
        var address = await openMailbox(Client, cancellation).ConfigureAwait(false);
        var worker = _worker = Client.Work(address, HandleAsync, options);
        var grace = services.GetService<IOptions<HostOptions>>()?.Value.ShutdownTimeout;

        // The host stops its services one after another, but all workers must stop fetching at once.
        HostStopping.Register(() => _ = worker.FinishAsync(grace));
    }

    private async Task<object?> HandleAsync(RunningTask task, CancellationToken cancellation)
    {
        var scope = services.CreateAsyncScope();
        await using (scope.ConfigureAwait(false))
        {
            return await ActivatorUtilities
                .GetServiceOrCreateInstance<THandler>(scope.ServiceProvider)
                .HandleAsync(task, cancellation)
                .ConfigureAwait(false);
        }
    }
}
