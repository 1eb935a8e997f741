package mq9;

import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Set;

/** The header by which a broker recognises a repeated change (docs/design/replies.md). */
final class RequestIds {
    private static final Set<String> COMMANDS_WITH_ID =
            Set.of(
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
                    "WEBHOOK.SET");

    private RequestIds() {}

    /** The headers for all attempts of a call. The id gives access to the reply, so is random. */
    static Map<String, String> addTo(Map<String, String> headers, String command) {
        if (!COMMANDS_WITH_ID.contains(command)) {
            return headers;
        }
        Map<String, String> all = new LinkedHashMap<>(headers);
        all.put("mq9-request-id", Wire.randomHex(16));
        return all;
    }
}
