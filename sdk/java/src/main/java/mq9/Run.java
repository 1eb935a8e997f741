package mq9;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import mq9.Row.Call;

/**
 * What the steps, sleeps, signals, questions and subtasks of one run share: its rows and its waits.
 *
 * <p>A run is durable if its task has rows, or from its first step, sleep, signal, clean-up or name on. Only then it stores rows,
 * and ends when it only waits. docs/decisions/0094 has the reasons.
 */
final class Run {
    final RunningTask task;
    final TaskLink link;
    final FunctionCall function;
    final StepStore store;
    final History history;
    final Waits waits;
    /** The run does nothing new: it only finds the clean-up of a task that has ended. */
    final boolean isCollecting;

    final Queue<Send> sends = new ConcurrentLinkedQueue<>(); // outside steps
    final Queue<Step.Plan> cleanups = new ConcurrentLinkedQueue<>();
    private final Queue<Row> unstored = new ConcurrentLinkedQueue<>();
    private final List<Send.Unsent> unsent = new ArrayList<>();
    private Signals signals;
    private Subtasks subtasks;

    Run(RunningTask task, FunctionCall function, StepStore store, History history, Waits.Ending ending) {
        this.task = task;
        this.link = task.link;
        this.function = function;
        this.store = store;
        this.history = history;
        this.waits = new Waits(ending, function, link);
        this.isCollecting = !store.name.equals(link.name());
        history.unused(Row.ANSWER).stream().filter(row -> row.number == 0).forEach(unstored::add);
    }

    synchronized Signals signals() {
        signals = signals == null ? new Signals(this) : signals;
        return signals;
    }

    synchronized Subtasks subtasks() {
        subtasks = subtasks == null ? new Subtasks(this) : subtasks;
        return subtasks;
    }

    /** The step in which the caller runs, or null. */
    Scope.Try step() {
        return Scope.stepOf(task);
    }

    /** Whether the function itself makes a call, and not one of its branches. Such calls have the same order in each run. */
    boolean isInFunction() {
        return function.runsIn(Thread.currentThread());
    }

    /** Whether the function passes code that an earlier run has passed, and whose progress is known. */
    boolean isRepeating() {
        return isCollecting || (waits.isDurable() && history.isReplaying());
    }

    /** Throws an error if the function cannot wait here. */
    void beginWait(String call) {
        if (!link.hasTask()) {
            throw new Mq9Exception.TaskFailed("`" + call + "` needs a task, but the message was not sent with submit");
        }
        if (step() != null) {
            throw new Mq9Exception.TaskFailed("`" + call
                    + "` cannot be inside a step, because the step would begin again: call it between two steps");
        }
    }

    /** Names a step for other systems: the same text in each run, and another one for each call. */
    String stableKey(Call call) {
        String position = store.round + "\n" + history.floor();
        return Head.idFrom(String.join("\n", link.current.task(), position, call.name(), call.key()));
    }

    /** The messages that no earlier run has sent. Each is counted once, because a run continues after a refused wait. */
    synchronized List<Send.Unsent> unsent() {
        unsent.addAll(Send.unsent(history, drainSends()));
        return List.copyOf(unsent);
    }

    /** For a request after which no run calls {@code send} for these messages again. */
    synchronized List<Send> takeSends() {
        List<Send> taken =
                waits.isDurable() ? unsent().stream().map(Send.Unsent::send).toList() : drainSends();
        unsent.clear();
        return taken;
    }

    private List<Send> drainSends() {
        List<Send> taken = new ArrayList<>();
        for (Send send = sends.poll(); send != null; send = sends.poll()) {
            taken.add(send);
        }
        return taken;
    }

    // --- Rows -------------------------------------------------------------------------------------------------------

    /** {@link History#take} for a call that any branch can make. A branch with the same input as the row goes first. */
    Row find(String kind, Call call) {
        waits.enter();
        Row row = history.takeEqual(kind, call);
        if (row == null && !isInFunction() && history.atPlace(kind, call) != null) {
            waits.letOthersPass(() -> history.atPlace(kind, call) != null);
        }
        return row == null ? history.take(kind, call) : row;
    }

    /** The value of a row. Throws NOT_SEALED if the broker has invented it. */
    Fields value(Row row) {
        return row.isObject ? waits.work(() -> store.value(row)) : store.value(row);
    }

    /** The caller has no row. This does not return if the run may do nothing new. */
    void beginNewWork() {
        if (isCollecting) {
            waits.awaitEnd(new Wait());
        }
        waits.enter();
        history.onNewWork();
    }

    /** Stores a row, or keeps it until the run becomes durable. */
    Row record(Row row) {
        return record(row, Map.of(), List.of());
    }

    /** The same with the times of the row, and with messages for the same commit. */
    Row record(Row row, Map<String, Long> times, List<Send> messages) {
        history.add(row);
        if (!waits.isDurable()) {
            unstored.add(row);
            return row;
        }
        flush();
        waits.complete(() -> link.ownCall(Waits.withoutResult(() -> store.add(row, times, messages))));
        return row;
    }

    /** A durable run stores the answers and results that only its snapshot or its memory has. */
    void flush() {
        if (waits.isDurable() && !unstored.isEmpty()) {
            waits.complete(this::storeEarlier);
        }
    }

    /** The same while nothing else can use the run. */
    void storeEarlier() {
        for (Row row = unstored.poll(); row != null; row = unstored.poll()) {
            store.add(row, Map.of(), List.of());
        }
    }

    /** The snapshot has replaced what the run has used. */
    void onSaved(long floor) {
        unstored.removeIf(row -> row.isUsed);
        history.onSaved(floor);
    }

    // --- Time -------------------------------------------------------------------------------------------------------

    /** Returns when the clock of the broker has reached this time. */
    void sleepUntil(String name, long dueMs) {
        Duration remaining = Duration.ofMillis(dueMs - store.nowMs());
        if (remaining.isNegative() || remaining.isZero()) {
            return;
        }
        beginNewWork();
        if (remaining.compareTo(link.place.linger()) <= 0) {
            waits.run(() -> Event.sleep(remaining));
            return;
        }
        Wait wait = new Wait();
        wait.untilMs = dueMs;
        wait.name = name;
        waits.await(wait, Waits.withoutResult(() -> Event.sleep(remaining)));
    }
}
