package mq9;

import java.lang.reflect.Type;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.TreeMap;
import java.util.function.Supplier;

/**
 * Tasks of one mailbox that a caller follows together. {@link Commands#submitMany} creates it, and
 * any client can continue with the {@link #id}. The id is a secret, as that of a task.
 * docs/build/tasks.md has the rules.
 */
public final class TaskGroup {
    static final int BATCH_REQUESTS_MAX = 100; // requests in flight; they share a commit

    /** Says which payload an error belongs to. */
    private static final class Position extends Exception {
        Position(int index) {
            super(
                    "this concerns the task for the payload with the index " + index,
                    null,
                    false,
                    false);
        }
    }

    private final Commands client;
    private final TaskId id;

    TaskGroup(Commands client, TaskId id) {
        if (id.keyId() != null) {
            client.sealer.nameOf(id.keyId()); // throws NO_KEY
        }
        this.client = client;
        this.id = id;
    }

    /** The id, which {@link Commands#taskGroup} accepts. */
    public String id() {
        return id.text();
    }

    /**
     * The state of the group now.
     *
     * @throws Mq9Exception.NotFound if the group does not exist
     */
    public TaskGroupStatus status() {
        return TaskGroupStatus.from(get(client, Duration.ZERO, Map.of("limit", 0)));
    }

    /**
     * Each task when it has ended, also without a result. {@link Task#index} is the position of its
     * payload.
     */
    public Iterable<Task> asCompleted() {
        return () -> new Ends(Task.NO_LIMIT);
    }

    /**
     * Each task that waits for an answer, once for each question, until the group has ended. {@link
     * Task#question} is what it or one of its subtasks asks, and {@link Task#answer} answers this
     * question.
     */
    public Iterable<Task> questions() {
        return () -> new Questions(true);
    }

    /** Like {@link #questions}, but only the tasks that wait now. */
    public Iterable<Task> openQuestions() {
        return () -> new Questions(false);
    }

    /**
     * Waits until all tasks have ended, and returns their results in the order of the payloads.
     *
     * @throws Mq9Exception.TaskFailed as soon as one task has ended without a result. The other
     *     tasks continue.
     */
    public <T> List<T> results(Class<T> type) {
        return results((Type) type, Task.NO_LIMIT);
    }

    /** Waits for all results, which have a type with parameters. */
    public <T> List<T> results(JsonType<T> type) {
        return results(type.type, Task.NO_LIMIT);
    }

    /**
     * Waits for all results, with a deadline.
     *
     * @throws Mq9Exception.RequestTimeout at the deadline. The tasks continue.
     */
    public <T> List<T> results(Class<T> type, Duration timeout) {
        return results((Type) type, timeout);
    }

    /** Waits with a deadline for all results, which have a type with parameters. */
    public <T> List<T> results(JsonType<T> type, Duration timeout) {
        return results(type.type, timeout);
    }

    private <T> List<T> results(Type type, Duration timeout) {
        Map<Integer, T> results = new TreeMap<>();
        Ends ends = new Ends(timeout);
        for (List<Task> tasks = ends.read(); tasks != null; tasks = ends.read()) {
            List<T> values =
                    Parallel.map(
                            client.connection.executor,
                            tasks,
                            task ->
                                    withIndex(
                                            task.index(),
                                            () -> task.<T>result(type, ends.remaining())));
            for (int place = 0; place < tasks.size(); place++) {
                results.put(tasks.get(place).index(), values.get(place));
            }
            if (!ends.hasEnded && ends.remaining().isZero()) {
                throw new Mq9Exception.RequestTimeout(
                        "TIMEOUT",
                        "not all results before the deadline: "
                                + results.size()
                                + " tasks are completed");
            }
        }
        if (results.size() < ends.count) {
            String missing = (ends.count - results.size()) + " of its " + ends.count + " tasks";
            throw new Mq9Exception.TaskFailed("the group has ended without " + missing, "canceled");
        }
        return Collections.unmodifiableList(
                new ArrayList<>(results.values())); // a result can be null
    }

    /** Cancels all tasks that have not ended. */
    public void cancel(String reason) {
        client.call("TASKGROUP.CANCEL", Wire.reasonFields(reason), id.address(), id.name());
    }

    /** The tasks in the order of their ends. */
    private final class Ends extends BatchIterator<Task> {
        private final long startNs = System.nanoTime();
        private final long endNs;
        private long after;
        private long count;
        private boolean hasEnded;
        private boolean isQuestionLogged;

        Ends(Duration timeout) {
            endNs = startNs + timeout.toNanos();
        }

        Duration remaining() {
            return Duration.ofNanos(Math.max(0, endNs - System.nanoTime()));
        }

        @Override
        List<Task> read() {
            if (hasEnded) {
                return null;
            }
            Fields reply;
            try {
                reply = Task.follow(this::page, endNs);
            } catch (Mq9Exception.UnavailableError outage) {
                throw client.errorAtLimit(outage, startNs);
            }
            List<Task> tasks = reply.list("tasks").stream().map(TaskGroup.this::task).toList();
            if (!reply.list("questions").isEmpty() && tasks.isEmpty() && !isQuestionLogged) {
                String advice = "use questions, or `mq9 task group questions`";
                Connection.log("a task of a group waits for an answer: " + advice, null);
                isQuestionLogged = true;
            }
            after = reply.number("next");
            count = reply.number("count");
            hasEnded = reply.flag("ended") && (tasks.isEmpty() || after >= reply.number("sent"));
            return tasks;
        }

        private Fields page() {
            Duration wait = Collections.min(List.of(Task.WAIT, remaining()));
            return get(
                    client.until(endNs),
                    wait,
                    Map.of(
                            "after",
                            after,
                            "limit",
                            BATCH_REQUESTS_MAX,
                            "max_wait_ms",
                            Wire.millis(wait)));
        }
    }

    /**
     * Reads each question when the program takes it, because another program can have answered it
     * before.
     */
    private final class Questions extends BatchIterator<Task> {
        private final boolean isFollowing;
        private final Queue<Fields> page = new ArrayDeque<>();
        private Duration wait = Duration.ZERO; // the first request does not wait
        private long after;
        private boolean hasEnded;

        Questions(boolean isFollowing) {
            this.isFollowing = isFollowing;
        }

        @Override
        List<Task> read() {
            Fields item = page.poll();
            if (item != null) {
                Task task = task(item);
                boolean isOpen =
                        item.has("question")
                                ? task.setQuestion(item.object("question"))
                                : task.readQuestion(item.number("generation"));
                return isOpen ? List.of(task) : List.of();
            }
            if (hasEnded) {
                return null;
            }
            Fields reply = Task.follow(this::nextPage, System.nanoTime() + Task.NO_LIMIT.toNanos());
            page.addAll(reply.list("questions"));
            hasEnded =
                    reply.flag("ended") || (reply.number("next_question") == after && !isFollowing);
            after = reply.number("next_question");
            wait = isFollowing ? Task.WAIT : Duration.ZERO;
            return List.of();
        }

        private Fields nextPage() {
            Map<String, Object> body =
                    new HashMap<>(Map.of("questions_after", after, "limit", BATCH_REQUESTS_MAX));
            body.put("after", GroupSender.TASKS_MAX); // no end of a task ends the wait
            body.put("max_wait_ms", wait.toMillis());
            body.put("subtasks", true);
            return get(client, wait, body);
        }
    }

    private Task task(Fields item) {
        int index = (int) item.number("index");
        String firstId = id.keyId() == null ? null : TaskId.firstId(id.sealedId(), index);
        return new Task(
                client, new TaskId(id.address(), item.text("task"), id.keyId(), firstId), index);
    }

    private Fields get(Commands sender, Duration wait, Map<String, ?> body) {
        return sender.call(wait, null, "TASKGROUP.GET", body, id.address(), id.name());
    }

    /** Adds the index of a task to the error of a call, as a suppressed exception. */
    static <T> T withIndex(int index, Supplier<T> call) {
        try {
            return call.get();
        } catch (Mq9Exception failure) {
            failure.addSuppressed(new Position(index));
            throw failure;
        }
    }
}
