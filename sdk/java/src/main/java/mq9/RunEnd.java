package mq9;

import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.NoSuchElementException;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import mq9.Mq9Exception.TaskFailed;

/** What the end of a function means for its journal: a pause, or calls that run again. */
final class RunEnd {
    private static final List<Class<?>> BUGS =
            List.of(
                    NullPointerException.class,
                    ClassCastException.class,
                    IllegalArgumentException.class,
                    IndexOutOfBoundsException.class,
                    NoSuchElementException.class,
                    ArithmeticException.class,
                    UnsupportedOperationException.class,
                    AssertionError.class,
                    LinkageError.class);

    /** The run is over, but the worker must still return its message. */
    volatile RetryLater release;

    volatile boolean isPaused;
    private final Run run;
    private final Map<Throwable, List<Call>> thrown =
            Collections.synchronizedMap(new IdentityHashMap<>());

    private final Set<RetryLater> deferralsOfSteps = ConcurrentHashMap.newKeySet();

    RunEnd(Run run) {
        this.run = run;
    }

    void onThrown(Call call, Throwable failure) {
        thrown.put(failure, List.of(call));
    }

    /** The exception also stands for the error of this call, and for these other exceptions. */
    void addCauses(Throwable failure, Call call, List<Throwable> others) {
        Set<Call> calls = new LinkedHashSet<>(callsBehind(failure));
        calls.add(call);
        others.forEach(other -> calls.addAll(callsBehind(other)));
        thrown.put(failure, List.copyOf(calls));
    }

    void onStepDeferred(RetryLater deferral) {
        deferralsOfSteps.add(deferral);
    }

    void onSaved() {
        thrown.clear();
    }

    private List<Call> callsBehind(Throwable failure) {
        return Failures.chain(failure).stream()
                .map(thrown::get)
                .filter(Objects::nonNull)
                .flatMap(List::stream)
                .toList();
    }

    /**
     * Why the task pauses although its function has ended, or null. The failure is null if the
     * function has returned.
     */
    Mismatch mismatch(Throwable failure) {
        if (failure == null) {
            run.dispatcher.apply(Replay::complete);
        }
        if (failure == null || run.dispatcher.mismatch() != null) {
            return run.dispatcher.mismatch();
        }
        return run.dispatcher.with(replay -> {
            boolean isNew =
                    !run.hasNewWork
                            && replay.isBehind()
                            && (run.task.isChecking() || blamesRelease(replay, failure));
            return isNew
                    ? new Mismatch(
                            Mismatch.Code.RAISED, replay.missing(), null, Wire.describe(failure))
                    : null;
        });
    }

    /** Another error can come from IO outside steps, and pass. */
    private boolean blamesRelease(Replay replay, Throwable failure) {
        Workplace.Release own = run.link.place.release();
        boolean isSuspect = own.isStrict() || !own.version().equals(replay.journal.version);
        for (Throwable each : Failures.chain(failure)) {
            boolean isInvalid =
                    each instanceof Mq9Exception error && error.code().equals("INVALID_REQUEST");
            boolean isBug =
                    isInvalid
                            || run.link.isFinal(each)
                            || BUGS.stream().anyMatch(bug -> bug.isInstance(each));
            if (isBug || (isSuspect && each instanceof TaskFailed)) {
                return true;
            }
        }
        return !callsBehind(failure).isEmpty() && replay.missing() != null;
    }

    /**
     * Lets the calls run again whose errors have ended the attempt. Returns what the worker
     * reports.
     */
    Throwable recordFailure(Throwable failure) {
        List<Call> causes = callsBehind(failure);
        Throwable reason = Failures.unwrapped(failure);
        boolean defers = reason instanceof RetryLater && !deferralsOfSteps.contains(reason);
        Set<Call> again = run.dispatcher.with(replay -> replay.fail(causes, defers));
        run.dispatcher
                .with(replay -> replay.retryNotice(again, defers, run.link.current.attempt()))
                .ifPresent(each -> run.dispatcher.warn(each.name(), each.code(), each.text()));
        run.flush();
        boolean hasOwnMeaning = reason instanceof TaskFailed || reason instanceof RetryLater;
        boolean mayDiffer =
                causes.isEmpty()
                        || !Collections.disjoint(causes, again)
                        || run.dispatcher.with(Replay::missing) != null;
        if (hasOwnMeaning || mayDiffer) {
            return failure;
        }
        Call call = causes.get(0);
        String advice =
                call.kind.equals(Row.STEP) ? "give the step `attempts`" : "call it in a loop";
        // The advice must fit into a reason.
        String text =
                "%.200s".formatted(Wire.describe(reason))
                        + "; the function has reacted to this error of \""
                        + call.name
                        + "\", so it is final. To retry before `catch` or `finally`, "
                        + advice;
        return new TaskFailed(text).raisedIf(true).initCause(failure);
    }

    void pause(Mismatch mismatch) {
        if (run.link.missingKey != null) { // a worker of the same version can have the key
            release = MissingKeys.deferral(run.link.current, run.link.missingKey);
            isPaused = true;
            return;
        }
        Connection.log(
                "a task of " + run.link.address() + " is paused: " + mismatch.summary(), null);
        Map<String, String> fields = mismatch.pauseFields(run.link.isSealed());
        run.link.sendUpdate(Map.of("pause", fields, "raised", false), Map.of());
        isPaused = true;
    }
}
