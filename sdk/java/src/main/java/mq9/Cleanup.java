package mq9;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import mq9.Mq9Exception.TaskFailed;
import mq9.Row.Call;

/**
 * The clean-up of a task that was canceled or has failed. The broker opens another task for it, with the same input.
 *
 * <p>Its worker first runs the function with the rows of the first task, and lets it do nothing new. So it learns what the function
 * has passed to {@code onAbort}. Then it runs these functions as steps of the second task, the last one first.
 */
final class Cleanup implements Waits.Ending {
    static final String HEADER = "mq9-cleanup"; // names the first task

    /** The run of the function, with the rows of the first task. */
    final Run collecting;

    Cleanup(RunningTask task, String name, WorkFunction function) {
        StepStore store = new StepStore(task.link, name);
        History history = new History(store.load(), 0, task.link.first.sealedId, () -> false);
        collecting = new Run(task, new FunctionCall(() -> function.run(task)), store, history, this);
    }

    /** See {@link RunningTask#onAbort}. The row tells the broker that the task needs a clean-up. */
    static void add(Run run, Step.Plan plan) {
        run.beginWait("onAbort");
        run.waits.becomeDurable();
        Call call = run.history.callWithPlace(Row.CLEANUP, plan.name(), plan.input());
        run.cleanups.add(plan);
        if (run.find(Row.CLEANUP, call) == null && !run.isCollecting) {
            run.beginNewWork();
            run.record(call.row(Row.CLEANUP, null));
        }
    }

    /** Runs the steps. One that has failed for good does not stop the others. Throws TaskFailed unless all have ended well. */
    void run(Run own) {
        collect();
        List<Step.Plan> plans = new ArrayList<>(collecting.cleanups);
        Collections.reverse(plans);
        List<String> problems = new ArrayList<>();
        for (Step.Plan plan : plans) {
            try {
                new Step(own, plan).result(Object.class);
            } catch (TaskFailed failure) {
                problems.add(plan.name() + ": " + failure.text());
            }
        }
        for (String name : missing()) {
            problems.add("the function has not reached `onAbort` for " + name + ": its code has changed");
        }
        if (!problems.isEmpty()) {
            throw new TaskFailed("the clean-up is not complete: " + String.join("; ", problems));
        }
    }

    /** Runs the function until it ends, or needs something that its task has not stored. */
    private void collect() {
        collecting.waits.becomeDurable();
        collecting.function.run();
        collecting.waits.finish(Duration.ZERO);
        collecting.function.interrupt();
        collecting.link.throwIfStopped();
        Throwable failure = collecting.waits.isSuspended() ? null : collecting.function.failure();
        boolean isTemporary = failure != null && !(Failures.unwrapped(failure) instanceof TaskFailed);
        if (isTemporary && !missing().isEmpty()) {
            throw Failures.<RuntimeException>rethrow(failure); // the next attempt may get further
        }
    }

    private List<String> missing() {
        return collecting.history.unused(Row.CLEANUP).stream()
                .map(row -> row.call.name())
                .toList();
    }

    /** A run that collects a clean-up only ends. */
    @Override
    public void handOver(List<Wait> waits) {}

    @Override
    public boolean isInAHurry() {
        return missing().isEmpty();
    }
}
