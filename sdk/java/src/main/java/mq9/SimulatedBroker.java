package mq9;

import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Base64;
import java.util.Comparator;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Set;
import java.util.TreeMap;

/**
 * Answers the commands of a running task from memory, for a {@link Simulation}. Its clock jumps to
 * the end of each wait.
 */
final class SimulatedBroker extends Connection {
    static final String ADDRESS = "simulation";

    private static final long NEVER = Long.MAX_VALUE;
    private static final Set<String> CANCELABLE =
            Set.of(Row.STEP, Row.SLEEP, Row.WAIT, Row.SIGNAL, Row.SUBTASK);

    /** A scripted signal. Its delay counts from the start of the task. */
    record Signal(String name, Object value, long delayMs) {}

    /** The scripted answer to an open question. */
    private record Answer(Object value, long dueMs) {}

    /** What the broker knows of a task. */
    static final class Stored {
        final String name;
        final List<Map<String, Object>> rows = new ArrayList<>();
        int runs;
        Object result;
        volatile Mq9Exception.TaskFailed end; // if the broker has ended the task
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
    volatile java.util.function.Consumer<String> onRow;
    volatile Runnable onCanceled;
    private final Values.Encoded input;
    private final Map<Object, Queue<Object>> answers;
    private final Map<Object, Queue<Object>> subtasks;
    private final List<Signal> signals; // in the order of their arrival
    private final String cancelAt; // or null
    private final Map<List<Object>, Answer> openQuestions = new HashMap<>();
    private final Map<String, Integer> counts = new TreeMap<>();
    private final Set<String> doneRows = new HashSet<>(); // NAME:done of each fan-out
    private final long startMs = System.currentTimeMillis();
    private final Map<String, Map<String, Object>> children =
            new HashMap<>(); // their states, by their names
    private long skippedMs;
    private String missing; // what the function needs, and the script does not have

    SimulatedBroker(
            Object payload,
            Map<Object, Queue<Object>> answers,
            Map<Object, Queue<Object>> subtasks,
            List<Signal> signals,
            String cancelAt) {
        super(ADDRESS);
        this.input = Values.encode(payload);
        this.answers = answers;
        this.subtasks = subtasks;
        this.signals = signals.stream().sorted(Comparator.comparing(Signal::delayMs)).toList();
        this.cancelAt = cancelAt;
    }

    private long nowMs() {
        return System.currentTimeMillis() + skippedMs;
    }

    synchronized void advance(long durationMs) {
        skippedMs += Math.max(durationMs, 0);
    }

    synchronized Duration elapsed() {
        return Duration.ofMillis(skippedMs);
    }

    /** How often each step, subtask, question and message has happened. */
    synchronized Map<String, Integer> counts() {
        return new TreeMap<>(counts);
    }

    private void count(String action) {
        counts.merge(action, 1, Integer::sum);
    }

    /**
     * Leaves out the rows {@code NAME:done} of fan-outs. Items that complete together share such a
     * row, so the number of these rows depends on timing.
     */
    private void countStep(Fields row) {
        String name = row.text("name");
        if (startsFanOut(row)) {
            int end = name.length() - Decisions.START.length();
            doneRows.add(name.substring(0, end) + Decisions.DONE);
        }
        if (!doneRows.contains(name)) {
            count("the step '" + name + "'");
        }
    }

    /** The name of a timeout's row, or of a step of the program, can have the same suffix. */
    private static boolean startsFanOut(Fields row) {
        return row.text("name").endsWith(Decisions.START)
                && row.map().get("value") instanceof Map<?, ?> value
                && value.get("result") instanceof Map<?, ?> plan
                && plan.containsKey("limit")
                && plan.containsKey("keys");
    }

    boolean isCanceled() {
        return task.end != null && task.end.state().equals("canceled");
    }

    private void onReached(Stored stored, Object name) {
        if (stored == task && cancelAt != null && cancelAt.equals(name)) {
            task.end = new Mq9Exception.TaskFailed("the test has canceled the task", "canceled");
        }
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
        long waitEndMs = endOf(wait);
        if (isAsking && endQuestion(stored, waitEndMs)) {
            return;
        }
        if (waitEndMs == NEVER) {
            missing =
                    isAsking
                            ? "answer to " + update.map().get("event") + refusalIn(update)
                            : "signal " + wait.map().get("signals");
            checkScript();
        }
        advance(waitEndMs - nowMs());
        stored.next = with(input, Snapshot.CONTINUED, "true");
    }

    private static String refusalIn(Fields update) {
        String refusal = update.object("ask").text("refusal");
        return refusal.isEmpty() ? "" : " (the previous one was refused: " + refusal + ")";
    }

    /** The time at which a child, a signal or a deadline continues the task. */
    private long endOf(Fields wait) {
        if (wait.has("children")) {
            return nowMs();
        }
        List<String> names = wait.items("signals", String.class);
        return signals.stream()
                .skip(wait.number("signals_after"))
                .filter(signal -> names.contains(signal.name))
                .mapToLong(signal -> startMs + signal.delayMs)
                .reduce(wait.has("until_ms") ? wait.number("until_ms") : NEVER, Math::min);
    }

    /** Returns false if the question stays open, because another wait ends first. */
    private boolean endQuestion(Stored stored, long waitEndMs) {
        Fields update = stored.lastUpdate;
        List<Fields> marks = update.object("snapshot").object(Snapshot.RECORD).list("marks");
        Fields mark = marks.isEmpty() ? new Fields(Map.of()) : marks.getLast();
        Object wording = update.map().get("event");
        onReached(stored, mark.text("name"));
        onReached(stored, wording);
        if (stored.end != null) {
            return true;
        }

        List<Object> key = List.of(stored.name, mark.number("call"));
        Answer answer =
                openQuestions.computeIfAbsent(
                        key, opened -> nextAnswer(mark.text("name"), wording));
        Fields rules = update.object("ask");
        boolean hasDefault = rules.map().containsKey("default");
        // Without a default and without a late answer, the script has forgotten the question.
        boolean canExpire = rules.has("timeout_ms") && (hasDefault || answer.dueMs != NEVER);
        long endMs =
                Math.min(answer.dueMs, canExpire ? nowMs() + rules.number("timeout_ms") : NEVER);
        if (endMs == NEVER || endMs > Math.max(waitEndMs, nowMs())) {
            return false;
        }

        openQuestions.remove(key);
        advance(endMs - nowMs());
        if (endMs == answer.dueMs) {
            Simulation.AnswerBy given = Simulation.AnswerBy.of(answer.value);
            if (!given.mayAnswer(rules.items("approvers", String.class))) {
                throw new AssertionError(given.user() + " is no approver of " + wording);
            }
            stored.next =
                    answered(
                            given.value(),
                            Map.of("user", given.user(), "on_behalf_of", given.onBehalfOf()));
        } else if (hasDefault) {
            stored.next =
                    with(
                            answered(rules.map().get("default"), Map.of("default", true)),
                            Snapshot.IS_DEFAULT,
                            "true");
        } else {
            stored.end = new Mq9Exception.TaskFailed("nobody has answered the question in time");
        }
        return true;
    }

    /** The message with an answer and its record. */
    private Values.Encoded answered(Object value, Map<String, Object> origin) {
        Map<String, Object> record = new HashMap<>(origin);
        record.put("time_ms", nowMs());
        Fields.removeEmpty(record);
        return with(Values.encode(value), Answered.HEADER, Json.writeAscii(record));
    }

    private Answer nextAnswer(String name, Object wording) {
        count("questions");
        Queue<Object> scripted = answers.getOrDefault(name, answers.get(wording));
        if (scripted == null || scripted.isEmpty()) {
            return new Answer(null, NEVER);
        }
        Simulation.After timed = Simulation.After.of(scripted.remove());
        return new Answer(timed.value(), nowMs() + timed.delay().toMillis());
    }

    /** The signals that have arrived, behind the one with this number. */
    private List<Object> signalsAfter(int number) {
        List<Object> items = new ArrayList<>();
        for (Signal signal : signals.subList(number, signals.size())) {
            long timeMs = startMs + signal.delayMs;
            if (timeMs <= nowMs()) {
                items.add(
                        Map.of(
                                "number",
                                number + items.size() + 1,
                                "name",
                                signal.name,
                                "value",
                                signal.value,
                                "time_ms",
                                signal.delayMs == 0 ? 0 : timeMs));
            }
        }
        return items;
    }

    private static Values.Encoded with(Values.Encoded content, String header, String value) {
        Map<String, String> headers = new HashMap<>(Map.of(header, value));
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
        if (isWaiting) { // the clock jumps to the next signal when the run has ended
            Event.sleep(Wire.duration(body.number("max_wait_ms") / 1000.0));
        }
        byte[] reply = reply(command, tokens.getLast(), body);
        if (body.has("wait") || body.has("state")) {
            return reply;
        }
        if (isCanceled() && cleanup.runs == 0) {
            onCanceled.run();
            return reply;
        }
        for (Fields row : body.list("steps")) {
            // After a failed try, a crash would let the step begin again for ever.
            if (!row.has("error") && !row.text("kind").equals(Row.CALLS)) {
                onRow.accept(row.text("kind") + " '" + row.text("name") + "'");
            }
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
            case "TASK.SIGNALS" -> reply.put("signals", signalsAfter((int) body.number("after")));
            case "TASK.SUBMIT" -> reply.putAll(submit(stored, body));
            case "TASK.STREAM" -> reply.put("ended", true);
            case "TASK.GET" -> {
                reply.put("snapshot", stored.snapshot);
                reply.put("answers", List.of());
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
            if (item.text("kind").equals(Row.STEP)) {
                countStep(item);
            }
            if (CANCELABLE.contains(item.text("kind"))) {
                onReached(stored, item.text("name"));
            }
        }
        for (Fields item : body.list("sends")) {
            count("messages to " + recipientOf(item));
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

    private Map<String, Object> submit(Stored parent, Fields body) {
        Fields item = body.list("sends").get(0);
        String address = recipientOf(item);
        String name = Head.idFrom(address + " " + body.text("key"));
        onReached(parent, address);
        Queue<Object> results = subtasks.get(address);
        if (results == null || results.isEmpty()) {
            missing = "subtask for " + address;
            throw Mq9Exception.invalidRequest("the script has no " + missing);
        }
        boolean isKnown = children.containsKey(name);
        if (!isKnown) {
            count("subtasks for " + address);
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
