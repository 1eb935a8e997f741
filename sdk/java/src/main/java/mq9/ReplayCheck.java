package mq9;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;

/**
 * Replays the open tasks of a mailbox against a function. It executes no step, and changes no task.
 */
record ReplayCheck(Commands client, String mailAddress, WorkFunction function, boolean isStrict) {
    private static final int CONCURRENCY = 16;
    private static final Duration REPLAY_MAX = Duration.ofMinutes(2); // of one task

    List<ReplayReport> run() {
        client.opensWithKey(mailAddress);
        List<String> names = openTasks();
        List<ReplayReport> reports = new ArrayList<>();
        for (int start = 0; start < names.size(); start += CONCURRENCY) {
            List<String> batch = names.subList(start, Math.min(start + CONCURRENCY, names.size()));
            reports.addAll(Parallel.map(client.connection.executor, batch, this::check));
        }
        reports.removeIf(Objects::isNull);
        return reports;
    }

    private List<String> openTasks() {
        Set<String> names = new LinkedHashSet<>();
        TaskListOptions options = new TaskListOptions().state("open");
        do {
            Fields reply = client.call("TASK.LIST", options.fields, mailAddress);
            reply.list("tasks").forEach(each -> names.add(each.text("task")));
            options.after(reply.text("next"));
        } while (options.fields.containsKey("after"));
        return List.copyOf(names);
    }

    /** Replays one task. Returns null if the task has nothing to replay. */
    private ReplayReport check(String name) {
        try {
            Fields details =
                    client.call("TASK.GET", Map.of("limit", 0, "details", true), mailAddress, name);
            Message message =
                    details.number("steps") == 0 || !details.has("input")
                            ? null
                            : firstMessage(details, name);
            return message == null || message.has(Cleanup.HEADER) ? null : check(message);
        } catch (Mq9Exception.NotFound deleted) {
            return null;
        }
    }

    private Message firstMessage(Fields details, String name) {
        Map<String, Object> item = new HashMap<>(details.object("input").map());
        item.putAll(Map.of("msg_id", 0, "task", Wire.publicAddress(mailAddress) + "/" + name));
        Message message = Json.as(item, WireMessage.class).message();
        message.client = client;
        client.sealer.openMessage(message, mailAddress, true);
        ContextHeader.take(message);
        return message;
    }

    private ReplayReport check(Message message) {
        String refusal = Sealer.refusal(message, false);
        if (!refusal.isEmpty()) {
            return new ReplayReport(message.task(), refusal, List.of());
        }
        RunningTask task =
                new RunningTask(
                        Workplace.withoutWorker(client, mailAddress, isStrict),
                        message,
                        function,
                        started -> {});
        TaskLink link = task.link;
        StepStore store = new StepStore(link, link.name()).load();
        if (store.rows.values().stream()
                .allMatch(row -> row.label.key().isEmpty() && row.order.isEmpty())) {
            throw Mq9Exception.invalidRequest(
                    "a replay needs the values of steps: use the agent key, or the grant `receive`");
        }
        task.snapshot.loadFrom(
                link.read("TASK.STEPS", link.name(), Map.of("limit", 1, "snapshot", true)), true);
        task.snapshot.forgetAnswersIn(store);
        Cleanup replay = new Cleanup(task, store, task.snapshot.floor, function);
        Runnable cancelTimer =
                link.after(REPLAY_MAX.toMillis(), () -> link.stop(TimeLimits.tooLong(REPLAY_MAX)));
        String problem;
        try {
            Mismatch mismatch = task.check(replay);
            problem =
                    mismatch == null
                            ? ""
                            : mismatch.summary()
                                    + (mismatch.detail.isEmpty() ? "" : ": " + mismatch.detail);
        } catch (Mq9Exception stopped) {
            problem = stopped.text();
        } finally {
            cancelTimer.run();
            link.ended.set();
        }
        return new ReplayReport(
                message.task(), problem, List.copyOf(replay.collecting.dispatcher.warnings));
    }
}
