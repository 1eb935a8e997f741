package mq9;

import java.lang.reflect.Type;
import java.math.BigDecimal;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.stream.LongStream;
import mq9.Mq9Exception.TaskFailed;
import mq9.Row.Call;

/**
 * Runs one step: it returns the stored result, or calls the function of the step and stores its result.
 *
 * <pre>
 * the function of the step    row        then
 * returns a value             step       the caller gets the value, as JSON and its type make it
 * throws TaskFailed           failure    the caller gets it, also in later runs
 * throws RetryLater           -          the caller gets it
 * throws another exception    failure    with attempts: a pause and the next try, and after the last one TaskFailed.
 *                                        Without: the caller gets it, and the next run tries again
 * </pre>
 */
final class Step {
    private static final long LAST_TRY = 1; // `ref` of a failure
    private static final String NESTED_KEYS = "nested_keys"; // in the value of a failure
    /** Those of the attempts of an agent. */
    private static final List<Duration> RETRY_DELAYS =
            LongStream.of(1, 2, 5, 10, 30, 60).mapToObj(Duration::ofSeconds).toList();

    /**
     * One call of a step, as the program has written it.
     *
     * @param attempts 0 if the step has no retries of its own
     * @param timeout zero if it has no limit
     */
    record Plan(
            String name,
            StepFunction<?, ?> function,
            byte[] input,
            int attempts,
            List<Duration> delays,
            Duration timeout) {
        /** Throws INVALID_REQUEST. */
        static Plan of(String call, String name, StepOptions options, StepFunction<?, ?> function) {
            History.checkName(name, call);
            Map<String, Object> fields = options.fields;
            if (options.get("attempts", 1) < 1) {
                throw Mq9Exception.invalidRequest("`attempts` of a step must be at least 1");
            }
            if (fields.containsKey("retry_delay") && !fields.containsKey("attempts")) {
                throw Mq9Exception.invalidRequest("`retryDelay` of a step needs `attempts`");
            }
            List<Duration> delays = options.get("retry_delay", RETRY_DELAYS);
            delays.forEach(pause -> Sleeps.checkedMs(pause, "`retryDelay`"));
            long timeoutMs = Sleeps.checkedMs(options.get("timeout", Duration.ZERO), "`timeout`");
            byte[] input = fields.containsKey("input") ? History.input(fields.get("input")) : History.NO_INPUT;
            return new Plan(name, function, input, options.get("attempts", 0), delays, Duration.ofMillis(timeoutMs));
        }

        /** The pause after so many failed tries. */
        Duration delay(int failures) {
            return delays.get(Math.min(failures, delays.size()) - 1);
        }
    }

    private final Run run;
    private final Plan plan;
    private boolean sharesKey; // see Scope.Try

    Step(Run run, Plan plan) {
        this.run = run;
        this.plan = plan;
    }

    /** Throws the exceptions of the function unchanged, also checked ones. */
    <T> T result(Type type) {
        boolean hasRows = run.link.hasTask() && run.step() == null;
        Fields value = new Fields(hasRows ? storedValue() : tryWithoutRows());
        try {
            return Json.as(Row.resultIn(value), type, run.link.isSealed());
        } catch (Mq9Exception.RequestError invalid) {
            throw new TaskFailed("the result of the step " + plan.name + " does not have its type: " + invalid.text());
        }
    }

    private Map<String, Object> storedValue() {
        run.waits.becomeDurable();
        Call call = run.history.call(Row.STEP, plan.name, plan.input);
        run.waits.enter();
        Row row = run.history.take(Row.STEP, call);
        List<Row> failures = run.history.takeAll(Row.FAILURE, call, row);
        if (row == null) {
            sharesKey = failures.isEmpty()
                    ? run.task.snapshot.hasSharedKeys
                    : !run.value(failures.get(0)).flag(NESTED_KEYS);
            return tryUntilStored(
                    call,
                    failures.stream()
                            .filter(each -> each.number > run.store.retriedAt)
                            .toList());
        }
        Map<String, Object> value = run.value(row).map();
        if (!run.isCollecting && value.get("parts") instanceof List<?> parts) {
            parts.forEach(part -> run.task.output.add(Json.tree(part, "part"), null));
        }
        return value;
    }

    private Map<String, Object> tryUntilStored(Call call, List<Row> failures) {
        Row last = failures.isEmpty() ? null : failures.get(failures.size() - 1);
        if (last != null && last.ref == LAST_TRY) {
            Fields value = run.value(last);
            throw new TaskFailed(value.text("reason"), value.text("state"));
        }
        for (int count = failures.size(); last == null || !last.kind.equals(Row.STEP); count++) {
            int number = count + 1;
            run.sleepUntil(call.name(), last == null ? 0 : last.dueMs);
            run.beginNewWork();
            last = run.waits.work(() -> tryOnce(call, number));
        }
        return last.value;
    }

    /** Calls the function once, and stores its row. Throws the failure unless there is a further try. */
    private Row tryOnce(Call call, int number) {
        Scope.Try step = new Scope.Try(run.stableKey(call), sharesKey);
        long startNs = System.nanoTime();
        Map<String, Object> value;
        try {
            value = callFunction(new Scope(run.task, step));
        } catch (Throwable failure) {
            run.task.output.withdraw(step.output);
            if (!isFailedTry(failure)) {
                throw failure;
            }
            return onFailure(call, number, failure, elapsedMs(startNs));
        }
        List<?> parts = run.task.output.partsOf(step.output);
        if (!parts.isEmpty()) {
            value.put("parts", parts);
        }
        return run.record(
                call.row(Row.STEP, value), Map.of("duration_ms", elapsedMs(startNs)), List.copyOf(step.sends));
    }

    private static long elapsedMs(long startNs) {
        return TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - startNs);
    }

    /** Not if the function was told to stop, or wants the whole task to wait. */
    private boolean isFailedTry(Throwable failure) {
        Throwable reason = Failures.unwrapped(failure);
        boolean isInterrupted =
                reason instanceof InterruptedException || Thread.currentThread().isInterrupted();
        boolean isError = reason instanceof Exception && !(reason instanceof RetryLater);
        return isError && !isInterrupted && !run.link.isStopped();
    }

    private Row onFailure(Call call, int number, Throwable failure, long durationMs) {
        Throwable reason = Failures.unwrapped(failure);
        Row row = call.row(Row.FAILURE, Map.of(NESTED_KEYS, !sharesKey));
        row.error = run.link.isSealed() ? reason.getClass().getName() : Wire.shortReason(Wire.describe(reason));
        TaskFailed last = finalFailure(reason, number);
        if (last == null && plan.attempts != 0) {
            Connection.log("try " + number + " of the step " + call.name() + " has failed: " + row.error, null);
            long delayMs = Wire.millis(plan.delay(number));
            return run.record(row, Map.of("duration_ms", durationMs, "delay_ms", delayMs), List.of());
        }
        if (last != null) {
            row.ref = LAST_TRY;
            row.value = Map.of("reason", Wire.shortReason(last.text()), "state", last.state(), NESTED_KEYS, !sharesKey);
        }
        run.record(row, Map.of("duration_ms", durationMs), List.of());
        throw Failures.<RuntimeException>rethrow(last == null ? failure : last);
    }

    /** What the caller gets if the step has no further try; otherwise null. */
    private TaskFailed finalFailure(Throwable reason, int number) {
        if (reason instanceof TaskFailed failed) {
            return failed;
        }
        if (plan.attempts == 0 || number < plan.attempts) {
            return null;
        }
        TaskFailed last =
                new TaskFailed("the step " + plan.name + " has failed in try " + number + ": " + Wire.describe(reason));
        last.initCause(reason);
        return last;
    }

    /** The step is inside another one, or there is no task. */
    private Map<String, Object> tryWithoutRows() {
        Scope.Try outer = run.step();
        String key = outer == null ? "" : outer.nestedKey(plan.name, plan.input);
        for (int number = 1; ; number++) {
            try {
                return callFunction(new Scope(run.task, outer == null ? null : new Scope.Try(outer, key)));
            } catch (Throwable failure) {
                if (plan.attempts == 0 || !isFailedTry(failure)) {
                    throw failure;
                }
                TaskFailed last = finalFailure(Failures.unwrapped(failure), number);
                if (last != null) {
                    throw last;
                }
            }
            Event.sleep(plan.delay(number));
        }
    }

    /** Returns the value for the row. */
    private Map<String, Object> callFunction(Scope scope) {
        Object result = plan.timeout.isZero() ? scope.call(this::callHere) : callWithLimit(scope);
        try {
            return Row.valueOf(result, "its result");
        } catch (Mq9Exception invalid) { // another try would repeat the work, and return the same kind of value
            throw new TaskFailed("the step " + plan.name + " has ended, but cannot be stored: " + invalid.text());
        }
    }

    private Object callHere() {
        try {
            return plan.function.call();
        } catch (Exception failure) {
            throw Failures.<RuntimeException>rethrow(failure);
        }
    }

    /** An interrupt does not end every call, for example a read from a socket. So the function gets another thread. */
    private Object callWithLimit(Scope scope) {
        FutureTask<Object> call = new FutureTask<>(() -> scope.call(this::callHere));
        run.link.executor.execute(call);
        try {
            return call.get(plan.timeout.toMillis(), TimeUnit.MILLISECONDS);
        } catch (ExecutionException failure) {
            throw Failures.<RuntimeException>rethrow(failure.getCause());
        } catch (InterruptedException interrupt) {
            throw Event.interrupted();
        } catch (TimeoutException late) {
            String seconds = BigDecimal.valueOf(plan.timeout.toMillis(), 3)
                    .stripTrailingZeros()
                    .toPlainString();
            throw new Mq9Exception.RequestTimeout(
                    "TIMEOUT", "the step " + plan.name + " took longer than " + seconds + " s");
        } finally {
            call.cancel(true);
        }
    }
}
