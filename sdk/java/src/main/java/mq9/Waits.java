package mq9;

import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.FutureTask;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;

/**
 * Ends a run when only waits remain, so that the task continues in the broker and needs no worker.
 *
 * <p>A function can have branches: threads that run at the same time. Each one either works, for
 * example in a step, or waits. The run ends only after a pause in which no work or wait has begun
 * or ended. Its length depends on the {@link Activity}.
 */
final class Waits {
    static final Duration SETTLE =
            Duration.ofMillis(20); // enough for a branch to get from one step to the next
    static final Duration LINGER =
            Duration.ofSeconds(1); // a shorter wait costs less than a new run
    static final Duration BUSY_MAX =
            Duration.ofMinutes(1); // a function that works for longer outside steps probably polls
    static final Duration SUSPEND_MAX =
            Duration.ofSeconds(10); // after lingering, a run that only waits suspends within it
    static final Duration QUESTION_MAX =
            Duration.ofSeconds(10); // then the steps beside a question let the run end
    private static final Duration BUSY_IN_A_HURRY =
            Duration.ofSeconds(2); // somebody waits for a question, or for a test

    /** What the function does beside its waits. */
    enum Activity {
        BLOCKED,
        UNKNOWN,
        BUSY,
        /** A call has not reached its work, its wait or its outcome. */
        REPLAYING
    }

    /**
     * The task waits in the broker, and this run ends. Not an Exception, so that no framework
     * catches it.
     */
    static final class Suspended extends Error {
        private static final long serialVersionUID = 1;

        Suspended() {
            super(
                    "mq9: the task waits, and the function runs again afterwards",
                    null,
                    false,
                    false);
        }
    }

    /** Who gets the waits of a run. */
    interface Ending {
        /** Gives the waits to the broker. */
        void handOver(List<Wait> waits);

        /** Whether the run must end without lingering. */
        boolean isInAHurry();
    }

    private final Ending ending;
    private final Run run;
    private final FunctionCall function;
    private final Executor executor;
    private final Duration linger;
    private final ReentrantLock lock = new ReentrantLock(); // protects the next fields
    private final Condition changed = lock.newCondition();
    private final Map<Wait, FutureTask<?>> waits = new LinkedHashMap<>(); // with their outcomes
    private int workCount;
    private int stepCount; // the functions of steps that run now, also after their time limit
    private long news; // counts the changes
    private boolean hasWatcher;
    private boolean isEnding; // the broker is getting the waits
    private volatile boolean isClosed;
    private volatile boolean isUrgent;
    private boolean isStopped;
    private volatile boolean isDurable;
    private volatile boolean isSuspended;

    Waits(Ending ending, Run run) {
        this.run = run;
        this.ending = ending;
        this.function = run.function;
        this.executor = run.link.executor;
        this.linger = run.link.place.linger();
    }

    boolean isSuspended() {
        return isSuspended;
    }

    boolean isOver() {
        return isSuspended || isClosed;
    }

    boolean isUrgent() {
        return isUrgent;
    }

    /**
     * The run ends as soon as its running steps are stored: it pauses, or its worker shuts down.
     */
    void becomeUrgent() {
        change(() -> isUrgent = true);
    }

    boolean hasWork() {
        return locked(() -> workCount > 0);
    }

    boolean hasSteps() {
        return locked(() -> stepCount > 0);
    }

    void addSteps(int count) {
        change(() -> stepCount += count);
    }

    void addWork(int count) {
        change(() -> workCount += count);
    }

    /** Whether the run is durable. Only a question ends a run that is not durable. */
    boolean isDurable() {
        return isDurable;
    }

    void becomeDurable() {
        if (!isDurable) {
            change(() -> isDurable = true);
        }
    }

    /** For how long the work of other branches has kept a question in this run. */
    Duration questionAge() {
        long nowNs = System.nanoTime();
        return Duration.ofNanos(
                locked(() ->
                        waits.keySet().stream()
                                .filter(wait -> wait.question != null)
                                .mapToLong(wait -> nowNs - wait.startNs)
                                .max()
                                .orElse(0)));
    }

    /** Whether the run ends unless something happens soon. */
    boolean canEnd() {
        return locked(() ->
                isDurable
                        && workCount == 0
                        && waits.keySet().stream().anyMatch(wait -> !wait.isTimer));
    }

    // --- For the branches
    // -------------------------------------------------------------------------------------------

    /** Returns if a branch may continue. Otherwise throws what ends it. */
    void enter() {
        lock.lock();
        try {
            throwIfSuspended();
            if (isClosed) {
                throw Event.interrupted();
            }
        } finally {
            lock.unlock();
        }
    }

    private void throwIfSuspended() {
        awaitHandOver();
        if (isSuspended) {
            throw new Suspended();
        }
    }

    private void awaitHandOver() {
        while (isEnding) {
            changed.awaitUninterruptibly();
        }
    }

    /** The run does not end during this work. */
    <T> T work(Supplier<T> work) {
        change(() -> {
            enter();
            workCount++;
        });
        try {
            return work.get();
        } finally {
            addWork(-1);
        }
    }

    /** Runs work without a result. */
    void run(Runnable work) {
        work(withoutResult(work));
    }

    static Supplier<Void> withoutResult(Runnable work) {
        return () -> {
            work.run();
            return null;
        };
    }

    /**
     * Returns the outcome if it arrives while the run lasts. The thread of the branch waits for it,
     * until an interrupt.
     */
    <T> T await(Wait wait, Supplier<T> outcome) {
        FutureTask<T> future = new FutureTask<>(outcome::get);
        change(() -> {
            enter();
            waits.put(wait, future);
            if (wait.isStale.getAsBoolean()) {
                future.cancel(false);
            }
        });
        if (wait.question != null && !isDurable) {
            end(() -> true);
        }
        future.run();
        if (future.isCancelled()) {
            Thread.interrupted(); // the interrupt was for the outcome
        }
        change(() -> {
            awaitHandOver();
            waits.remove(wait);
        });
        enter();
        if (wait.failure != null) {
            throw wait.failure;
        }
        return future.isCancelled() ? null : outcomeOf(future);
    }

    /** The waits for this signal return without an outcome. */
    void wake(String signal) {
        change(() ->
                waits.keySet().stream()
                        .filter(wait -> wait.signal.equals(signal))
                        .forEach(wait -> waits.get(wait).cancel(true)));
    }

    /** The branch may do nothing more. This throws the end of the run. */
    <T> T halt() {
        return awaitEnd(new Wait());
    }

    /** Waits for the end of the run, which it throws. */
    <T> T awaitEnd(Wait wait) {
        return await(
                wait,
                () -> {
                    new Event().await();
                    return null;
                });
    }

    private static <T> T outcomeOf(FutureTask<T> future) {
        try {
            return future.get();
        } catch (ExecutionException failure) {
            throw Failures.<RuntimeException>rethrow(failure.getCause());
        } catch (InterruptedException interrupt) {
            throw Event.interrupted();
        }
    }

    // --- The pause
    // --------------------------------------------------------------------------------------------------

    private <T> T locked(Supplier<T> action) {
        lock.lock();
        try {
            return action.get();
        } finally {
            lock.unlock();
        }
    }

    /** Each change begins the pause again. */
    private void change(Runnable action) {
        boolean needsWatcher =
                locked(() -> {
                    action.run();
                    news++;
                    changed.signalAll();
                    boolean isMissing = !hasWatcher && isPausing();
                    hasWatcher |= isMissing;
                    return isMissing;
                });
        if (needsWatcher) {
            executor.execute(this::watch);
        }
    }

    private boolean isPausing() {
        return canEnd() && !isEnding && !isSuspended && !isClosed;
    }

    private void watch() {
        while (locked(() -> hasWatcher = isPausing())) {
            long seen = locked(() -> news);
            BooleanSupplier hasNews = () -> news != seen;
            if (awaitUntil(hasNews, SETTLE)) {
                continue;
            }
            linger(hasNews);
            // A branch whose outcome has arrived is about to continue.
            end(() ->
                    news == seen
                            && isPausing()
                            && waits.values().stream().noneMatch(FutureTask::isDone));
        }
    }

    /** Returns when the run may end, or there is news. */
    private void linger(BooleanSupplier hasNews) {
        List<Wait> given = locked(() -> List.copyOf(waits.keySet()));
        boolean hasQuestion = Wait.firstQuestion(given) != null;
        boolean isInAHurry = isUrgent || hasQuestion || ending.isInAHurry();
        Duration busyMax = hasQuestion || linger.isZero() ? BUSY_IN_A_HURRY : BUSY_MAX;
        // The signal of a side branch may never come, while the function waits for the IO of a
        // library.
        boolean mayHang =
                !hasQuestion
                        && !linger.isZero()
                        && given.stream()
                                .allMatch(wait ->
                                        !wait.signal.isEmpty() && !function.runsIn(wait.branch));
        long startNs = System.nanoTime();
        long activeNs = startNs;
        while (!isUrgent) {
            Activity activity = run.dispatcher.activity(given);
            activity = mayHang && activity == Activity.UNKNOWN ? Activity.BUSY : activity;
            long nowNs = System.nanoTime();
            if (activity == Activity.BUSY && nowNs - startNs >= BUSY_IN_A_HURRY.toNanos()) {
                onLongBusy();
            }
            if (activity == Activity.BUSY && nowNs - startNs >= busyMax.toNanos()) {
                Connection.log(
                        "a task waits, but its function may still be busy: use a step, or `first`",
                        null);
                return;
            }
            if (activity == Activity.BUSY || activity == Activity.REPLAYING) {
                activeNs = nowNs;
            } else if (nowNs - activeNs >= linger.minus(SETTLE).toNanos()
                    || (isInAHurry && activity == Activity.BLOCKED)) {
                return;
            }
            if (awaitUntil(hasNews, SETTLE)) {
                return;
            }
        }
    }

    /** The function may only seem busy, so it must hold up neither a shutdown nor other tasks. */
    private void onLongBusy() {
        if (run.link.place.isDraining()) {
            becomeUrgent();
        } else if (run.link.place.yieldsPlace()) {
            run.task.giveUpPlace();
        }
    }

    /** Returns false if the condition is not true within this time. */
    private boolean awaitUntil(BooleanSupplier condition, Duration time) {
        long remainingNs = time.toNanos();
        lock.lock();
        try {
            while (!condition.getAsBoolean() && remainingNs > 0) {
                remainingNs = changed.awaitNanos(remainingNs);
            }
            return condition.getAsBoolean();
        } catch (InterruptedException interrupt) {
            throw Event.interrupted();
        } finally {
            lock.unlock();
        }
    }

    private void end(BooleanSupplier isDue) {
        List<Wait> given =
                locked(() -> {
                    awaitHandOver();
                    isEnding = !isSuspended && !isClosed && isDue.getAsBoolean();
                    return isEnding ? List.copyOf(waits.keySet()) : null;
                });
        if (given == null) {
            return;
        }
        try {
            ending.handOver(given);
            locked(this::onSuspended);
        } catch (RuntimeException failure) {
            locked(() -> onRefused(given, failure));
        } finally {
            change(() -> isEnding = false);
        }
    }

    private Void onSuspended() {
        isSuspended = true;
        boolean isTold = waits.keySet().stream().anyMatch(wait -> function.runsIn(wait.branch));
        if (isDurable && !isTold) {
            function.interrupt();
        }
        cancelOutcomes();
        return null;
    }

    private Void onRefused(List<Wait> given, RuntimeException failure) {
        Wait question = Wait.firstQuestion(given);
        for (Wait wait : question == null ? given : List.of(question)) {
            wait.failure = failure;
            waits.get(wait).cancel(true);
        }
        return null;
    }

    private void cancelOutcomes() {
        waits.values().forEach(outcome -> outcome.cancel(true));
        run.dispatcher.wakeAll();
    }

    // --- For the worker
    // ---------------------------------------------------------------------------------------------

    /**
     * The function has ended. Begins nothing new, and gives the steps that still run this time to
     * end.
     */
    void finish(Duration time) {
        close();
        change(this::awaitHandOver);
        BooleanSupplier cleanupMayBegin = () -> run.cleanups.isEmpty() || stepCount == 0;
        awaitUntil(() -> isStopped || (workCount == 0 && cleanupMayBegin.getAsBoolean()), time);
    }

    /** Ends the branches that wait. */
    void close() {
        change(() -> {
            isClosed = true;
            cancelOutcomes();
        });
    }

    /** The lease has ended, so nothing can be stored any more. */
    void stop() {
        close();
        change(() -> isStopped = true);
    }
}
