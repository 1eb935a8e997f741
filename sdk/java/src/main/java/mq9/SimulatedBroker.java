package mq9;

import java.time.Instant;
import java.util.ArrayList;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Queue;

/**
 * Answers the commands of a running task from memory, for a {@link Simulation}. Its clock jumps to
 * the end of each wait.
 */
final class SimulatedBroker extends Connection {
    static final String ADDRESS = "simulation";

    /** What the broker knows of a task. */
    static final class Stored {
        final String name;
        final List<Map<String, Object>> rows = new ArrayList<>();
        int runs;
        Object result;
        private final Map<String, String> headers;
        private Object snapshot;
        private Fields lastUpdate;
        private Values.Encoded next; // the message for the next run; null for the first message

        Stored(String name, Map<String, String> headers) {
            this.name = name;
            this.headers = headers;
        }

        List<TaskStep> steps() {
            return TaskStep.allIn(new Fields(Map.of("steps", rows)));
        }
    }

    final Stored task = new Stored("task", Map.of());
    final Stored cleanup = new Stored("cleanup", Map.of(Cleanup.HEADER, task.name));
    final Map<String, List<Object>> sent = new HashMap<>(); // by address
    volatile Runnable onRow;
    private final Values.Encoded input;
    private final Map<Object, Queue<Object>> answers;
    private final Map<Object, Queue<Object>> subtasks;
    private final List<Map<String, Object>> signals;
    private final Map<String, Map<String, Object>> children =
            new HashMap<>(); // their states, by their names
    private long skippedMs;
    private String missing; // what the function needs, and the script does not have

    SimulatedBroker(
            Object payload,
            Map<Object, Queue<Object>> answers,
            Map<Object, Queue<Object>> subtasks,
            List<Map<String, Object>> signals) {
        super(ADDRESS);
        this.input = Values.encode(payload);
        this.answers = answers;
        this.subtasks = subtasks;
        this.signals = signals;
    }

    private long nowMs() {
        return System.currentTimeMillis() + skippedMs;
    }

    synchronized void advance(long durationMs) {
        skippedMs += Math.max(durationMs, 0);
    }

    synchronized void checkScript() {
        if (missing != null) {
            throw new AssertionError("the script has no " + missing);
        }
    }

    // --- Deliveries
    // -------------------------------------------------------------------------------------------------

    synchronized Message deliver(Stored stored) {
        Values.Encoded content = stored.next == null ? input : stored.next;
        Map<String, String> headers = new HashMap<>(stored.headers);
        content.addTo(headers);
        int number = ++stored.runs;
        String id = ADDRESS + "/" + stored.name;
        return new Message(
                number,
                content.data(),
                Priority.NORMAL,
                Instant.ofEpochMilli(nowMs()),
                headers,
                "",
                List.of(),
                1,
                null,
                "1",
                id,
                number);
    }

    /** Prepares the message that continues a task that asks or waits. */
    synchronized void endWait(Stored stored) {
        Fields update = stored.lastUpdate;
        if (update.has("pause")) {
            throw new AssertionError("the task is paused: " + update.map().get("pause"));
        }
        Fields wait = update.object("wait");
        boolean isAsking = update.text("state").equals("input-required");
        stored.next = isAsking ? answerTo(update, wait.number("until_ms")) : null;
        if (stored.next != null) {
            return;
        }
        stored.next = with(input, Snapshot.CONTINUED);
        boolean hasNews =
                wait.has("children")
                        || (wait.has("signals") && wait.number("signals_after") < signals.size());
        if (!hasNews && wait.has("until_ms")) {
            advance(wait.number("until_ms") - nowMs());
        } else if (!hasNews) {
            missing =
                    isAsking
                            ? "answer to " + update.map().get("event")
                            : "signal " + wait.map().get("signals");
            checkScript();
        }
    }

    /** Returns the scripted answer, or null if there is none before the end of another wait. */
    private Values.Encoded answerTo(Fields update, long untilMs) {
        List<Fields> marks = update.object("snapshot").object(Snapshot.RECORD).list("marks");
        String name = marks.isEmpty() ? "" : marks.get(marks.size() - 1).text("name");
        Queue<Object> scripted = answers.getOrDefault(name, answers.get(update.map().get("event")));
        if (scripted != null && !scripted.isEmpty()) {
            return Values.encode(scripted.remove());
        }
        Fields rules = update.object("ask");
        boolean isInterrupted = untilMs != 0 && untilMs < nowMs() + rules.number("timeout_ms");
        if (isInterrupted || !rules.map().containsKey("default")) {
            return null;
        }
        advance(rules.number("timeout_ms"));
        return with(Values.encode(rules.map().get("default")), Snapshot.IS_DEFAULT);
    }

    private static Values.Encoded with(Values.Encoded content, String header) {
        Map<String, String> headers = new HashMap<>(Map.of(header, "true"));
        content.addTo(headers);
        return new Values.Encoded(content.data(), headers);
    }

    // --- Commands
    // ---------------------------------------------------------------------------------------------------

    @Override
    long maxPayload() {
        return Long.MAX_VALUE;
    }

    @Override
    byte[] request(Attempts attempts, String subject, byte[] payload, Map<String, String> headers) {
        List<String> tokens = List.of(subject.substring(Wire.PREFIX.length()).split("\\."));
        String command = tokens.get(0) + "." + tokens.get(1);
        if (command.startsWith("OBJECT.")) {
            throw Mq9Exception.invalidRequest("a simulation has no files");
        }
        Fields body = Fields.of(Json.parseUtf8(payload));
        boolean isWaiting = command.equals("TASK.SIGNALS") && body.number("max_wait_ms") > 0;
        if (isWaiting) { // no further signal arrives
            Event.sleep(Wire.duration(body.number("max_wait_ms") / 1000.0));
        }
        byte[] reply = reply(command, tokens.get(tokens.size() - 1), body);
        // After a failed try, a crash would let the step begin again for ever.
        boolean hasRow =
                body.list("steps").stream()
                        .anyMatch(row -> !row.has("error") && !row.text("kind").equals(Row.CALLS));
        if (hasRow && !body.has("wait") && !body.has("state")) {
            onRow.run();
        }
        return reply;
    }

    private synchronized byte[] reply(String command, String name, Fields body) {
        Stored stored = name.equals(cleanup.name) ? cleanup : task;
        Map<String, Object> reply =
                new HashMap<>(Map.of("now_ms", nowMs(), "journal", Journal.FORMAT));
        switch (command) {
            case "TASK.UPDATE" -> reply.put("last_step", update(stored, body));
            case "TASK.STEPS" -> reply.put("steps", stored.rows);
            case "TASK.SIGNALS" ->
                    reply.put("signals", signals.stream().skip(body.number("after")).toList());
            case "TASK.SUBMIT" -> reply.putAll(submit(body));
            case "TASK.STREAM" -> reply.put("ended", true);
            case "TASK.GET" -> {
                reply.put("snapshot", stored.snapshot);
                reply.putAll(children.getOrDefault(name, Map.of("steps", stored.rows.size())));
            }
            default -> {} // live output has no reader, and each name is an address
        }
        return Wire.body(reply);
    }

    /** Returns the number of the last row. */
    private int update(Stored stored, Fields body) {
        for (Fields item : body.list("steps")) {
            Map<String, Object> row = new HashMap<>(item.map());
            row.putAll(
                    Map.of(
                            "number",
                            stored.rows.size() + 1,
                            "time_ms",
                            nowMs(),
                            "attempt",
                            stored.runs));
            row.put(
                    "due_ms",
                    item.has("delay_ms")
                            ? nowMs() + item.number("delay_ms")
                            : item.number("at_ms"));
            stored.rows.add(row);
        }
        for (Fields item : body.list("sends")) {
            String text = item.text("payload");
            byte[] data =
                    item.text("encoding").equals("base64")
                            ? Base64.getDecoder().decode(text)
                            : Bytes.utf8(text);
            sent.computeIfAbsent(recipientOf(item), address -> new ArrayList<>())
                    .add(Values.decode(data, item.texts("headers")));
        }
        stored.snapshot = body.map().getOrDefault("snapshot", stored.snapshot);
        if (body.has("state") || body.has("wait") || body.has("pause")) {
            stored.result = body.map().get("result");
            stored.lastUpdate = body;
        }
        return stored.rows.size();
    }

    private Map<String, Object> submit(Fields body) {
        Fields item = body.list("sends").get(0);
        String address = recipientOf(item);
        String name = Head.idFrom(address + " " + body.text("key"));
        Queue<Object> results = subtasks.get(address);
        if (results == null || results.isEmpty()) {
            missing = "subtask for " + address;
            throw Mq9Exception.invalidRequest("the script has no " + missing);
        }
        boolean isKnown = children.containsKey(name);
        if (!isKnown) {
            Object result = results.size() > 1 ? results.remove() : results.element();
            if (result == Simulation.NO_AGENT) {
                return Map.of("error", "no agent fits " + address, "code", Mq9Exception.NO_AGENT);
            }
            children.put(
                    name,
                    result instanceof Mq9Exception.TaskFailed failure
                            ? Map.of("state", failure.state(), "reason", failure.text())
                            : Map.of("state", "completed", "result", Json.tree(result, "result")));
        }
        String mailbox = item.text("to").isEmpty() ? "chosen.agent" : address;
        return Map.of("task", name, "node", name, "duplicate", isKnown, "mail_address", mailbox);
    }

    private static String recipientOf(Fields item) {
        return item.texts("headers").getOrDefault(Capability.HEADER, item.text("to"));
    }
}
