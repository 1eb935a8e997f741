using System.Security.Cryptography;

namespace Mq9;

/// <summary>The header by which a broker recognises a repeated change (docs/design/replies.md).</summary>
internal static class RequestIds
{
    public const string Header = "mq9-request-id";

    public static bool IsNeededFor(string command) => Commands.Contains(command);

    /// <summary>An id gives access to the reply, so it is random.</summary>
    public static string Next() => RandomNumberGenerator.GetHexString(32, lowercase: true);

    private static HashSet<string> Commands { get; } =
    [
        "AGENT.EXCLUDE",
        "AGENT.REGISTER",
        "AGENT.REPORT",
        "AGENT.UNREGISTER",
        "GROUP.REMOVE",
        "MAILBOX.CREATE",
        "MAILBOX.DELETE",
        "MAILBOX.PAUSE",
        "MAILBOX.PURGE",
        "MAILBOX.REMOVE",
        "MAILBOX.RESUME",
        "MAILBOX.UPDATE",
        "MSG.CANCEL",
        "MSG.DELETE",
        "MSG.MOVE",
        "SCHEDULE.PAUSE",
        "SCHEDULE.REMOVE",
        "SCHEDULE.RUN",
        "SCHEDULE.SET",
        "TASK.ANSWER",
        "TASK.BULK",
        "TASK.CANCEL",
        "TASK.CORRECT",
        "TASK.DECIDE",
        "TASK.DELETE",
        "TASK.MOVE",
        "TASK.RESUME",
        "TASK.RETRY",
        "TASK.SIGNAL",
        "TASKGROUP.CANCEL",
        "TASKGROUP.CREATE",
        "WEBHOOK.REMOVE",
        "WEBHOOK.SET",
    ];
}
