package mq9;

import java.time.Duration;
import java.time.Instant;
import java.util.Map;
import java.util.concurrent.TimeoutException;
import java.util.function.Supplier;

/**
 * A durable timeout: a sleep that runs beside a block, and cancels it when the sleep ends.
 *
 * <p>The end of a sleep is an outcome, so each replay cancels the block at the same point of the
 * journal. If the block ends first, it cancels the sleep, and the journal records that too. The
 * timeout has expired only if it has canceled a call, or if the block defers its task: how long
 * other code takes differs between runs.
 */
final class Timeout {
    private final Run run;
    private final String name;
    private final Monitor monitor; // protects the next fields
    private OpenCall sleep; // null until the timer has made its call
    private boolean hasTimerEnded;
    private RuntimeException timerFailure; // or null

    Timeout(Run run, String name) {
        Decisions.checkFormName(name, "timeout");
        this.run = run;
        this.name = name;
        this.monitor = new Monitor(run);
    }

    <T> T after(Duration duration, StepFunction<T, ?> code) {
        long durationMs = checkedMs(duration);
        return limit(() -> Decisions.synchronizedClockMs(run) + durationMs, code);
    }

    <T> T at(Instant deadline, StepFunction<T, ?> code) {
        Instant now = Instant.ofEpochMilli(Decisions.clockMs(run));
        if (deadline.isAfter(now)) {
            checkedMs(Duration.between(now, deadline));
        }
        return limit(
                () -> deadline.isAfter(Instant.EPOCH) ? Math.max(deadline.toEpochMilli(), 1) : 1L,
                code);
    }

    /** The remainder of an earlier deadline can be negative. */
    private long checkedMs(Duration duration) {
        return run.link.ownCall(() ->
                Sleeps.checkedMs(duration.isNegative() ? Duration.ZERO : duration, "a timeout"));
    }

    private <T> T limit(Supplier<Long> deadlineMs, StepFunction<T, ?> code) {
        if (!Decisions.canRecord(run)) {
            return limitWithoutRows(deadlineMs.get(), code);
        }
        Fields start =
                Fields.of(
                        Decisions.decide(
                                run,
                                name + Decisions.START,
                                id -> Map.of("id", id, "deadline_ms", deadlineMs.get())));
        Branches.Branch branch = run.branches.current();
        Block body = new Block(run, branch.block);
        body.deadlineMs = start.number("deadline_ms");
        Block timer = startTimer(body, branch.scope.child(start.text("id") + ".timer"));
        T result = null;
        Throwable deferral = null; // a RetryLater, or an exception of the JDK around one
        run.openForms.incrementAndGet();
        try {
            monitor.await(() -> sleep != null || hasTimerEnded); // its call precedes all others
            result = branch.inBlock(body, start.text("id"), code);
        } catch (Throwable failure) {
            boolean isCancellation =
                    Failures.chain(failure).stream().anyMatch(Block.Canceled.class::isInstance);
            if (Failures.unwrapped(failure) instanceof RetryLater later) {
                deferral = failure;
                limitDeferral(later, body.deadlineMs);
            } else if (!isCancellation || !body.hasCanceledACall) {
                throw failure;
            }
        } finally {
            run.openForms.decrementAndGet();
            stopTimer(timer);
            body.end();
        }
        if (deferral != null && !body.isCanceled) {
            throw Failures.<RuntimeException>rethrow(deferral);
        }
        if (deferral != null || body.hasCanceledACall) {
            RuntimeException refusal = monitor.read(() -> timerFailure);
            throw refusal == null ? run.link.asFinal(new TimeoutExpiredException(name)) : refusal;
        }
        return result;
    }

    /**
     * Keeps a deferral that leaves the block from postponing the timeout.
     *
     * <p>Before the deadline, the worker shortens its pause. After it, this waits for the timer,
     * because code that throws at once would outrun the timer in every run.
     */
    private void limitDeferral(RetryLater deferral, long deadlineMs) {
        OpenCall opened = monitor.read(() -> sleep);
        if (opened == null || run.dispatcher.with(replay -> wasLeftInTime(replay, opened.call))) {
            return;
        }
        long remainingMs = deadlineMs - Decisions.clockMs(run);
        if (remainingMs > 0) {
            run.link.limitDeferral(deferral, Duration.ofMillis(remainingMs));
        } else {
            monitor.await(() -> hasTimerEnded);
        }
    }

    /** Whether an earlier run has continued after the block. */
    private static boolean wasLeftInTime(Replay replay, Call timer) {
        return replay.isBehind() || (timer.record != null && timer.record.dropped != null);
    }

    private Block startTimer(Block body, ScopePath scope) {
        Block timer = new Block(run, body.outer);
        timer.isTimer = true;
        timer.onCall = opened -> monitor.change(() -> sleep = opened);
        timer.onDelivery = () -> run.dispatcher.cancel(body, 0);
        run.startThread(timer, scope, () -> runTimer(body));
        return timer;
    }

    private void runTimer(Block body) {
        try {
            run.link.ownCall(
                    Waits.withoutResult(() -> Sleeps.untilDeadline(run, name, body.deadlineMs)));
        } catch (RuntimeException failure) { // the block must not continue without a timer
            if (!run.waits.isOver()) {
                monitor.change(() -> timerFailure = failure);
                run.dispatcher.apply(any -> run.dispatcher.cancel(body, 0));
            }
        } finally {
            monitor.change(() -> hasTimerEnded = true);
        }
    }

    /** The block has ended. An expiry that an earlier run has recorded keeps its turn. */
    private void stopTimer(Block timer) {
        if (run.waits.isOver()) {
            return;
        }
        OpenCall opened = monitor.read(() -> sleep);
        boolean isInterrupted = Thread.currentThread().isInterrupted();
        boolean isRecorded =
                opened != null && !opened.isNew && run.dispatcher.hasOutcome(opened.call);
        if (!isRecorded || isInterrupted) {
            run.dispatcher.apply(
                    any -> run.dispatcher.cancel(timer, Run.ageMs(run.function.createdNs)));
        }
        if (isInterrupted) {
            return;
        }
        monitor.await(() -> hasTimerEnded);
        if (opened != null
                && opened.isNew
                && opened.isCanceled
                && opened.call.record.ended != null) {
            // The block has won against a stored expiry. Store this before the function acts on it.
            run.dispatcher.holding(Waits.withoutResult(run::flush));
        }
    }

    /** Nothing is replayed here, so the code gets a thread that can be interrupted anywhere. */
    private <T> T limitWithoutRows(long deadlineMs, StepFunction<T, ?> code) {
        Scope scope = new Scope(run.task, run.step());
        try {
            return Parallel.callWithin(
                    run.link.executor,
                    Duration.ofMillis(deadlineMs - Decisions.clockMs(run)),
                    () -> scope.call(() -> Failures.call(code)));
        } catch (TimeoutException late) {
            throw new TimeoutExpiredException(name);
        }
    }
}
