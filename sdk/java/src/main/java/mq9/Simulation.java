package mq9;

import java.lang.reflect.Type;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.LinkedList;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.IntSupplier;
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

    /**
     * An answer or a signal that comes late.
     *
     * @param delay counts from the question, or for a signal from the start of the task
     * @param value the answer, or the value of the signal
     */
    public record After(Duration delay, Object value) {
        /** The delay must not be negative. */
        public After {
            if (delay.isNegative()) {
                throw Mq9Exception.invalidRequest("the delay must not be negative: " + delay);
            }
        }

        static After of(Object scripted) {
            return scripted instanceof After late ? late : new After(Duration.ZERO, scripted);
        }
    }

    /**
     * An answer of a certain user, whom {@link RunningTask#lastAnswer()} then names. The approvers
     * of the question must include the user or one of the groups. Any other answer comes from an
     * approver without a name.
     *
     * @param user who answers
     * @param value the answer
     * @param groups those of the user, without {@code group:}
     * @param onBehalfOf the person for whom the user answers, or an empty text
     */
    public record AnswerBy(String user, Object value, List<String> groups, String onBehalfOf) {
        /** The own answer of a member of these groups. */
        public AnswerBy(String user, Object value, String... groups) {
            this(user, value, List.of(groups), "");
        }

        static AnswerBy of(Object scripted) {
            return scripted instanceof AnswerBy given ? given : new AnswerBy("", scripted);
        }

        boolean mayAnswer(List<String> approvers) {
            return user.isEmpty()
                    || approvers.isEmpty()
                    || approvers.contains(user)
                    || groups.stream().anyMatch(group -> approvers.contains("group:" + group));
        }
    }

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

        /** "completed", "failed", "rejected" or "canceled". */
        public String state() {
            if (failure instanceof TaskFailed failed) {
                return failed.state();
            }
            return failure == null ? "completed" : "failed";
        }

        /** The time that the simulation has skipped. */
        public Duration elapsed() {
            return broker.elapsed();
        }

        /** What the function has stored, as in {@link Task#steps}. */
        public List<TaskStep> steps() {
            return broker.task.steps();
        }

        /** Returns the steps of the clean-up of a task that has failed or was canceled. */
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
    private final List<SimulatedBroker.Signal> signals = new ArrayList<>();
    private String cancelAt;

    /** A simulation of this function, with an empty script. */
    public Simulation(WorkFunction function) {
        this.function = function;
    }

    /**
     * The answers to the questions with this name, or else with this text, in order. A further
     * question gets its default. An {@link After} comes late, and an {@link AnswerBy} names its
     * user.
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
        if (Arrays.stream(results).anyMatch(After.class::isInstance)) {
            throw Mq9Exception.invalidRequest("only answers and signals can be an After");
        }
        subtasks.put(
                Capability.is(mailAddress) ? Capability.of(mailAddress).description() : mailAddress,
                Arrays.asList(results));
        return this;
    }

    /**
     * A signal that has arrived before the task begins, or later if its value is an {@link After}.
     */
    public Simulation signal(String name, Object value) {
        After timed = After.of(value);
        signals.add(
                new SimulatedBroker.Signal(
                        name, Json.tree(timed.value, "value"), timed.delay.toMillis()));
        return this;
    }

    /**
     * Cancels the task when it has stored the step with this name, or begins this sleep, wait,
     * question or subtask. Then its clean-up runs.
     */
    public Simulation cancelAt(String name) {
        cancelAt = name;
        return this;
    }

    /** Runs a task with this input until it has ended. */
    public Outcome run(Object payload) {
        return simulate(payload, new CrashPlan(CrashPlan.NEVER));
    }

    /**
     * Runs the function with a crash after each step, and after everything else that the function
     * stores. So code outside steps runs again and again, and the test can count its effects.
     */
    public Outcome runWithCrashes(Object payload) {
        return simulate(payload, new CrashPlan(CrashPlan.ALWAYS));
    }

    /** Runs the task without a crash, and then once for each step, with a crash after it. */
    public CrashReport crashReport(Object payload) {
        return crashReport(payload, Map.of());
    }

    /**
     * The same with effects, whose counts the report compares: {@code Map.of("e-mails",
     * outbox::size)}.
     */
    public CrashReport crashReport(Object payload, Map<String, IntSupplier> effects) {
        Counted calm = count(payload, effects, new CrashPlan(CrashPlan.NEVER));
        if (calm.outcome.failure != null
                && cancelAt == null) { // a function with a bug repeats nothing
            throw new AssertionError("the task fails without any crash", calm.outcome.failure);
        }
        List<String> crashes = new ArrayList<>();
        List<CrashReport.Repeat> repeats = new ArrayList<>();
        List<String> differences = new ArrayList<>();
        for (int number = 1; ; number++) {
            CrashPlan plan = new CrashPlan(number);
            try {
                Counted crashed = count(payload, effects, plan);
                if (plan.point() == null) {
                    return new CrashReport(calm.outcome, crashes, repeats, differences);
                }
                repeats.addAll(crashed.beyond(calm, plan.point()));
            } catch (AssertionError misfit) {
                if (plan.point() == null) {
                    throw misfit;
                }
                differences.add(misfit.getMessage() + " (with a crash after " + plan.point() + ")");
            }
            crashes.add(plan.point());
        }
    }

    /** One simulation, and how often each action has happened in it. */
    private record Counted(Outcome outcome, Map<String, Integer> counts) {
        List<CrashReport.Repeat> beyond(Counted calm, String point) {
            return counts.keySet().stream()
                    .map(what ->
                            new CrashReport.Repeat(
                                    what,
                                    point,
                                    counts.get(what),
                                    calm.counts.getOrDefault(what, 0)))
                    .filter(each -> each.times() > each.expected())
                    .toList();
        }
    }

    private Counted count(Object payload, Map<String, IntSupplier> effects, CrashPlan plan) {
        Map<String, Integer> before = new HashMap<>();
        effects.forEach((name, count) -> before.put(name, count.getAsInt()));
        Outcome outcome = simulate(payload, plan);
        Map<String, Integer> counts = outcome.broker.counts();
        effects.forEach((name, count) -> counts.put(name, count.getAsInt() - before.get(name)));
        counts.put("the state " + outcome.state(), 1);
        return new Counted(outcome, counts);
    }

    private Outcome simulate(Object payload, CrashPlan crashes) {
        SimulatedBroker broker =
                new SimulatedBroker(payload, queues(answers), queues(subtasks), signals, cancelAt);
        Throwable failure = runToEnd(broker, broker.task, crashes);
        if (cancelAt != null && !broker.isCanceled()) {
            throw new AssertionError("the task has ended without reaching " + cancelAt, failure);
        }
        boolean needsCleanup =
                broker.task.steps().stream().anyMatch(step -> step.kind().equals(Row.CLEANUP));
        if (failure != null && needsCleanup) {
            Throwable problem = runToEnd(broker, broker.cleanup, crashes);
            if (problem != null && problem != failure) {
                failure.addSuppressed(problem);
            }
        }
        return new Outcome(broker, failure);
    }

    /** Each task begins with the whole script. */
    private static Map<Object, Queue<Object>> queues(Map<Object, List<Object>> script) {
        Map<Object, Queue<Object>> queues = new HashMap<>();
        script.forEach((name, values) ->
                queues.put(name, new LinkedList<>(values))); // a value can be null
        return queues;
    }

    /** Returns why the task has failed, or null. */
    private Throwable runToEnd(
            SimulatedBroker broker, SimulatedBroker.Stored stored, CrashPlan crashes) {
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
            // The run begins nothing new, and steps that run at the same time still end.
            Runnable stop = () -> task.ownRun().waits.close();
            broker.onCanceled = stop;
            broker.onRow =
                    point -> {
                        if (crashes.crashesAfter(point)) {
                            hasCrashed.set(true);
                            stop.run();
                        }
                    };
            task.run();
            broker.checkScript();
            Throwable failure = task.failure() == null ? null : Failures.unwrapped(task.failure());
            if (stored.end != null) {
                return stored.end;
            }
            if (task.isSuspended()) {
                broker.endWait(stored);
                if (stored.end != null) {
                    return stored.end;
                }
            } else if (failure instanceof RetryLater later) {
                broker.advance(task.link.withinTimeouts(later).pause.toMillis());
            } else if (!hasCrashed.get() && failure != null) {
                return failure;
            } else if (!hasCrashed.get() && !crashes.crashesAfter(CrashPlan.LAST_LINE)) {
                Throwable refusal = complete(task);
                return stored.end == null ? refusal : stored.end;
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
