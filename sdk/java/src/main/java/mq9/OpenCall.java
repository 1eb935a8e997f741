package mq9;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Semaphore;
import java.util.function.BooleanSupplier;
import java.util.function.Function;
import mq9.RowWriter.Write;

/** One call, in the thread that has made it. */
final class OpenCall {
    final Call call;
    final Branches.Branch branch;
    final Block block; // the innermost one around it, or null
    volatile boolean isCanceled; // by a form
    private final Thread thread = Thread.currentThread();
    volatile boolean isNew; // the journal has no outcome, and the work may begin
    volatile boolean isDelivered;
    volatile Throwable refusal; // of the row with its outcome
    volatile int raceSize; // it waits for the first of so many futures
    private final Run run;
    private final Dispatcher dispatcher;
    private final Semaphore news = new Semaphore(0);
    private volatile Long returnedNs;
    private final long calledMs = System.currentTimeMillis();

    OpenCall(Run run, Call call) {
        this.run = run;
        this.call = call;
        this.dispatcher = run.dispatcher;
        this.branch = run.branches.current();
        this.block = branch.block;
    }

    /**
     * The body reads the outcome, or makes it if the call is new. Its result or exception then
     * waits for its turn.
     */
    <T> T perform(Function<OpenCall, T> body) {
        run.waits.run(() -> dispatcher.add(this));
        boolean isInterrupted = false;
        try {
            awaitUntil(() -> isNew || isDelivered || dispatcher.hasOutcome(call));
            return inTurn(body);
        } catch (Throwable failure) {
            isInterrupted = Failures.isInterrupt(failure);
            if (isDelivered && call.hasError()) {
                run.ending.onThrown(call, failure);
            }
            throw failure;
        } finally {
            returnedNs = System.nanoTime();
            dispatcher.remove(this, isInterrupted);
            if (isCanceled) { // this replaces whatever the interrupt has caused
                Thread.interrupted();
                run.waits.enter();
                throwIfCanceled();
            }
        }
    }

    /** Inside the lock of the dispatcher. The interrupt ends a step or a wait. */
    void cancel() {
        isCanceled = true;
        thread.interrupt();
        wake();
    }

    void throwIfCanceled() {
        if (isCanceled) {
            throw new Block.Canceled();
        }
    }

    private <T> T inTurn(Function<OpenCall, T> body) {
        try {
            return body.apply(this);
        } catch (Mq9Exception failure) {
            String missingKey = run.link.keyReason(failure);
            if (missingKey == null || call.hasError()) {
                throw failure;
            }
            // The function could take this failure for the outcome of the call.
            run.link.missingKey = missingKey;
            run.becomeDurable();
            return pauseForType(missingKey);
        } finally {
            if (dispatcher.hasOutcome(call)) {
                awaitUntil(() -> isDelivered);
            }
        }
    }

    /**
     * An interrupt cancels only a call without an outcome. So it has the same effect in each run.
     */
    void awaitUntil(BooleanSupplier isDue) {
        boolean isInterrupted = false;
        try {
            for (checkRun(); !isDue.getAsBoolean(); checkRun()) {
                try {
                    news.acquire();
                } catch (InterruptedException interrupt) {
                    isInterrupted = true;
                    checkRun();
                    if (dispatcher.mayCancel(this)) {
                        throw Event.interrupted();
                    }
                }
            }
        } finally {
            if (isInterrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    private void checkRun() {
        throwIfCanceled();
        if (refusal != null) {
            throw Failures.<RuntimeException>rethrow(refusal);
        }
        run.enter();
    }

    /** Whether this is the sleep of a timeout. */
    boolean isTimer() {
        return block != null && block.isTimer;
    }

    void wake() {
        news.release();
    }

    /**
     * Whether the program itself has put the other call first: its thread is this one, or an
     * earlier thread of the same parent that had returned before this one was started.
     */
    boolean comesAfter(OpenCall earlier) {
        if (earlier.returnedNs == null) {
            return false;
        }
        boolean isLaterSibling =
                !branch.isForeign
                        && branch.parent == earlier.branch.parent
                        && branch.startedNs - earlier.returnedNs > 0;
        return earlier.branch == branch || isLaterSibling;
    }

    // --- For the body
    // -----------------------------------------------------------------------------------------------

    Row.Label label() {
        return call.record.label();
    }

    /** The rows that all runs have written for the call. */
    List<Row> rows() {
        return call.record.rows;
    }

    /** Returns the last row of the call, or null if it has none. */
    Row lastRow() {
        return call.record.lastRow();
    }

    Fields value() {
        return run.value(lastRow());
    }

    /** Stores a row that is not the outcome. */
    void note(Row row, Map<String, Long> times) {
        dispatcher.note(this, new Write(row, times, List.of())).await();
    }

    /** Sets the outcome. The row can be null. */
    void end(Row row) {
        end(row == null ? null : new Write(row), false);
    }

    /** {@code isFinal}: the outcome is an error, and only a retry of the task repeats the call. */
    void end(Write write, boolean isFinal) {
        dispatcher.end(this, write, isFinal);
    }

    /**
     * Ends the call of a wait that has ended at this time of the broker, perhaps while no run was
     * active.
     */
    void endAt(long timeMs, Row row) {
        dispatcher.endInOrder(this, timeMs, row);
        awaitUntil(() -> dispatcher.hasOutcome(call));
    }

    /** When the call began: in an earlier run if a row shows this, or else in this one. */
    long beganMs() {
        long storedMs = rows().isEmpty() ? 0 : rows().get(0).loadedTimeMs;
        return storedMs == 0 ? calledMs : storedMs;
    }

    /** The wait has not ended yet, so it cannot be earlier than another one. */
    void beginWaiting() {
        dispatcher.stopLooking(this);
    }

    /** This does not return if the run may do nothing new. */
    void beginNewWork() {
        if (run.isCollecting) {
            beginWaiting();
            run.waits.halt();
        }
        if (call.kind.equals(Row.STEP) || call.kind.equals(Row.SLEEP)) {
            yieldToQuestion();
        }
        run.enter();
        run.hasNewWork = true;
    }

    /** A question and its answer pass only between runs, so a busy branch must let the run end. */
    private void yieldToQuestion() {
        Duration age = run.waits.questionAge();
        if (age.compareTo(Waits.QUESTION_MAX) <= 0 || run.link.isSealed()) {
            return;
        }
        beginWaiting();
        Wait wait = new Wait();
        wait.untilMs = run.store.nowMs();
        wait.name = call.name;
        run.waits.await(wait, Waits.withoutResult(() -> Event.sleep(age)));
    }

    /**
     * Prolongs a wait until the run suspends, so that the paused mailbox holds the task back.
     *
     * <p>Beside other calls, the wait could lose a race that it has won.
     */
    void yieldToDeliveryPause(long dueMs) {
        boolean mustYield = run.link.isDeliveryPaused && !run.isCollecting && !isTimer();
        if (!mustYield || dispatcher.hasSeveralOpenCalls()) {
            return;
        }
        beginWaiting();
        Wait wait = new Wait();
        wait.untilMs = dueMs;
        wait.name = call.name;
        Duration length = run.link.place.linger().plus(Waits.SUSPEND_MAX);
        run.waits.await(wait, Waits.withoutResult(() -> Event.sleep(length)));
    }

    /** Returns when the clock of the broker has reached this time. */
    void sleepUntil(long dueMs) {
        Duration remaining = Duration.ofMillis(dueMs - run.store.nowMs());
        if (remaining.isNegative() || remaining.isZero()) {
            return;
        }
        beginNewWork();
        beginWaiting();
        if (remaining.compareTo(run.link.place.linger()) <= 0) {
            run.waits.run(() -> Event.sleep(remaining));
            return;
        }
        Wait wait = new Wait();
        wait.untilMs = dueMs;
        wait.isTimer = isTimer();
        wait.name = call.name;
        run.waits.await(wait, Waits.withoutResult(() -> Event.sleep(remaining)));
    }

    /** The exception that an outcome stands for. If its class is gone, the task pauses. */
    Throwable restore(Fields exception) {
        try {
            return StoredException.restore(exception, run.task.loader);
        } catch (StoredException.ClassGone gone) {
            return pauseForType(gone.getMessage());
        }
    }

    /** The present code cannot read the stored outcome. This does not return. */
    <T> T pauseForType(String problem) {
        run.locate(call);
        dispatcher.stop(new Mismatch(Mismatch.Code.TYPE, call.record, call, problem));
        return run.waits.halt();
    }
}
