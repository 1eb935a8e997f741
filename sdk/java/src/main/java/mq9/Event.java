package mq9;

import java.time.Duration;
import java.util.concurrent.CancellationException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.ReentrantLock;

/**
 * Something that happens, and that threads can wait for. An interrupt ends a wait with a
 * CancellationException.
 */
final class Event {
    private final ReentrantLock lock = new ReentrantLock();
    private final Condition changed = lock.newCondition();
    private volatile boolean isSet;

    void set() {
        change(true);
    }

    void clear() {
        change(false);
    }

    private void change(boolean value) {
        if (isSet == value) {
            return;
        }
        lock.lock();
        try {
            isSet = value;
            changed.signalAll();
        } finally {
            lock.unlock();
        }
    }

    boolean isSet() {
        return isSet;
    }

    void await() {
        while (!await(Duration.ofDays(1))) {
            // A day has passed.
        }
    }

    /** Returns false if the event has not happened within this time. */
    boolean await(Duration time) {
        long remaining = time.toNanos();
        lock.lock();
        try {
            while (!isSet && remaining > 0) {
                remaining = changed.awaitNanos(remaining);
            }
            return isSet;
        } catch (InterruptedException interrupt) {
            throw interrupted();
        } finally {
            lock.unlock();
        }
    }

    static void sleep(Duration time) {
        try {
            TimeUnit.NANOSECONDS.sleep(time.toNanos());
        } catch (InterruptedException interrupt) {
            throw interrupted();
        }
    }

    static CancellationException interrupted() {
        Thread.currentThread()
                .interrupt(); // the caller may wait again, and must then stop at once too
        return new CancellationException("the thread was interrupted");
    }
}
