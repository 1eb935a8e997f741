package mq9;

import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.FutureTask;

/**
 * One call of the function of the program, with the threads that it has got from {@link
 * RunningTask#executor}.
 */
final class FunctionCall {
    final long createdNs = System.nanoTime();
    private final FutureTask<Void> call;
    private final Set<Thread> branches = ConcurrentHashMap.newKeySet();
    private volatile Thread thread;
    private boolean
            isOver; // the monitor protects it, so that no interrupt reaches a thread after its
    // branch
    private Object result;
    private Throwable failure;

    FunctionCall(Callable<Object> function) {
        Runnable body =
                () -> {
                    try {
                        result = function.call();
                    } catch (Throwable thrown) { // an ExecutionException would call its toString
                        failure = thrown;
                    }
                };
        call = new FutureTask<>(body, null);
    }

    /** Runs the function in this thread. */
    void run() {
        thread = Thread.currentThread();
        call.run();
        Thread.interrupted(); // the interrupt was for the function
    }

    Object result() {
        return result;
    }

    /** What the function has thrown, or null. */
    Throwable failure() {
        return failure;
    }

    boolean runsIn(Thread other) {
        return thread == other;
    }

    Thread thread() {
        return thread;
    }

    void startBranch(Executor executor, Runnable branch) {
        executor.execute(() -> {
            onBranchStarted();
            try {
                branch.run();
            } catch (Waits.Suspended | Block.Canceled ended) {
                // The thread must not print the end of a run as an uncaught error.
            } finally {
                onBranchEnded();
            }
        });
    }

    /** A late branch runs too, because its future would otherwise never complete. */
    private synchronized void onBranchStarted() {
        branches.add(Thread.currentThread());
        if (isOver) {
            Thread.currentThread().interrupt();
        }
    }

    private synchronized void onBranchEnded() {
        branches.remove(Thread.currentThread());
        Thread.interrupted();
    }

    /** Interrupts the function if it still runs, and its branches. */
    synchronized void interrupt() {
        isOver = true;
        call.cancel(true);
        branches.forEach(Thread::interrupt);
    }
}
