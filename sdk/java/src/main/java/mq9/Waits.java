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
 * <p>A function can have branches: threads that run at the same time. Each one either works, for example in a step, or waits.
 * What a branch does between these calls is invisible. So the run ends only after a pause in which no work or wait has begun or
 * ended.
 */
final class Waits {
    static final Duration SETTLE = Duration.ofMillis(20); // enough for a branch to get from one step to the next
    static final Duration LINGER = Duration.ofSeconds(1); // a shorter wait costs less than a new run
    // A minute for other branches. Their steps could wait for the branch that lets them pass.
    private static final int PAUSES_MAX = 3000;

    /** The task waits in the broker, and this run ends. Not an Exception, so that no framework catches it. */
    static final class Suspended extends Error {
        private static final long serialVersionUID = 1;

        Suspended() {
            super("mq9: the task waits, and the function runs again afterwards", null, false, false);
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
    private final FunctionCall function;
    private final Executor executor;
    private final Duration linger;
    private final ReentrantLock lock = new ReentrantLock(); // protects the next fields
    private final Condition changed = lock.newCondition();
    private final Map<Wait, FutureTask<?>> waits = new LinkedHashMap<>(); // with their outcomes
    private int workCount;
    private int patientCount; // the part of this work that is in letOthersPass
    private int quietCount; // how often only such work was left
    private long news; // counts the changes
    private boolean hasWatcher;
    private boolean isEnding; // the broker is getting the waits
    private boolean isClosed;
    private boolean isStopped;
    private volatile boolean isDurable;
    private volatile boolean isSuspended;

    Waits(Ending ending, FunctionCall function, TaskLink link) {
        this.ending = ending;
        this.function = function;
        this.executor = link.executor;
        this.linger = link.place.linger();
    }

    boolean isSuspended() {
        return isSuspended;
    }

    /** Only a question ends a run that is not durable. */
    boolean isDurable() {
        return isDurable;
    }

    void becomeDurable() {
        if (!isDurable) {
            change(() -> isDurable = true);
        }
    }

    /** Whether the run ends unless something happens soon. */
    boolean canEnd() {
        return locked(() -> isDurable && !waits.isEmpty() && workCount == 0);
    }

    // --- For the branches -------------------------------------------------------------------------------------------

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
        return counted(this::enter, work);
    }

    /** The same for work without a result. */
    void run(Runnable work) {
        work(withoutResult(work));
    }

    /** The same for storing what has been done, which is also possible while the worker finishes a failed run. */
    void complete(Runnable work) {
        counted(this::throwIfSuspended, withoutResult(work));
    }

    /** Waits until the other branches have had no work for a pause. All branches that do this continue together. */
    void letOthersPass(BooleanSupplier isNeeded) {
        run(() -> {
            change(() -> patientCount++);
            try {
                pauseUntilQuiet(isNeeded);
            } finally {
                change(() -> patientCount--);
            }
        });
    }

    private void pauseUntilQuiet(BooleanSupplier isNeeded) {
        int known = locked(() -> quietCount);
        boolean wasQuiet = false;
        for (int pauses = 0;
                pauses < PAUSES_MAX && locked(() -> quietCount == known) && isNeeded.getAsBoolean();
                pauses++) {
            boolean isQuiet = locked(() -> workCount == patientCount);
            if (isQuiet && wasQuiet) {
                change(() -> quietCount = Math.max(quietCount, known + 1));
            } else {
                Event.sleep(SETTLE);
            }
            wasQuiet = isQuiet;
        }
    }

    static Supplier<Void> withoutResult(Runnable work) {
        return () -> {
            work.run();
            return null;
        };
    }

    private <T> T counted(Runnable check, Supplier<T> work) {
        change(() -> {
            check.run();
            workCount++;
        });
        try {
            return work.get();
        } finally {
            change(() -> workCount--);
        }
    }

    /** Returns the outcome if it arrives while the run lasts. The thread of the branch waits for it, until an interrupt. */
    <T> T await(Wait wait, Supplier<T> outcome) {
        FutureTask<T> future = new FutureTask<>(outcome::get);
        change(() -> {
            enter();
            waits.put(wait, future);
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
        return outcomeOf(future);
    }

    /** Waits for the end of the run, which it throws. */
    <T> T awaitEnd(Wait wait) {
        return await(wait, () -> {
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

    // --- The pause --------------------------------------------------------------------------------------------------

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
        boolean needsWatcher = locked(() -> {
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
            boolean hasQuestion = locked(() -> Wait.firstQuestion(List.copyOf(waits.keySet())) != null);
            if (!hasQuestion && !ending.isInAHurry()) {
                awaitUntil(hasNews, linger.minus(SETTLE));
            }
            // A branch whose outcome has arrived is about to continue.
            end(() -> news == seen && isPausing() && waits.values().stream().noneMatch(FutureTask::isDone));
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
        List<Wait> given = locked(() -> {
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
    }

    // --- For the worker ---------------------------------------------------------------------------------------------

    /** The function has ended. Begins nothing new, and gives the steps that still run this time to end. */
    void finish(Duration time) {
        close();
        change(this::awaitHandOver);
        awaitUntil(() -> workCount == 0 || isStopped, time);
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
