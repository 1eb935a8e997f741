package mq9;

import java.lang.reflect.Type;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.LinkedList;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.concurrent.atomic.AtomicBoolean;
import mq9.Mq9Exception.TaskFailed;

/**
 * Runs the function of a worker in a unit test: without a broker, with scripted answers, subtasks
 * and signals. Sleeps pass at once.
 *
 * <pre>{@code
 * Simulation.Outcome outcome = new Simulation(Writer::write).answer("approval", true).run("bees");
 * }</pre>
 *
 * <p>An exception of the function fails the task, without further attempts. If the function needs
 * something that the script does not have, or the task would pause, {@link #run} throws an {@link
 * AssertionError}. Files and sealed messages need a broker.
 */
public final class Simulation {
    /** For {@link #subtask}: no agent fits this capability. */
    public static final Object NO_AGENT = new Object();

    private static final int RUNS_MAX = 10_000; // a function with more probably never ends

    /** What has happened to a task. */
    public static final class Outcome {
        private final SimulatedBroker broker;
        private final Throwable failure;

        private Outcome(SimulatedBroker broker, Throwable failure) {
            this.broker = broker;
            this.failure = failure;
        }

        /**
         * The result of the task.
         *
         * @throws TaskFailed if it has none. The cause is what the function has thrown.
         */
        public <T> T result(Class<T> type) {
            return resultAs(type);
        }

        /** Returns the result as a type with parameters. */
        public <T> T result(JsonType<T> type) {
            return resultAs(type.type);
        }

        private <T> T resultAs(Type type) {
            if (failure != null) {
                TaskFailed end =
                        failure instanceof TaskFailed failed
                                ? new TaskFailed(failed.text(), failed.state())
                                : new TaskFailed(Wire.describe(failure));
                end.initCause(failure);
                throw end;
            }
            return Json.as(broker.task.result, type, false);
        }

        /** What the function has stored, as in {@link Task#steps}. */
        public List<TaskStep> steps() {
            return broker.task.steps();
        }

        /** Returns the steps of the clean-up of a task that has failed. */
        public List<TaskStep> cleanup() {
            return broker.cleanup.steps();
        }

        /** The values that the function has sent to this address with {@link RunningTask#send}. */
        public List<Object> sent(String mailAddress) {
            return broker.sent.getOrDefault(mailAddress, List.of());
        }

        /** How often the function has begun. */
        public int runs() {
            return broker.task.runs;
        }
    }

    private final WorkFunction function;
    private final Map<Object, List<Object>> answers = new HashMap<>();
    private final Map<Object, List<Object>> subtasks = new HashMap<>();
    private final List<Map<String, Object>> signals = new ArrayList<>();

    /** A simulation of this function, with an empty script. */
    public Simulation(WorkFunction function) {
        this.function = function;
    }

    /**
     * The answers to the questions with this name, or else with this text, in order. A further
     * question gets its default.
     */
    public Simulation answer(String question, Object... values) {
        answers.put(question, Arrays.asList(values));
        return this;
    }

    /**
     * The results of the subtasks for this address or capability, in order. The last one repeats. A
     * {@link TaskFailed} is a failure.
     */
    public Simulation subtask(String mailAddress, Object... results) {
        subtasks.put(
                Capability.is(mailAddress) ? Capability.of(mailAddress).description() : mailAddress,
                Arrays.asList(results));
        return this;
    }

    /** A signal that has arrived before the task begins. */
    public Simulation signal(String name, Object value) {
        signals.add(
                Map.of(
                        "number",
                        signals.size() + 1,
                        "name",
                        name,
                        "value",
                        Json.tree(value, "value")));
        return this;
    }

    /** Runs a task with this input until it has ended. */
    public Outcome run(Object payload) {
        return simulate(payload, false);
    }

    /**
     * Runs the function with a crash after each step, and after everything else that the function
     * stores. So code outside steps runs again and again, and the test can count its effects.
     */
    public Outcome runWithCrashes(Object payload) {
        return simulate(payload, true);
    }

    private Outcome simulate(Object payload, boolean hasCrashes) {
        SimulatedBroker broker =
                new SimulatedBroker(payload, queues(answers), queues(subtasks), signals);
        Throwable failure = runToEnd(broker, broker.task, hasCrashes);
        boolean needsCleanup =
                broker.task.steps().stream().anyMatch(step -> step.kind().equals(Row.CLEANUP));
        if (failure != null && needsCleanup) {
            Throwable problem = runToEnd(broker, broker.cleanup, hasCrashes);
            if (problem != null && problem != failure) {
                failure.addSuppressed(problem);
            }
        }
        return new Outcome(broker, failure);
    }

    /** Each task begins with the whole script. */
    private static Map<Object, Queue<Object>> queues(Map<Object, List<Object>> script) {
        Map<Object, Queue<Object>> queues = new HashMap<>();
        script.forEach(
                (name, values) ->
                        queues.put(name, new LinkedList<>(values))); // a value can be null
        return queues;
    }

    /** Returns why the task has failed, or null. */
    private Throwable runToEnd(
            SimulatedBroker broker, SimulatedBroker.Stored stored, boolean hasCrashes) {
        Sealer sealer = new Sealer(new ConnectOptions());
        Commands client =
                new Commands(
                        broker,
                        Task.WAIT,
                        new Wire.IdSource(),
                        new AtomicBoolean(),
                        OwnAgents.of(broker.where),
                        sealer);
        Workplace place = Workplace.withoutWorker(client, SimulatedBroker.ADDRESS, false);
        while (stored.runs < RUNS_MAX) {
            RunningTask task =
                    new RunningTask(place, broker.deliver(stored), function, started -> {});
            AtomicBoolean hasCrashed = new AtomicBoolean();
            broker.onRow =
                    () -> {
                        if (hasCrashes) { // the run begins nothing new, and steps that run at the
                            // same time still end
                            hasCrashed.set(true);
                            task.ownRun().waits.close();
                        }
                    };
            task.run();
            broker.checkScript();
            Throwable failure = task.failure() == null ? null : Failures.unwrapped(task.failure());
            if (task.isSuspended()) {
                broker.endWait(stored);
            } else if (failure instanceof RetryLater later) {
                broker.advance(task.link.withinTimeouts(later).pause.toMillis());
            } else if (!hasCrashed.get()) {
                return failure == null ? complete(task) : failure;
            }
        }
        throw new AssertionError("the task has not ended after " + RUNS_MAX + " runs");
    }

    private static Throwable complete(RunningTask task) {
        try {
            task.complete();
            return null;
        } catch (TaskFailed invalidResult) {
            return invalidResult;
        }
    }
}
