package mq9;

import com.google.gson.JsonElement;
import java.lang.reflect.Type;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Random;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorCompletionService;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;
import java.util.stream.Stream;
import mq9.Mq9Exception.TaskFailed;

/**
 * What a function can do while it processes a message: run steps, wait, ask, call other agents, and
 * report progress.
 *
 * <p>After a crash, a question or a long wait, any worker runs the function again from its first
 * line, with the same input. Each call then returns or throws what it has before, in the same
 * order. If the function differs from its journal, the task pauses. A call that ends a run throws
 * an {@link Error}, which the function must not catch.
 *
 * <p>If the message belongs to no task, it has no caller and cannot wait, and {@code step} and
 * {@link #save} store nothing.
 *
 * <p>A sealed task has a sealed first message. Its events, parts and result are sealed for the
 * caller, and its snapshot and steps for this agent.
 */
public final class RunningTask {
    /**
     * After an exception in one branch, the steps of the others have this time to end and to be
     * stored.
     */
    private static final Duration FINISH = Duration.ofSeconds(60);

    final TaskLink link;
    final RunOutput output; // null without a task
    final Snapshot snapshot;
    final TaskSpans spans;
    final ClassLoader loader; // finds the classes of stored exceptions and results
    private final FunctionCall call;
    private final FutureTask<Void> watcher = new FutureTask<>(this::waitForEnd, null);
    private final Object lock = new Object(); // the function may use the monitor of its task
    private volatile Run run; // most functions need none
    private volatile Run collecting; // if this is the clean-up of another task, or a replay check
    private final AtomicReference<Lease> lease =
            new AtomicReference<>(); // of a run, until it has been stopped
    private volatile Answered lastAnswer;
    private final Map<String, Answered> namedAnswers = new ConcurrentHashMap<>();
    private Throwable failure;
    private boolean isLoaded;
    private boolean isReplaced; // another worker has taken the place of this one
    private int watchTicks;
    private volatile long limitEndNs = System.nanoTime() + Task.NO_LIMIT.toNanos();

    RunningTask(
            Workplace place,
            Message message,
            WorkFunction function,
            java.util.function.Consumer<RunningTask> onStart) {
        this.link = new TaskLink(place, message, this::onStop);
        this.loader = function.getClass().getClassLoader();
        this.snapshot = new Snapshot(link);
        this.spans = new TaskSpans(link);
        this.output = link.hasTask() ? new RunOutput(link) : null;
        this.call =
                new FunctionCall(() -> {
                    onStart.accept(this);
                    return execute(function);
                });
    }

    /**
     * The running task, for code that the function of a worker calls, for example a tool. Other
     * threads need to come from {@link #executor}.
     */
    public static RunningTask current() {
        Scope scope = Scope.current();
        if (scope == null) {
            throw Mq9Exception.invalidRequest(
                    "this thread runs no function of a worker; another thread must come from `task.executor()`");
        }
        return scope.task();
    }

    /** The id of the task, or an empty text. */
    public String id() {
        return collecting == null
                ? link.current.task()
                : link.address() + "/" + collecting.store.name;
    }

    /** The first message of the task. */
    public Message message() {
        return link.first;
    }

    /**
     * The content of the first message: as {@code byte[]}, as a {@code String}, as an {@code
     * Object} like {@link Message#value}, or as another type like {@link Message#json(Class)}.
     * Unlike those methods, it also loads a file of up to 256 MiB.
     */
    @SuppressWarnings("unchecked")
    public <T> T input(Class<T> type) {
        return (T) message().load(type);
    }

    /** Returns the input as a type with parameters. */
    @SuppressWarnings("unchecked")
    public <T> T input(JsonType<T> type) {
        return (T) message().load(type.type);
    }

    /**
     * Whether an earlier run has passed this code, for example to log only once. It is false inside
     * a step. No durable call may depend on it.
     */
    public boolean isReplaying() {
        if (Scope.stepOf(this) != null) {
            return false;
        }
        Run current = collecting == null ? run : collecting;
        if (current != null && current.isRepeating()) {
            return true;
        }
        // Without a journal, only the questions show how far an earlier run has come.
        boolean hasNewWork = current != null && current.hasNewWork && current.waits.isDurable();
        return !hasNewWork && snapshot.hasUnusedAnswers();
    }

    /** What an earlier run has saved, or null. */
    public <T> T snapshot(Class<T> type) {
        return Json.restored(readSnapshot(), type, link.isSealed());
    }

    /** Returns the snapshot as a type with parameters. */
    public <T> T snapshot(JsonType<T> type) {
        return Json.restored(readSnapshot(), type.type, link.isSealed());
    }

    private Object readSnapshot() {
        synchronized (lock) {
            snapshot.isRead = true;
            Stream.of(run, collecting).filter(Objects::nonNull).forEach(Run::onSnapshotRead);
        }
        return snapshot.value;
    }

    // --- Explicit forms

    /**
     * Runs a function for each item, each in a thread of its own, and returns the results in the
     * order of the items: {@code task.map("pages", urls, url -> task.step("read", String.class, ()
     * -> read(url)))}.
     *
     * <p>The function runs again in each replay, and can make any durable calls. If it throws for
     * an item, the running steps end, the other items are canceled, and this throws that exception.
     */
    public <T, R, E extends Exception> List<R> map(
            String name, Iterable<? extends T> items, ItemFunction<T, R, E> function) throws E {
        return map(name, items, function, new MapOptions<>());
    }

    /** Runs a function for each item, with a limit or with keys. */
    public <T, R, E extends Exception> List<R> map(
            String name,
            Iterable<? extends T> items,
            ItemFunction<T, R, E> function,
            MapOptions<? super T> options)
            throws E {
        perform("map", () -> FanOutPlan.checkOrdered(items));
        FanOutPlan<T> plan = get("map", () -> FanOutPlan.of("map", name, items, options));
        return new FanOut<T, R>(runOfCaller(), plan, function).allResults();
    }

    /**
     * Runs a function for each item as {@code map} does, but the results come in the order of
     * completion, which is the same in each replay. Use it in {@code try (...)}: leaving early
     * stops the remaining items.
     */
    public <T, R, E extends Exception> Completions<T, R> asCompleted(
            String name, Iterable<? extends T> items, ItemFunction<T, R, E> function) throws E {
        return asCompleted(name, items, function, new MapOptions<>());
    }

    /** Returns the results in the order of completion, with a limit or with keys. */
    public <T, R, E extends Exception> Completions<T, R> asCompleted(
            String name,
            Iterable<? extends T> items,
            ItemFunction<T, R, E> function,
            MapOptions<? super T> options)
            throws E {
        FanOutPlan<T> plan =
                get("asCompleted", () -> FanOutPlan.of("asCompleted", name, items, options));
        return new Completions<>(
                new FanOut<T, R>(runOfCaller(), plan, function).start(), plan.items());
    }

    /**
     * Runs code with a deadline that counts across waits, crashes and attempts, for up to a year.
     *
     * <p>At the deadline, the running step or wait throws an {@link Error}, and so does each
     * further one in the code. So clean up outside it, and not in its {@code finally}. Its steps
     * run in other threads.
     *
     * @throws TimeoutExpiredException if the deadline has canceled a call
     */
    public <T, E extends Exception> T timeout(
            String name, Duration duration, StepFunction<T, E> code) throws E {
        return newTimeout(name).after(duration, code);
    }

    /** Runs the code under a durable timeout that ends at a time. */
    public <T, E extends Exception> T timeout(
            String name, Instant deadline, StepFunction<T, E> code) throws E {
        return newTimeout(name).at(deadline, code);
    }

    private Timeout newTimeout(String name) {
        return get("timeout", () -> new Timeout(runOfCaller(), name));
    }

    /**
     * Asks the caller, and returns true only for a yes to the identical question. If a later run
     * has other words, it asks again. A named approval pauses the task instead, once an earlier run
     * has received its answer. So compute varying parts in a step. See {@link #ask(Object, Class)}.
     */
    public boolean approve(Object question) {
        return approve(question, new ApproveOptions());
    }

    /** Asks for an approval with a name, approvers, or a time after which it returns false. */
    public boolean approve(Object question, ApproveOptions options) {
        AskOptions rules = new AskOptions().name(options.name);
        rules.isExact = true; // a yes to "Pay 5?" must not approve "Pay 5000?"
        if (options.approvers != null) {
            rules.approvers(options.approvers);
        }
        StepFunction<Boolean, RuntimeException> asking =
                () -> Boolean.TRUE.equals(ask(question, Boolean.class, rules));
        if (options.timeout == null) {
            return asking.call();
        }
        if (!link.isSealed()) {
            rules.timeout(options.timeout).defaultAnswer(false);
            return asking.call();
        }
        try { // a broker cannot sign a default answer, so the worker keeps the deadline
            return timeout("mq9:approval", options.timeout, asking);
        } catch (TimeoutExpiredException unanswered) {
            onAnswered(options.name, new Answered("", null, "", true));
            return false;
        }
    }

    /**
     * Who has given the latest answer that {@code ask} or {@code approve} has returned, or null. It
     * is the same in each replay. {@link #save} clears it.
     */
    public Answered lastAnswer() {
        return lastAnswer;
    }

    /** Who has given the latest answer to the question with this name, or null. */
    public Answered lastAnswer(String name) {
        return namedAnswers.get(name);
    }

    /** The name of the question can be null. */
    void onAnswered(String name, Answered record) {
        lastAnswer = record;
        if (name != null) {
            namedAnswers.put(name, record);
        }
    }

    /** The time at which the task has first come here, by the clock of the broker. */
    public Instant now() {
        return get("now", () -> Decisions.now(runOfCaller()));
    }

    /** A random id that is the same in each replay. */
    public UUID uuid() {
        return get("uuid", () -> Decisions.uuid(runOfCaller()));
    }

    /** A generator that gives the same numbers in each replay. Each thread needs its own. */
    public Random random() {
        return get("random", () -> Decisions.random(runOfCaller()));
    }

    // --- Steps and waits
    // --------------------------------------------------------------------------------------------

    /**
     * Calls a function, and stores its result for all later runs: {@code task.step("draft",
     * String.class, () -> write(topic))}.
     *
     * <p>The result passes through JSON, also in the first run. Steps with the same name in several
     * threads need a {@link StepOptions#input} or a {@link #branch}.
     */
    public <T, E extends Exception> T step(
            String name, Class<T> type, StepFunction<? extends T, E> function) throws E {
        return runStep(name, type, new StepOptions(), function);
    }

    /** Runs a step whose result has a type with parameters. */
    public <T, E extends Exception> T step(
            String name, JsonType<T> type, StepFunction<? extends T, E> function) throws E {
        return runStep(name, type.type, new StepOptions(), function);
    }

    /** Runs a step with retries, a time limit or an input. */
    public <T, E extends Exception> T step(
            String name, Class<T> type, StepOptions options, StepFunction<? extends T, E> function)
            throws E {
        return runStep(name, type, options, function);
    }

    /** Runs a step with options, whose result has a type with parameters. */
    public <T, E extends Exception> T step(
            String name,
            JsonType<T> type,
            StepOptions options,
            StepFunction<? extends T, E> function)
            throws E {
        return runStep(name, type.type, options, function);
    }

    /** A step without a result: {@code task.step("e-mail", () -> mail.send(draft))}. */
    public <E extends Exception> void step(String name, StepAction<E> action) throws E {
        step(name, new StepOptions(), action);
    }

    /** Runs a step without a result, with options. */
    public <E extends Exception> void step(String name, StepOptions options, StepAction<E> action)
            throws E {
        runStep(name, Object.class, options, functionOf(action));
    }

    private <T> T runStep(
            String name, Type type, StepOptions options, StepFunction<?, ?> function) {
        Step.Plan plan = get("step", () -> Step.Plan.of("step", name, options, function));
        return new Step(runOfCaller(), plan, type).result();
    }

    private static StepFunction<Object, Exception> functionOf(StepAction<?> action) {
        return () -> {
            action.run();
            return null;
        };
    }

    /**
     * Names the running step for other systems, as their idempotency key: the same text in each try
     * and each run.
     */
    public String stepKey() {
        return link.ownCall(() -> {
            Scope.Try step = Scope.stepOf(this);
            if (step == null) {
                throw Mq9Exception.invalidRequest(
                        "only the function of a step of a task has a `stepKey`");
            }
            return step.ownKey;
        });
    }

    /**
     * Starts threads that belong to this run, and to the step of the caller: {@code
     * CompletableFuture.supplyAsync(work, task.executor())}. {@link #current} works in them, and
     * the end of the run interrupts them.
     */
    public Executor executor() {
        Scope scope = new Scope(this, Scope.stepOf(this));
        Run current = runOfCaller();
        ScopePath path = scope.step() == null ? current.branches.current().scope : ScopePath.NONE;
        return branch -> {
            Runnable work = () -> scope.call(Waits.withoutResult(branch));
            if (scope.step() == null
                    && branch.getClass().getNestHost() == ExecutorCompletionService.class) {
                current.branches.current().onRace();
            }
            current.function.startBranch(
                    link.executor, scope.step() == null ? current.branches.fork(path, work) : work);
        };
    }

    /**
     * Runs code in this thread, and tells its calls from equal ones of other threads: {@code
     * pool.submit(() -> task.branch(customer, () -> write(customer)))}. The name must be the same
     * in each run. {@link #current} works in the code.
     */
    public <T, E extends Exception> T branch(String name, StepFunction<T, E> code) throws E {
        perform("branch", () -> CallNames.checkName(name, "branch"));
        if (Scope.stepOf(this) != null) {
            return code.call();
        }
        return new Scope(this, null)
                .call(() -> runOfCaller().branches.current().inScope(name, code));
    }

    /**
     * Waits until one of the futures has ended, and returns its index. Each replay gets the same
     * one. The others continue, and the task needs no worker while all of them only wait.
     */
    public int first(String name, List<? extends CompletableFuture<?>> futures) {
        return get("first", () -> Races.first(runOfCaller(), name, futures));
    }

    /**
     * Marks a deliberate change: {@code if (task.patched("fraud check")) ...}. False if the task
     * has passed here without it.
     */
    public boolean patched(String name) {
        perform("patched", () -> CallNames.checkName(name, "patched"));
        Run current = runOfCaller();
        return current.step() != null
                || current.dispatcher.with(
                        replay -> replay.patched(CallNames.storedName(current.secret, name)));
    }

    /**
     * Waits for up to a year. The task needs no worker meanwhile: the run ends here, and in the
     * next one this call returns.
     */
    public void sleep(String name, Duration duration) {
        perform("sleep", () -> Sleeps.sleep(runOfCaller(), name, duration));
    }

    /** Sleeps durably until a time. */
    public void sleep(String name, Instant end) {
        perform("sleep", () -> Sleeps.sleep(runOfCaller(), name, end));
    }

    /**
     * The value of the next signal with this name, from {@link Task#signal}. The task waits for it
     * without a worker, and ignores values that do not have the type.
     */
    public <T> T waitFor(String name, Class<T> type) {
        return signal(name, type, null, null);
    }

    /** Waits for a signal whose value has a type with parameters. */
    public <T> T waitFor(String name, JsonType<T> type) {
        return signal(name, type.type, null, null);
    }

    /**
     * Waits for a signal with a deadline, after which it returns {@code otherwise}. With {@link
     * Duration#ZERO}, it only looks.
     */
    public <T> T waitFor(String name, Class<T> type, Duration timeout, T otherwise) {
        return signal(name, type, Objects.requireNonNull(timeout, "timeout"), otherwise);
    }

    /** Waits with a deadline for a signal whose value has a type with parameters. */
    public <T> T waitFor(String name, JsonType<T> type, Duration timeout, T otherwise) {
        return signal(name, type.type, Objects.requireNonNull(timeout, "timeout"), otherwise);
    }

    private <T> T signal(String name, Type type, Duration timeout, T otherwise) {
        return get(
                "waitFor", () -> runOfCaller().signals().waitFor(name, type, timeout, otherwise));
    }

    /**
     * Asks the caller, and returns the answer.
     *
     * <p>The first call does not return: the run ends here. When the answer has arrived, the
     * function starts again, and this call returns. Without {@link AskOptions#name}, the question
     * must be the same in each run. After an answer that does not have the type, the task asks
     * again with the reason.
     */
    public <T> T ask(Object question, Class<T> type) {
        return answerTo(question, type, new AskOptions());
    }

    /** Asks a question whose answer has a type with parameters. */
    public <T> T ask(Object question, JsonType<T> type) {
        return answerTo(question, type.type, new AskOptions());
    }

    /**
     * Asks the caller a question with choices or a deadline. The question stays open after an
     * answer that does not fit.
     */
    public <T> T ask(Object question, Class<T> type, AskOptions options) {
        return answerTo(question, type, options.expecting(type));
    }

    /** Asks a question with options, whose answer has a type with parameters. */
    public <T> T ask(Object question, JsonType<T> type, AskOptions options) {
        return answerTo(question, type.type, options);
    }

    private <T> T answerTo(Object question, Type type, AskOptions options) {
        return get("ask", () -> new Asking(runOfCaller(), question, type, options).answer());
    }

    /**
     * Adds a step that runs only if the task is canceled or fails, also while it waits. The last
     * one runs first. Call this before the step that it undoes, because the task can end during
     * that step.
     */
    public void onAbort(String name, StepAction<?> action) {
        onAbort(name, new StepOptions(), action);
    }

    /** Registers a clean-up action with the options of a step. */
    public void onAbort(String name, StepOptions options, StepAction<?> action) {
        perform(
                "onAbort",
                () ->
                        Cleanup.add(
                                runOfCaller(),
                                Step.Plan.of("onAbort", name, options, functionOf(action))));
    }

    // --- Other agents
    // -----------------------------------------------------------------------------------------------

    /**
     * Sends a message together with the running step, or else with the result, the next wait or the
     * next {@link #save}.
     */
    public void send(String mailAddress, Object payload) {
        send(mailAddress, payload, new SendOptions());
    }

    /**
     * Sends a message with options. The broker stores both or nothing. So the message is sent
     * exactly once, also if the function runs several times. A sealed task needs {@code sealFor} or
     * {@code plain}.
     */
    public void send(String mailAddress, Object payload, SendOptions options) {
        Send send = get("send", () -> newSend(mailAddress, payload, options));
        Scope.Try step = Scope.stepOf(this);
        if (step == null) {
            runOfCaller().sends.add(send);
        } else {
            step.sends.add(send);
        }
    }

    private Send newSend(String mailAddress, Object payload, SendOptions options) {
        Send send = Send.of(link, mailAddress, payload, options, spans.current());
        if (link.isSealed()) {
            boolean isInStep = Scope.stepOf(this) != null;
            boolean wasSent = !isInStep && runOfCaller().sends.isReplayed(send);
            if (link.wouldLeak(options) && !wasSent) {
                throw link.plainRefusal(isInStep);
            }
        }
        return send;
    }

    /** Opens a subtask. */
    public Task submit(String mailAddress, Object payload) {
        return submit(mailAddress, payload, new SendOptions());
    }

    /**
     * Opens a subtask, which the broker cancels when this task ends. In a later run, the same call
     * finds the same subtask. If the payload can differ then, the call needs a {@link
     * SendOptions#name}.
     *
     * <p>With a name, or after a step, the task waits for {@link Task#result(Class)} without a
     * worker.
     */
    public Task submit(String mailAddress, Object payload, SendOptions options) {
        sendOutputNow();
        return get("submit", () -> runOfCaller().subtasks().submit(mailAddress, payload, options));
    }

    /** Opens a subtask, and waits for its result. */
    public <T> T call(String mailAddress, Object payload, Class<T> type) {
        return call(mailAddress, payload, type, new SendOptions());
    }

    /**
     * Submits a subtask with options, and returns its result.
     *
     * @throws Mq9Exception.TaskFailed if there is no result. Unless the function catches it, this
     *     task fails too.
     */
    public <T> T call(String mailAddress, Object payload, Class<T> type, SendOptions options) {
        return resultOfChild(mailAddress, payload, type, options);
    }

    /** Opens a subtask, and waits for a result whose type has parameters, such as a list. */
    public <T> T call(String mailAddress, Object payload, JsonType<T> type) {
        return call(mailAddress, payload, type, new SendOptions());
    }

    /** Submits a subtask with options, and returns its result as a type with parameters. */
    public <T> T call(String mailAddress, Object payload, JsonType<T> type, SendOptions options) {
        return resultOfChild(mailAddress, payload, type.type, options);
    }

    private <T> T resultOfChild(
            String mailAddress, Object payload, Type type, SendOptions options) {
        Task child = submit(mailAddress, payload, options);
        try {
            return child.result(type, Task.NO_LIMIT);
        } catch (TaskFailed failure) {
            throw failureOfChild(mailAddress, failure);
        }
    }

    /**
     * Passes on the live output of a subtask, and returns its result as {@code call} does. Failed
     * attempts are withdrawn.
     */
    public <T> T relay(Task child, Class<T> type) {
        return relayed(child, type);
    }

    /** Relays the output of a subtask, and returns its result as a type with parameters. */
    public <T> T relay(Task child, JsonType<T> type) {
        return relayed(child, type.type);
    }

    private <T> T relayed(Task child, Type type) {
        RunOutput.Source outer = sourceOfCaller();
        RunOutput.Source attempt = new RunOutput.Source(outer);
        try {
            for (Part part : child.output()) {
                if (part.kind().equals("restart")) {
                    withdraw(attempt);
                    attempt = new RunOutput.Source(outer);
                } else if (part.kind().equals("part") || !part.text().isEmpty()) {
                    emit(part.value(), runOfCaller(), attempt);
                    sendOutputNow();
                }
            }
            return child.result(type, Task.NO_LIMIT);
        } catch (TaskFailed failure) {
            withdraw(attempt);
            throw failureOfChild(TaskId.parse(child.id(), "a task").address(), failure);
        }
    }

    private void sendOutputNow() {
        if (output != null) {
            output.sender.sendNow();
        }
    }

    private void withdraw(RunOutput.Source source) {
        if (output != null) {
            output.withdraw(source);
        }
    }

    private static TaskFailed failureOfChild(String mailAddress, TaskFailed failure) {
        TaskFailed own =
                new TaskFailed(
                        "subtask of "
                                + Capability.rowName(mailAddress)
                                + " is "
                                + failure.state()
                                + ": "
                                + failure.text());
        own.raisedIf(!failure.isDeliberate).initCause(failure);
        return own;
    }

    // --- Progress and output
    // ----------------------------------------------------------------------------------------

    /**
     * Stores the state of the work, which JSON can represent. After a crash, the next run gets it.
     * Null removes the earlier state. For a run that has read it, it replaces the steps and answers
     * before it, and the broker frees them. So the function must continue from there.
     */
    public void save(Object state) {
        perform(
                "save",
                () -> {
                    snapshot.value = Json.normalized(state, "snapshot");
                    if (link.hasTask()) {
                        snapshot.save(runOfCaller(), Json.tree(snapshot.value, "snapshot"));
                    }
                    // A run that starts from the snapshot does not pass the questions before it.
                    lastAnswer = null;
                    namedAnswers.clear();
                });
    }

    /**
     * Tells everyone who watches the task how far it is. The value is anything that JSON can
     * represent.
     */
    public void progress(Object value) {
        perform(
                "progress",
                () -> {
                    Map<String, Object> body = Map.of("event", Json.tree(value, "progress"));
                    Run current = runOfCaller();
                    if (link.hasTask() && !current.isRepeating()) {
                        Supplier<Void> request =
                                Waits.withoutResult(() -> link.update(body, Map.of()));
                        if (current.step() == null) {
                            current.dispatcher.holding(request);
                        } else {
                            current.waits.work(request);
                        }
                    }
                });
    }

    /**
     * Adds a part to the live output that {@link Task#stream} returns, for example some words of a
     * model.
     *
     * <p>This never waits, and any thread can call it. The value is anything that JSON can
     * represent, up to 64 KiB. The broker stores parts only with their step, so the result must be
     * complete without them.
     */
    public void emit(Object value) {
        emit(value, runOfCaller(), sourceOfCaller());
    }

    /**
     * An {@link #emit} whose parts belong to the running step in any thread, for example in the
     * callback of a library.
     */
    public java.util.function.Consumer<Object> emitter() {
        Run current = runOfCaller();
        RunOutput.Source source = sourceOfCaller();
        return value -> emit(value, current, source);
    }

    private void emit(Object value, Run current, RunOutput.Source source) {
        link.throwIfStopped(); // this also ends a function that ignores interrupts
        link.checkRunning("emit");
        JsonElement part = Json.tree(value, "part");
        if (output != null && !current.isCollecting) {
            output.add(part, source);
        }
    }

    // --- The parts of a run
    // -----------------------------------------------------------------------------------------

    /** Makes a call of the function. */
    private <T> T get(String name, Supplier<T> body) {
        link.checkRunning(name);
        return link.ownCall(body);
    }

    private void perform(String name, Runnable body) {
        get(name, Waits.withoutResult(body));
    }

    /**
     * Returns the run for the calling code. In a clean-up, only its steps may do something new.
     * Threads that the function has left running may not.
     */
    private Run runOfCaller() {
        return collecting == null || Scope.stepOf(this) != null ? ownRun() : collecting;
    }

    private RunOutput.Source sourceOfCaller() {
        Scope.Try step = Scope.stepOf(this);
        return step == null ? null : step.output;
    }

    Run ownRun() {
        synchronized (lock) {
            if (run == null) {
                run = newRun(new StepStore(link, link.name()));
            }
            return run;
        }
    }

    private Run newRun(StepStore store) {
        snapshot.forgetAnswersIn(store);
        lease.set(link.place.lease().get());
        Run own = new Run(this, call, store, snapshot.floor, new HandOver(this, snapshot));
        if (snapshot.isRead) {
            own.onSnapshotRead();
        }
        if (!store.rows.isEmpty()) {
            own.becomeDurable();
        }
        return own;
    }

    boolean isCleanup() {
        return collecting != null && !isChecking();
    }

    boolean isChecking() {
        return collecting != null && collecting.store.name.equals(link.name());
    }

    /** Replays this task in place of {@link #run}. Returns why it would pause, or null. */
    Mismatch check(Cleanup replay) {
        collecting = replay.collecting;
        return new Scope(this, null).call(replay::collect);
    }

    /**
     * Another task needs the place of this one, such as its child. A new worker begins, and the old
     * one ends with the run.
     */
    void giveUpPlace() {
        synchronized (lock) {
            if (!isReplaced && !link.ended.isSet()) {
                isReplaced = true;
                link.place.addWorker().run();
            }
        }
    }

    // --- For the worker
    // ---------------------------------------------------------------------------------------------

    /** Runs the function in this thread. */
    void run() {
        new Scope(this, null).call(Waits.withoutResult(call::run));
        failure = call.failure();
        if (run != null) {
            finish(run);
        }
        boolean isHandedOver = isSuspended() || release() != null;
        spans.endRun(isHandedOver ? null : failure);
        link.ended.set();
        call.interrupt(); // its branches
        watcher.cancel(true);
    }

    /** Runs the function, or the clean-up of its task. */
    private Object execute(WorkFunction function) {
        snapshot.load();
        if (snapshot.stepCount != 0) {
            run = newRun(new StepStore(link, link.name()).load());
        }
        isLoaded = true;
        String aborted =
                link.hasTask() ? Wire.header(link.current.headers(), Cleanup.HEADER, null) : null;
        if (aborted == null) {
            return Spans.inside(
                    spans.startRun(id()), () -> Failures.call(() -> function.run(this)));
        }
        Cleanup cleanup = Cleanup.of(this, aborted, function);
        collecting = cleanup.collecting;
        link.throwIfStopped();
        return Spans.inside(spans.startRun(id()), Waits.withoutResult(() -> cleanup.run(ownRun())));
    }

    private void finish(Run own) {
        boolean isCutOff = own.waits.isOver();
        Throwable reason = failure == null ? null : Failures.unwrapped(failure);
        boolean isLastRun = reason instanceof TaskFailed && own.cleanups.isEmpty();
        boolean needsSteps = reason instanceof Exception && own.waits.isDurable() && !isLastRun;
        own.waits.finish(needsSteps ? FINISH : Duration.ZERO);
        if (isCutOff || !own.waits.isDurable() || isSuspended() || link.isStopped()) {
            return;
        }
        try {
            closeJournal(own);
        } catch (Mq9Exception refusal) {
            Connection.log(
                    "the end of a run of " + link.address() + " is not in its journal", refusal);
            failure = failure == null ? refusal : failure;
        }
    }

    private void closeJournal(Run own) {
        Mismatch mismatch = own.ending.mismatch(failure);
        own.writer.flush();
        if (mismatch != null) {
            own.ending.pause(mismatch);
        } else if (failure != null) {
            failure = own.ending.recordFailure(failure);
        } else if (snapshot.hasUnusedAnswers()) {
            Connection.log(
                    "a task ends without using all of its answers: its questions have changed",
                    null);
        }
    }

    /** Returns why the worker must return the message without an attempt, or null. */
    RetryLater release() {
        return run == null ? null : run.ending.release;
    }

    Object result() {
        return call.result();
    }

    /** What the function has thrown, or null. */
    Throwable failure() {
        return failure;
    }

    /** See {@link TaskEnd#complete}. */
    boolean complete() {
        return new TaskEnd(link).complete(result(), run == null ? List.of() : run.sends.take());
    }

    private void onStop() {
        closeOutput();
        for (Run each : new Run[] {run, collecting}) {
            if (each != null) {
                each.waits.stop();
                each.function.interrupt();
            }
        }
        call.interrupt();
        Lease last = lease.getAndSet(null);
        boolean hasCleanup =
                run != null && !(run.cleanups.isEmpty() && run.store.all(Row.CLEANUP).isEmpty());
        if (last != null && hasCleanup && !isSuspended()) {
            link.executor.execute(() -> Cleanup.hold(run, last));
        }
    }

    /** The attempt has a time limit, which ends at this value of System.nanoTime. */
    void limitUntil(long endNs) {
        limitEndNs = endNs;
    }

    /**
     * Sends the rest of the live output, which the broker would reject after the end of the
     * attempt. With a time limit, half of the remaining time is reserved for the result.
     */
    void flushOutput() {
        if (output != null) {
            output.sender.flush(Duration.ofNanos((limitEndNs - System.nanoTime()) / 2));
        }
    }

    /** The attempt has ended: sends no more parts. */
    void closeOutput() {
        if (output != null) {
            output.sender.close();
        }
    }

    /**
     * Whether the broker has the task back, because it asks, waits or is paused. Then the end of
     * the function is void.
     */
    boolean isSuspended() {
        return run != null && (run.waits.isSuspended() || run.ending.isPaused);
    }

    /** Whether the function has begun. */
    boolean isLoaded() {
        return isLoaded;
    }

    /**
     * The worker has finished with this run. Returns whether another one has taken its place; none
     * does so afterwards.
     */
    boolean leavePlace() {
        synchronized (lock) {
            boolean wasReplaced = isReplaced;
            isReplaced = true;
            return wasReplaced;
        }
    }

    /**
     * Called at regular times. Most functions have ended before the second call, and need no
     * further request.
     */
    void watch() {
        if (++watchTicks == 2 && link.hasTask()) {
            link.executor.execute(watcher);
        }
    }

    /** Stops the function when somebody cancels the task, or its deadline passes. */
    private void waitForEnd() {
        Map<String, Object> body =
                Map.of(
                        "after",
                        Task.GENERATION_MAX,
                        "limit",
                        0,
                        "max_wait_ms",
                        Task.WAIT.toMillis(),
                        "objects",
                        true);
        while (!link.isStopped()) {
            link.command("TASK.GET", body, Map.of());
        }
    }
}
