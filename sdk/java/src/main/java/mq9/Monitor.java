package mq9;

import java.time.Duration;
import java.util.HashSet;
import java.util.Set;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;

/**
 * The lock of a form, and the waiting for its state. Nobody calls the {@link Dispatcher} inside it.
 *
 * <p>The run knows exactly whether a thread waits here. So it can be suspended meanwhile, and no
 * outcome overtakes a thread that a change has woken.
 */
final class Monitor {
    private final Run run;
    private final ReentrantLock lock = new ReentrantLock();
    private final Condition changed = lock.newCondition();
    private final Set<Branches.Branch> waiting = new HashSet<>();

    Monitor(Run run) {
        this.run = run;
    }

    <T> T read(Supplier<T> query) {
        lock.lock();
        try {
            return query.get();
        } finally {
            lock.unlock();
        }
    }

    void change(Runnable action) {
        lock.lock();
        try {
            action.run();
            waiting.forEach(branch -> branch.join = Branches.Join.WOKEN);
            changed.signalAll();
        } finally {
            lock.unlock();
        }
    }

    /** An interrupt ends this with the end of the run, or else with a CancellationException. */
    void await(BooleanSupplier condition) {
        await(condition, Task.NO_LIMIT);
    }

    /** Waits for the condition, but at most for this time. */
    void await(BooleanSupplier condition, Duration limit) {
        try {
            awaitInterruptibly(condition, limit.toNanos());
        } catch (InterruptedException interrupt) {
            run.waits.enter();
            throw Event.interrupted();
        }
    }

    private void awaitInterruptibly(BooleanSupplier condition, long limitNs)
            throws InterruptedException {
        Branches.Branch branch =
                Decisions.canRecord(run) ? run.branches.current() : new Branches.Branch(false);
        lock.lock();
        waiting.add(branch);
        try {
            for (long leftNs = limitNs; leftNs > 0 && !condition.getAsBoolean(); ) {
                branch.join = Branches.Join.WAITING;
                leftNs = changed.awaitNanos(leftNs);
            }
        } finally {
            waiting.remove(branch);
            branch.onJoined();
            lock.unlock();
        }
    }
}
