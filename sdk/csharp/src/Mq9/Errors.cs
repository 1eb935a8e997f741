using System.Globalization;
using System.Runtime.CompilerServices;

namespace Mq9;

/// <summary>An error of the broker or the client, with a stable code. The subclass says what a program can do about it.</summary>
/// <param name="code">The code, for example <c>MAILBOX_NOT_FOUND</c>.</param>
/// <param name="text">The reason, for people.</param>
/// <param name="cause">The exception that has caused this one.</param>
public abstract class Mq9Exception(string code, string text, Exception? cause = null)
    : Exception($"{text} ({code})", cause)
{
    /// <summary>The code, for example <c>MAILBOX_NOT_FOUND</c>.</summary>
    public string Code { get; } = code;

    /// <summary>The reason, for people, without the code.</summary>
    public string Text { get; } = text;

    /// <summary>Whether the same request may succeed later.</summary>
    public virtual bool Retryable => RetryAfter is not null;

    /// <summary>
    /// If a rate limit has refused the request: the time until it may be repeated.
    /// </summary>
    /// <remarks>
    /// Null for all other errors. The client itself repeats only a worker's reports.
    /// </remarks>
    public TimeSpan? RetryAfter { get; internal set; }

    /// <summary>If the error concerns one task of a group: the position of its payload.</summary>
    public int? PayloadIndex { get; internal set; }

    /// <inheritdoc/>
    public override string Message =>
        PayloadIndex is { } index
            ? $"{base.Message}; this concerns the task for payloads[{index}]"
            : base.Message;
}

/// <summary>The request is wrong; the same request fails again.</summary>
/// <inheritdoc cref="Mq9Exception" path="/param"/>
public class RequestException(string code, string text, Exception? cause = null)
    : Mq9Exception(code, text, cause);

/// <summary>The mailbox, message, task, object, agent, schedule or webhook does not exist, or it has expired.</summary>
public sealed class NotFoundException(string code, string text) : RequestException(code, text)
{
    internal const string NoAgent = "NO_AGENT";

    /// <summary>With the code <c>NO_AGENT</c>: the nearest agents, and why each was passed over.</summary>
    public IReadOnlyList<RoutingCandidate> Candidates { get; init; } = [];
}

/// <summary>A mailbox with this name exists.</summary>
public sealed class AlreadyExistsException(string code, string text) : RequestException(code, text);

/// <summary>The client has no permission for this request, or the content policy rejects the message.</summary>
/// <remarks>
/// If only a rate limit has refused it, it has <see cref="Mq9Exception.RetryAfter"/>.
/// </remarks>
public sealed class ForbiddenException(string code, string text, Exception? cause = null)
    : RequestException(code, text, cause);

/// <summary>The lease of the message has ended. Another worker has the message, or will get it.</summary>
public sealed class DeliveryLostException(string code, string text) : RequestException(code, text);

/// <summary>The task has ended, for example because its caller has canceled it. It never changes again.</summary>
public sealed class TaskEndedException(string code, string text) : RequestException(code, text);

/// <summary>The task has newer events than the request expects.</summary>
public sealed class TaskChangedException(string code, string text) : RequestException(code, text);

/// <summary>A limit is reached, or a disk is full. The client does not retry: only the program knows how long to wait.</summary>
public sealed class CapacityException(string code, string text) : Mq9Exception(code, text)
{
    /// <inheritdoc/>
    public override bool Retryable => true;
}

/// <summary>No broker could reply before the deadline.</summary>
public class UnavailableException(string code, string text, Exception? cause = null)
    : Mq9Exception(code, text, cause)
{
    /// <inheritdoc/>
    public override bool Retryable => Outage != Outage.Closed;

    internal Outage Outage { get; init; }
}

/// <summary>The client sent the request and got no reply before the deadline. The broker may have executed it.</summary>
public sealed class RequestTimeoutException(string code, string text)
    : UnavailableException(code, text);

/// <summary>The store of the broker failed. With the code DATA_DAMAGED, content is not what its sender has sent.</summary>
public sealed class StorageException(string code, string text) : Mq9Exception(code, text);

/// <summary>The broker has a defect.</summary>
public sealed class InternalException(string code, string text) : Mq9Exception(code, text);

/// <summary>A task has ended without a result.</summary>
/// <remarks>The function of a worker can throw it too: the task then ends at once, and is not tried again.</remarks>
public sealed class TaskFailedException : Mq9Exception
{
    /// <summary>A failure without a cause.</summary>
    /// <param name="reason">Why the task has failed.</param>
    /// <param name="state">
    /// Failed, rejected or canceled. Another agent may get a rejected task.
    /// </param>
    public TaskFailedException(string reason, TaskState state = TaskState.Failed)
        : this(reason, null, state) { }

    /// <summary>A failure whose cause appears in the stack trace of the attempt.</summary>
    /// <param name="reason">Why the task has failed.</param>
    /// <param name="innerException">The exception that has caused this one.</param>
    /// <param name="state">Failed, rejected or canceled.</param>
    [OverloadResolutionPriority(-1)]
    public TaskFailedException(
        string reason,
        Exception? innerException,
        TaskState state = TaskState.Failed
    )
        : base(
            "TASK_FAILED",
            reason.Length > 0 ? reason : $"the task is {Words.Of(state)}",
            innerException
        )
    {
        Reason = reason;
        State = state is TaskState.Rejected or TaskState.Canceled ? state : TaskState.Failed;
    }

    /// <summary>Why the task has failed.</summary>
    public string Reason { get; }

    /// <summary>Failed, rejected or canceled.</summary>
    public TaskState State { get; }

    /// <summary>The exception that the client has replaced by this one.</summary>
    internal Exception? Origin { get; init; }

    /// <summary>The cause is the exception of a step, and says nothing about a replay.</summary>
    internal bool IsOfLastTry { get; init; }

    /// <summary>The reason quotes no exception. A journal of release 0.11 lacks the field.</summary>
    internal bool IsDeliberate { get; init; } = true;
}

/// <summary>The function of a worker throws this if it cannot work now, for example because a service is not available.</summary>
/// <remarks>
/// The group gets the message again after the delay. This does not count as an attempt, so it can last for days.
/// </remarks>
/// <param name="delay">The pause before the next delivery: one minute by default.</param>
/// <param name="reason">What the caller of a task sees.</param>
/// <param name="innerException">
/// The error of a step that must run again, even if a later call has succeeded.
/// </param>
public sealed class RetryLaterException(TimeSpan? delay, string reason, Exception? innerException)
    : Exception(reason.Length > 0 ? reason : "the function cannot work now", innerException)
{
    /// <summary>The group gets the message again after the delay.</summary>
    /// <param name="delay">The pause before the next delivery: one minute by default.</param>
    /// <param name="reason">What the caller of a task sees.</param>
    public RetryLaterException(TimeSpan? delay = null, string reason = "")
        : this(delay, reason, null) { }

    /// <summary>The group gets the message again at this time, for example when a quota is renewed.</summary>
    /// <param name="at">The time of the next delivery. A time in the past means now.</param>
    /// <param name="reason">What the caller of a task sees.</param>
    [OverloadResolutionPriority(-1)]
    public RetryLaterException(DateTimeOffset at, string reason = "")
        : this(at, reason, null) { }

    /// <summary>A failed step runs again at this time, even if a later call has succeeded.</summary>
    /// <param name="at">The time of the next delivery. A time in the past means now.</param>
    /// <param name="reason">What the caller of a task sees.</param>
    /// <param name="innerException">The error of that step.</param>
    [OverloadResolutionPriority(-1)]
    public RetryLaterException(DateTimeOffset at, string reason, Exception? innerException)
        : this(at - DateTimeOffset.UtcNow, reason, innerException) => At = at;

    /// <summary>The time of the next delivery, if the function has named one.</summary>
    public DateTimeOffset? At { get; }

    /// <summary>The pause before the next delivery.</summary>
    public TimeSpan Delay { get; } = Clock.Max(TimeSpan.Zero, delay ?? TimeSpan.FromMinutes(1));

    /// <summary>What the caller of a task sees.</summary>
    public string Reason { get; } = reason;

    /// <summary>Whether the reason quotes the exception that has caused the deferral.</summary>
    internal bool QuotesCause =>
        InnerException
            is { Message: [_, ..] text }
                and not TaskFailedException { IsDeliberate: true }
        && Reason.Contains(text, StringComparison.Ordinal);
}

/// <summary>Why the broker is not available.</summary>
internal enum Outage
{
    Other,

    /// <summary>The connection ended before the response arrived. The broker may have executed the request.</summary>
    ResponseLost,

    /// <summary>
    /// The link has ended after an error of the server, perhaps because of this request.
    /// </summary>
    LinkRejected,

    /// <summary>The client is closed or has stopped reconnecting. A retry cannot succeed.</summary>
    Closed,
}

/// <summary>Creates the exception for a code.</summary>
internal static class Errors
{
    /// <summary>An unknown code, for example of a newer broker, is a <see cref="RequestException"/>.</summary>
    public static Mq9Exception Create(string code, string text) =>
        code switch
        {
            "MAILBOX_NOT_FOUND"
            or "MESSAGE_NOT_FOUND"
            or "AGENT_NOT_FOUND"
            or "GROUP_NOT_FOUND"
            or "TASK_NOT_FOUND"
            or "NO_AGENT"
            or "SCHEDULE_NOT_FOUND"
            or "WEBHOOK_NOT_FOUND"
            or "OBJECT_NOT_FOUND"
            or "TASK_EVICTED" => new NotFoundException(code, text),
            "MAILBOX_EXISTS" => new AlreadyExistsException(code, text),
            "FORBIDDEN" or "POLICY_VIOLATION" => new ForbiddenException(code, text),
            "DELIVERY_LOST" => new DeliveryLostException(code, text),
            "TASK_ENDED" => new TaskEndedException(code, text),
            "TASK_CHANGED" => new TaskChangedException(code, text),
            "MAILBOX_FULL" or "LIMIT_EXCEEDED" or "STORAGE_FULL" => new CapacityException(
                code,
                text
            ),
            "UNAVAILABLE" => new UnavailableException(code, text),
            "TIMEOUT" => new RequestTimeoutException(code, text),
            "STORAGE_FAILED" or "DATA_DAMAGED" => new StorageException(code, text),
            "INTERNAL" => new InternalException(code, text),
            _ => new RequestException(code, text),
        };

    /// <summary>The v1 dialect has numbers instead of codes; the CREATE of a public mailbox gets such a reply.</summary>
    public static string CodeOf(int status) =>
        status switch
        {
            400 => "INVALID_REQUEST",
            403 => "FORBIDDEN",
            404 => "MAILBOX_NOT_FOUND",
            409 => "MAILBOX_EXISTS",
            413 => "PAYLOAD_TOO_LARGE",
            429 => "LIMIT_EXCEEDED",
            503 => "UNAVAILABLE",
            507 => "STORAGE_FULL",
            _ => "UNKNOWN",
        };

    public static RequestException InvalidRequest(string reason, Exception? cause = null) =>
        new("INVALID_REQUEST", $"invalid request: {reason}", cause);

    public static RequestException InvalidAddress(string reason) =>
        new("INVALID_ADDRESS", $"invalid mail_address: {reason}");

    public static RequestException InvalidHeader(string name, string reason) =>
        new("INVALID_HEADER", $"invalid header {name}: {reason}");

    public static RequestException TooLarge(string reason) =>
        new("PAYLOAD_TOO_LARGE", $"payload too large: {reason}");

    public static RequestException BrokerTooOld(string server) =>
        new(
            "BROKER_TOO_OLD",
            $"the broker at {server}, or another one of its cluster, is older than release 0.11; "
                + "upgrade the brokers first"
        );

    public static RequestException NoKey(string reason) => new("NO_KEY", $"no key: {reason}");

    public static RequestException NotSealed(string reason) =>
        new("NOT_SEALED", $"not accepted as sealed: {reason}");

    public static ForbiddenException Forbidden(string reason, Exception? cause = null) =>
        new("FORBIDDEN", $"not allowed: {reason}", cause);

    public static UnavailableException Unavailable(
        string reason,
        Outage outage = Outage.Other,
        Exception? cause = null
    ) => new("UNAVAILABLE", $"unavailable: {reason}", cause) { Outage = outage };

    /// <summary>Returns a timeout error with a text such as "no reply within 5 s".</summary>
    public static RequestTimeoutException Timeout(string what, TimeSpan time) =>
        new(
            "TIMEOUT",
            string.Create(
                CultureInfo.InvariantCulture,
                $"{what} within {time.TotalSeconds:0.###} s"
            )
        );
}
