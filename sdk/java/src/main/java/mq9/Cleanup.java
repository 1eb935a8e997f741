package mq9;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import mq9.Mq9Exception.TaskFailed;

/**
 * The clean-up of a task that was canceled or has failed. The broker opens another task for it,
 * with the same input.
 *
 * <p>Its worker first runs the function with the rows of the first task, and lets it do nothing
 * new. So it learns what the function has passed to {@code onAbort}. Then it runs these functions
 * as steps of the second task, the last one first.
 */
final class Cleanup implements Waits.Ending {
    static final String HEADER = "mq9-cleanup"; // names the first task

    private static final Duration POLL = Duration.ofMillis(50);

    /** A step for the clean-up, and the call of {@code onAbort} that has added it. */
    record Compensation(Step.Plan plan, Call call) {
        /**
         * The position of the call's outcome, which unlike the order of threads is the same in each
         * run.
         */
        long position() {
            return call.record == null || call.record.ended == null
                    ? Long.MAX_VALUE
                    : call.record.ended.at;
        }
    }

    /** The run of the function, with the rows of the first task. */
    final Run collecting;

    Cleanup(RunningTask task, StepStore store, long floor, WorkFunction function) {
        collecting = new Run(task, new FunctionCall(() -> function.run(task)), store, floor, this);
    }

    /** The replay begins at the top, unless a snapshot has freed rows before an {@code onAbort}. */
    static Cleanup of(RunningTask task, String name, WorkFunction function) {
        StepStore store = new StepStore(task.link, name).load();
        Fields start =
                store.all(Row.CLEANUP).stream()
                        .map(store::value)
                        .filter(value -> value.has("floor"))
                        .findFirst()
                        .orElse(new Fields(Map.of()));
        task.snapshot.value = start.map().get("snapshot");
        return new Cleanup(task, store, start.number("floor"), function);
    }

    /** See {@link RunningTask#onAbort}. The row tells the broker that the task needs a clean-up. */
    static void add(Run run, Step.Plan plan) {
        run.beginWait("onAbort");
        run.link.needsRecipients = true;
        run.becomeDurable();
        Call call = run.describe(Row.CLEANUP, plan.name(), plan.input());
        call.isPlaced = true;
        call.args = Arguments.of(run.secret, "input", plan.input());
        call.unseen = null; // it has no outcome that could go to another call
        Block.admitCall(run.branches.current().block);
        run.cleanups.add(new Compensation(plan, call));
        run.perform(
                call,
                opened -> {
                    if (opened.isNew && run.isCollecting) {
                        opened.end(null);
                    } else if (opened.isNew) {
                        opened.beginNewWork();
                        boolean hasFreed =
                                run.floor != 0 && run.store.rows.size() < run.store.lastNumber();
                        opened.end(
                                opened.label()
                                        .row(
                                                Row.CLEANUP,
                                                hasFreed
                                                        ? Map.of(
                                                                "floor",
                                                                run.floor,
                                                                "snapshot",
                                                                run.task.snapshot.json)
                                                        : null));
                    }
                    return null;
                });
    }

    /**
     * The task has ended under its worker. Its clean-up must not overtake a step that still runs.
     */
    static void hold(Run run, Lease lease) {
        long renewalNs = System.nanoTime();
        while (!run.link.ended.isSet() || run.waits.hasSteps()) {
            if (System.nanoTime() - renewalNs >= 0) {
                renewalNs = System.nanoTime() + lease.length.toNanos() / 3;
                reportStopping(run.link, lease, true);
            }
            Event.sleep(POLL);
        }
        reportStopping(run.link, lease, false);
    }

    private static void reportStopping(TaskLink link, Lease lease, boolean isStopping) {
        Map<String, Object> body =
                Map.of(
                        "fence",
                        lease.fence,
                        "stopping",
                        isStopping,
                        "ack_wait_ms",
                        lease.length.toMillis());
        try {
            link.client.call("TASK.UPDATE", body, lease.mailAddress, link.name());
        } catch (Mq9Exception failure) {
            // The clean-up begins after the lease.
        }
    }

    /**
     * Runs the steps. One that has failed for good does not stop the others. Throws TaskFailed
     * unless all have ended well.
     */
    void run(Run own) {
        Mismatch mismatch = collect();
        if (!missing().isEmpty() && mismatch != null) {
            own.ending.pause(mismatch);
            return;
        }
        Throwable thrown = collecting.waits.isSuspended() ? null : collecting.function.failure();
        boolean isTemporary = thrown != null && !(Failures.unwrapped(thrown) instanceof TaskFailed);
        if (isTemporary && !missing().isEmpty()) {
            throw Failures.<RuntimeException>rethrow(thrown); // the next attempt may get further
        }
        List<Step.Plan> plans =
                collecting.cleanups.stream()
                        .sorted(Comparator.comparingLong(Compensation::position))
                        .map(Compensation::plan)
                        .toList()
                        .reversed();
        List<String> problems = new ArrayList<>();
        boolean isRaised = false;
        for (Step.Plan plan : plans) {
            own.branches.current().last =
                    null; // it is no reaction to a failed one, which a retry must repeat
            try {
                new Step(own, plan, Object.class).result();
            } catch (TaskFailed failure) {
                problems.add(plan.name() + ": " + failure.text());
                isRaised |= !failure.isDeliberate;
            }
        }
        for (String name : missing()) {
            problems.add(
                    "the function has not reached `onAbort` for "
                            + name
                            + ": its code has changed");
        }
        if (!problems.isEmpty()) {
            throw new TaskFailed("the clean-up is not complete: " + String.join("; ", problems))
                    .raisedIf(isRaised);
        }
    }

    /**
     * Runs the function until it ends, or needs something that its task has not stored. Returns why
     * it would pause, or null.
     */
    Mismatch collect() {
        collecting.waits.becomeDurable();
        collecting.function.run();
        collecting.waits.finish(Duration.ZERO);
        collecting.function.interrupt();
        collecting.link.throwIfStopped();
        return collecting.waits.isSuspended()
                ? collecting.dispatcher.mismatch()
                : collecting.ending.mismatch(collecting.function.failure());
    }

    private List<String> missing() {
        return collecting.dispatcher.with(replay ->
                replay.journal.records.stream()
                        .filter(record ->
                                record.began.kind.equals(Row.CLEANUP)
                                        && record.ended != null
                                        && !record.isClaimed)
                        .map(record -> record.began.name)
                        .toList());
    }

    /** A run that collects a clean-up only ends. */
    @Override
    public void handOver(List<Wait> waits) {}

    @Override
    public boolean isInAHurry() {
        return missing().isEmpty();
    }
}
