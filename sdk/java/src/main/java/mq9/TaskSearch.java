package mq9;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;

/**
 * Finds the tasks of a mailbox, and changes many at once. The broker has the logic; this class
 * follows its cursors.
 */
record TaskSearch(Commands client, String mailAddress) {
    private static final int TASK_ID_CHARS = 26;

    /** {@code sealFor} is null for a plain task. */
    Task find(String msgId, String sealFor) {
        if (msgId == null || msgId.isEmpty()) {
            throw Mq9Exception.invalidRequest("`findTask` needs a `msgId`");
        }
        Fields reply = get(asToken(msgId));
        String address = client.names.known(mailAddress);
        SendOptions options = new SendOptions().msgId(msgId);
        Head head = sealFor == null ? null : Head.ofMessage(address, options.sealFor(sealFor));
        return client.submitted(address, reply, options, head);
    }

    /** The owner of the mailbox finds the tasks of all users. */
    private Fields get(String token) {
        try {
            return client.call("TASK.GET", Map.of("limit", 0), mailAddress, token);
        } catch (Mq9Exception.NotFound failure) {
            if (!failure.code().equals("TASK_NOT_FOUND")
                    || !client.opensWithKey(client.names.known(mailAddress))) {
                throw failure;
            }
            return client.call("TASK.GET", Map.of("limit", 0), mailAddress, token);
        }
    }

    /**
     * A msgId can equal the id of another task, which the broker prefers unless a character is
     * escaped.
     */
    private static String asToken(String msgId) {
        StringBuilder token = new StringBuilder();
        for (byte each : Bytes.utf8(msgId)) {
            boolean beginsTaskId = token.isEmpty() && msgId.length() == TASK_ID_CHARS;
            if (!beginsTaskId
                    && each > 0
                    && (Character.isLetterOrDigit(each) || each == '_' || each == '-')) {
                token.append((char) each);
            } else {
                token.append('%').append(HexFormat.of().withUpperCase().toHexDigits(each));
            }
        }
        return token.toString();
    }

    Page<TaskStatus> list(TaskListOptions options) {
        Map<String, Object> body = new HashMap<>(options.fields);
        body.put("why", true);
        Fields reply = client.call("TASK.LIST", body, mailAddress);
        List<TaskStatus> tasks = new ArrayList<>();
        reply.list("tasks")
                .forEach(each -> tasks.add(TaskStatus.from(idPrefix() + each.text("task"), each)));
        return new Page<>(tasks, reply.text("next"));
    }

    TaskCount count(TaskListOptions filter) {
        return TaskCount.from(lastReply("TASK.COUNT", request(filter), reply -> {}));
    }

    BulkResult bulk(String action, TaskListOptions filter, BulkOptions options) {
        for (String name : filter.named) {
            if (!filter.fields.containsKey(name)) {
                throw Mq9Exception.invalidRequest(
                        "the filter `" + name + "` is empty; without it, more tasks would match");
            }
        }
        Map<String, Object> body = request(filter);
        body.put("action", action);
        body.putAll(options.fields);
        Fields last =
                lastReply(
                        "TASK.BULK",
                        body,
                        reply -> options.onProgress.accept(BulkResult.from(idPrefix(), reply)));
        return BulkResult.from(idPrefix(), last);
    }

    private String idPrefix() {
        return Wire.publicAddress(client.names.known(mailAddress)) + "/";
    }

    private Map<String, Object> request(TaskListOptions filter) {
        if (filter.fields.containsKey("limit") || filter.fields.containsKey("after")) {
            throw Mq9Exception.invalidRequest(
                    "`limit` and `after` select a page of `taskList`; they are no filters");
        }
        return new HashMap<>(Map.of("filter", client.names.inFields(filter.fields)));
    }

    /** The fields of the replies are cumulative. */
    private Fields lastReply(
            String command, Map<String, Object> body, java.util.function.Consumer<Fields> onReply) {
        while (true) {
            Fields reply = client.call(command, body, mailAddress);
            onReply.accept(reply);
            if (reply.text("next").isEmpty()) {
                return reply;
            }
            Event.sleep(Duration.ofMillis(reply.number("pause_ms")));
            body.put("after", reply.text("next"));
        }
    }
}
