using System.Diagnostics;
using System.Diagnostics.CodeAnalysis;
using System.Runtime.CompilerServices;
using System.Text.Json;
using Microsoft.Extensions.DependencyInjection;
using Microsoft.Extensions.Hosting;
using Microsoft.Extensions.Logging;

namespace Mq9.Hosting;

/// <summary>Processes the messages of a worker. Each message has its own handler, in its own scope of services.</summary>
public interface IMq9Handler
{
    /// <summary>The function of <see cref="Mq9Client.Work{TResult}"/>. What it returns is the result of a task.</summary>
    /// <param name="task">The message, and what the function can do with its task.</param>
    /// <param name="cancellationToken">Canceled when the function must stop.</param>
    Task<object?> HandleAsync(RunningTask task, CancellationToken cancellationToken);
}

/// <summary>A handler with types. An input of another type fails its task at once.</summary>
/// <typeparam name="TInput">What the sender has sent.</typeparam>
/// <typeparam name="TResult">The result of a task.</typeparam>
public interface IMq9Handler<TInput, TResult> : IMq9Handler
{
    /// <summary>Processes one message. What it returns is the result of a task.</summary>
    /// <param name="input">The value of <see cref="RunningTask.InputAsync{T}"/>.</param>
    /// <param name="task">The message, and what the function can do with its task.</param>
    /// <param name="cancellationToken">Canceled when the function must stop.</param>
    Task<TResult> HandleAsync(TInput input, RunningTask task, CancellationToken cancellationToken);

    async Task<object?> IMq9Handler.HandleAsync(
        RunningTask task,
        CancellationToken cancellationToken
    )
    {
        TInput input;
        try
        {
            input = await task.InputAsync<TInput>(cancellationToken).ConfigureAwait(false);
        }
        catch (JsonException failure) // each further attempt would get the same input
        {
            var reason = $"the input is no {typeof(TInput).Name}: {failure.Message}";
            throw new TaskFailedException(reason, failure);
        }
        return await HandleAsync(input, task, cancellationToken).ConfigureAwait(false);
    }
}

/// <summary>Adds a client, workers and agents to the services of a host.</summary>
public static class Mq9Services
{
    /// <summary>Adds one <see cref="Mq9Client"/> for the whole program. It writes to the log of the host.</summary>
    /// <remarks>
    /// The client connects before all hosted services start, unless it has the option
    /// <see cref="ConnectOptions.ConnectInBackground"/>. It drains after they have stopped. It is
    /// also the service <see cref="IMq9Client"/>.
    /// </remarks>
    /// <param name="services">Those of the host.</param>
    /// <param name="servers">
    /// URLs with commas between them. By default the variable MQ9_URL, or the broker on this machine.
    /// </param>
    /// <param name="options">Credentials, TLS and deadlines.</param>
    public static IServiceCollection AddMq9(
        this IServiceCollection services,
        string? servers = null,
        ConnectOptions? options = null
    ) => services.AddMq9(configure: _ => options ?? new(), servers);

    /// <summary>
    /// Adds the client with options that need services, such as a source of tokens.
    /// </summary>
    /// <param name="services">Those of the host.</param>
    /// <param name="configure">Returns the options when the host creates the client.</param>
    /// <param name="servers">
    /// URLs with commas between them. By default the variable MQ9_URL.
    /// </param>
    [OverloadResolutionPriority(-1)]
    public static IServiceCollection AddMq9(
        this IServiceCollection services,
        Func<IServiceProvider, ConnectOptions> configure,
        string? servers = null
    )
    {
        return services
            .AddHostedService<ClientService>()
            .AddSingleton<IMq9Client>(provider => provider.GetRequiredService<Mq9Client>())
            .AddSingleton(provider =>
            {
                var options = configure(provider);
                var logger = provider.GetRequiredService<ILogger<Mq9Client>>();
                return new Mq9Client(
                    servers,
                    options with
                    {
                        Log = options.Log ?? (entry => Write(logger, entry)),
                    }
                );
            });
    }

    /// <summary>
    /// Adds a worker for a mailbox that exists. When the host stops, the handlers finish their current messages.
    /// </summary>
    /// <remarks>An error that ends the worker stops the host, as that of each <see cref="BackgroundService"/> does.</remarks>
    public static IServiceCollection AddMq9Worker<
        [DynamicallyAccessedMembers(DynamicallyAccessedMemberTypes.PublicConstructors)] THandler
    >(this IServiceCollection services, string mailAddress, ConsumeOptions? options = null)
        where THandler : IMq9Handler =>
        services.AddSingleton<IHostedService>(provider => new WorkerService<THandler>(
            provider,
            (_, _) => Task.FromResult(mailAddress),
            options
        ));

    /// <summary>Adds an agent, as <see cref="Mq9Client.AgentAsync"/> runs it, with a worker for its mailbox.</summary>
    public static IServiceCollection AddMq9Agent<
        [DynamicallyAccessedMembers(DynamicallyAccessedMemberTypes.PublicConstructors)] THandler
    >(
        this IServiceCollection services,
        string name,
        string description,
        ConsumeOptions? options = null,
        AgentOptions? agentOptions = null
    )
        where THandler : IMq9Handler
    {
        return services.AddSingleton<IHostedService>(provider => new WorkerService<THandler>(
            provider,
            StartAgentAsync,
            options
        ));

        async Task<string> StartAgentAsync(Mq9Client client, CancellationToken cancellation)
        {
            var agent = await client
                .AgentAsync(name, description, agentOptions, cancellation)
                .ConfigureAwait(false);
            return agent.Address;
        }
    }

    private static void Write(ILogger logger, LogEntry entry)
    {
        var level = entry.Level switch
        {
            TraceLevel.Error => LogLevel.Error,
            TraceLevel.Warning => LogLevel.Warning,
            TraceLevel.Info => LogLevel.Information,
            _ => LogLevel.Debug,
        };
        logger.Log(level, default, entry.Text, entry.Exception, static (text, _) => text);
    }
}
