package mq9;

import java.lang.reflect.Type;
import java.math.BigDecimal;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Supplier;
import java.util.stream.LongStream;
import mq9.Mq9Exception.TaskFailed;

/**
 * Runs one step: it returns the stored result, or calls the function of the step and stores its
 * result.
 *
 * <pre>
 * the function of the step    row        then
 * returns a value             step       the caller gets the value, as JSON and its type make it
 * throws TaskFailed           failure    the caller gets it, also in later runs
 * throws RetryLater           -          the caller gets it
 * throws another exception    failure    with attempts: a pause and the next try, and after the last one TaskFailed.
 *                                        Without: the caller gets it. So does a replay, unless it has ended the attempt
 * throws an Error             failure    the caller gets it. With attempts, it counts as a try; without, it has no row
 * </pre>
 */
final class Step {
    /** Release 0.7 has marked a result that has never had its type, and has thrown TaskFailed. */
    private static final String UNFIT = "unfit";

    private static final String UNSTORED = "unstored"; // the code of a warning
    private static final String NESTED_KEYS = "nested_keys"; // in the value of a failure

    /** The pauses between tries, which are those between the attempts of an agent. */
    static final List<Duration> RETRY_DELAYS =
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
            boolean retriesErrors,
            List<Duration> delays,
            Duration timeout) {
        /** Throws INVALID_REQUEST. */
        static Plan of(String call, String name, StepOptions options, StepFunction<?, ?> function) {
            CallNames.checkName(name, call);
            Map<String, Object> fields = options.fields;
            if (options.get("attempts", 1) < 1) {
                throw Mq9Exception.invalidRequest("`attempts` of a step must be at least 1");
            }
            if (fields.containsKey("retry_delay") && !fields.containsKey("attempts")) {
                throw Mq9Exception.invalidRequest("`retryDelay` of a step needs `attempts`");
            }
            boolean retriesErrors = options.get("retry_errors", false);
            if (retriesErrors && !fields.containsKey("attempts")) {
                throw Mq9Exception.invalidRequest("`retryErrors` of a step needs `attempts`");
            }
            List<Duration> delays = options.get("retry_delay", RETRY_DELAYS);
            delays.forEach(pause -> Sleeps.checkedMs(pause, "`retryDelay`"));
            long timeoutMs = Sleeps.checkedMs(options.get("timeout", Duration.ZERO), "`timeout`");
            byte[] input =
                    fields.containsKey("input")
                            ? CallNames.input(fields.get("input"))
                            : CallNames.NO_INPUT;
            return new Plan(
                    name,
                    function,
                    input,
                    options.get("attempts", 0),
                    retriesErrors,
                    delays,
                    Duration.ofMillis(timeoutMs));
        }

        /** The pause after so many failed tries. */
        Duration delay(int failures) {
            return delays.get(Math.min(failures, delays.size()) - 1);
        }
    }

    private final Run run;
    private final Plan plan;
    private final Type type;
    private final StoredResult stored;
    private boolean sharesKey; // see Scope.Try

    Step(Run run, Plan plan, Type type) {
        this.type = type;
        this.stored = new StoredResult(type, run.task.loader, run.link.isSealed());
        this.run = run;
        this.plan = plan;
    }

    /** Throws the exceptions of the function unchanged, also checked ones. */
    <T> T result() {
        if (!run.link.hasTask() || run.step() != null) {
            return withoutRow(tryWithoutRows());
        }
        run.becomeDurable();
        Call call = run.describe(Row.STEP, plan.name, plan.input);
        call.shape = CallNames.shape(run.secret, plan.input);
        call.args = Arguments.of(run.secret, "input", plan.input);
        // A text or a number names an item, for example of a set whose order differs between runs.
        call.isShuffled =
                plan.input.length > 0 && "{[".indexOf(plan.input[0]) < 0 && run.knowsShape(call);
        call.namesItem =
                call.isShuffled
                        && !run.link.place.release().isStrict()
                        && !run.store.mayHaveRowsOfOldInput();
        List<Object> parts = new ArrayList<>();
        T result =
                run.perform(
                        call,
                        opened -> opened.isNew ? tryUntilEnded(opened) : replayed(opened, parts));
        if (!run.isCollecting) {
            parts.forEach(part -> run.task.output.add(Json.tree(part, "part"), null));
        }
        return result;
    }

    private <T> T replayed(OpenCall opened, List<Object> parts) {
        Fields value = opened.value();
        if (opened.lastRow().kind.equals(Row.FAILURE)) {
            Throwable failure = opened.restore(value.object("exception"));
            boolean isOfOtherClient = value.has("reason") && !(failure instanceof TaskFailed);
            throw Failures.<RuntimeException>rethrow(
                    isOfOtherClient
                            ? new TaskFailed(value.text("reason"), value.text("state"))
                                    .raisedIf(true)
                            : failure);
        }
        parts.addAll(value.items("parts", Object.class));
        return read(opened, value);
    }

    private <T> T read(OpenCall opened, Fields value) {
        try {
            return stored.read(value);
        } catch (IllegalArgumentException unfit) {
            String problem =
                    "the result of the step "
                            + plan.name
                            + " does not have its type: "
                            + unfit.getMessage();
            if (value.flag(UNFIT)) {
                throw new TaskFailed(problem).raisedIf(true);
            }
            return opened.pauseForType(problem);
        }
    }

    /** The result passes through JSON as it would with a row, unless that loses it. */
    @SuppressWarnings("unchecked")
    private <T> T withoutRow(Object result) {
        StoredResult.Written written = stored.write(result);
        try {
            return stored.read(new Fields(written.value()));
        } catch (IllegalArgumentException unfit) {
            Connection.log("the result of a step could not be replayed from JSON", null);
            return (T) result;
        }
    }

    private void warnOfOmitted(OpenCall opened, Collection<String> fields) {
        if (!fields.isEmpty()) {
            warn(
                    opened,
                    UNSTORED,
                    "the step does not store the transient fields of its result",
                    String.join(", ", fields));
        }
    }

    /** The detail can name fields and quote values, so a sealed task omits it. */
    private void warn(OpenCall opened, String code, String text, String detail) {
        run.dispatcher.warn(
                opened.call.name, code, run.link.isSealed() ? text : text + ": " + detail);
    }

    private <T> T tryUntilEnded(OpenCall opened) {
        warnOfOmitted(opened, run.link.ownCall(() -> ResultType.check(type)));
        sharesKey =
                opened.rows().isEmpty()
                        ? run.task.snapshot.hasSharedKeys
                        : !run.value(opened.rows().get(0)).flag(NESTED_KEYS);
        while (true) {
            int failures =
                    (int)
                            opened.rows().stream()
                                    .filter(row -> row.number > run.store.retriedAt)
                                    .count();
            if (plan.attempts != 0 && failures >= plan.attempts) {
                throwIfEndedByError(opened, failures);
            }
            opened.sleepUntil(failures == 0 ? 0 : opened.lastRow().dueMs);
            opened.beginNewWork();
            if (run.draining.mustHandOver(plan.name)) {
                run.waits.becomeUrgent();
                run.waits.halt();
            }
            Supplier<T> result =
                    Block.passGates(
                            opened.block,
                            () -> run.waits.work(() -> tryOnce(opened, failures + 1)));
            if (result != null) {
                return result.get(); // a pause for its type must not count as work
            }
        }
    }

    /**
     * An Error has ended the last try. The step fails, unless the function has caught that Error
     * and has gone on: then a replay gets it again.
     */
    private void throwIfEndedByError(OpenCall opened, int failures) {
        Fields value = opened.value();
        if (!value.has("exception")) {
            return;
        }
        Throwable error = opened.restore(value.object("exception"));
        if (run.isRepeating()) {
            throw Failures.<RuntimeException>rethrow(error);
        }
        opened.beginNewWork();
        onFailure(opened, failures, error, 0);
    }

    /**
     * Calls the function once, and stores its row. Returns what gives the caller its result. Throws
     * the failure, or returns null if there is a further try.
     */
    @SuppressWarnings("unchecked")
    private <T> Supplier<T> tryOnce(OpenCall opened, int number) {
        Scope.Try step = new Scope.Try(run.stableKey(opened.label()), sharesKey);
        opened.throwIfCanceled();
        long startNs = System.nanoTime();
        Object result;
        try {
            result =
                    run.writer.whileRunning(
                            opened.call, () -> callFunction(step, number, opened.block));
        } catch (Throwable failure) {
            run.task.output.withdraw(step.output);
            if (Failures.unwrapped(failure) instanceof RetryLater deferral) {
                run.ending.onStepDeferred(deferral);
            }
            if (!isFailedTry(failure)) {
                throw failure;
            }
            if (isPassedOn(failure)) {
                countError(opened, failure, elapsedMs(startNs));
                throw failure;
            }
            onFailure(opened, number, failure, elapsedMs(startNs));
            return null;
        } finally {
            run.draining.onTryEnded(plan.name, elapsedMs(startNs));
        }
        StoredResult.Written written = stored.write(result);
        Map<String, Object> value = written.value();
        boolean isLost = !written.lossReason().isEmpty();
        if (isLost) {
            warn(
                    opened,
                    UNSTORED,
                    "the step cannot store its result, so a replay pauses",
                    written.lossReason());
        }
        warnOfOmitted(opened, written.omitted());
        List<?> parts = run.task.output.partsOf(step.output);
        if (!parts.isEmpty()) {
            value.put("parts", parts);
        }
        Map<String, Long> times = Map.of("duration_ms", elapsedMs(startNs));
        Row row = opened.label().row(Row.STEP, value);
        opened.end(new RowWriter.Write(row, times, List.copyOf(step.sends)), false);
        return () -> isLost ? (T) result : read(opened, new Fields(value));
    }

    private static long elapsedMs(long startNs) {
        return TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - startNs);
    }

    /**
     * Whether an exception counts as a failed try. It does not if the function was told to stop, or
     * wants the whole task to wait.
     */
    private boolean isFailedTry(Throwable failure) {
        Throwable reason = Failures.unwrapped(failure);
        if (run.link.keyReason(failure) != null) {
            return false;
        }
        boolean isOfClient =
                reason instanceof RetryLater
                        || reason instanceof Waits.Suspended
                        || reason instanceof Block.Canceled;
        return !isOfClient && !Failures.isInterrupt(failure) && !run.link.isStopped();
    }

    /** Whether the caller gets this failure at once. An Error ends the attempt, like a crash. */
    private boolean isPassedOn(Throwable failure) {
        return !(Failures.unwrapped(failure) instanceof Exception || plan.retriesErrors);
    }

    /** Without a row, each further attempt of the task would have all tries of the step again. */
    private void countError(OpenCall opened, Throwable error, long durationMs) {
        if (plan.attempts != 0) {
            Row row = failureRow(opened, Failures.unwrapped(error));
            row.value.put("exception", StoredException.of(error, run.task.loader));
            opened.note(row, Map.of("duration_ms", durationMs, "delay_ms", 0L));
        }
    }

    private Row failureRow(OpenCall opened, Throwable reason) {
        Row row = opened.label().row(Row.FAILURE, new HashMap<>(Map.of(NESTED_KEYS, !sharesKey)));
        row.error =
                run.link.isSealed()
                        ? reason.getClass().getName()
                        : Wire.shortReason(Wire.describe(reason));
        return row;
    }

    private void onFailure(OpenCall opened, int number, Throwable failure, long durationMs) {
        Throwable reason = Failures.unwrapped(failure);
        Row row = failureRow(opened, reason);
        TaskFailed last = finalFailure(reason, number);
        if (last == null && plan.attempts != 0) {
            Connection.log(
                    "try "
                            + number
                            + " of the step "
                            + opened.call.name
                            + " has failed: "
                            + row.error,
                    null);
            long delayMs = Wire.millis(plan.delay(number));
            opened.note(row, Map.of("duration_ms", durationMs, "delay_ms", delayMs));
            return;
        }
        if (last != null) {
            row.ref = Row.LAST_TRY;
            row.value.putAll(
                    Map.of("reason", Wire.shortReason(last.text()), "state", last.state()));
        }
        row.value.put(
                "exception", StoredException.of(last == null ? failure : last, run.task.loader));
        opened.end(
                new RowWriter.Write(row, Map.of("duration_ms", durationMs), List.of()),
                last != null);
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
                new TaskFailed(
                        "the step "
                                + plan.name
                                + " has failed in try "
                                + number
                                + ": "
                                + Wire.describe(reason));
        last.raisedIf(true).initCause(reason);
        return last;
    }

    /** The step is inside another one, or there is no task. */
    private Object tryWithoutRows() {
        Scope.Try outer = run.step();
        String key = outer == null ? "" : outer.nestedKey(plan.name, plan.input);
        for (int number = 1; ; number++) {
            try {
                return callFunction(outer == null ? null : new Scope.Try(outer, key), number, null);
            } catch (Throwable failure) {
                if (plan.attempts == 0 || !isFailedTry(failure) || isPassedOn(failure)) {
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

    /** Runs one try in its span. The function gets another thread if a time limit can end it. */
    private Object callFunction(Scope.Try step, int number, Block block) {
        Span span = run.task.spans.startStep(plan.name, number);
        Scope scope = new Scope(run.task, step, span);
        boolean hasLimit = !plan.timeout.isZero() || Block.hasDeadline(block);
        try {
            return hasLimit ? callWithLimit(scope) : scope.call(this::callHere);
        } catch (Throwable failure) {
            if (!Failures.isInterrupt(failure)) { // otherwise the step was told to stop
                run.task.spans.fail(span, failure);
            }
            throw failure;
        } finally {
            span.end();
        }
    }

    private Object callHere() {
        run.waits.addSteps(1);
        try {
            return Failures.call(plan.function);
        } finally {
            run.waits.addSteps(-1);
        }
    }

    private Object callWithLimit(Scope scope) {
        Duration limit = plan.timeout.isZero() ? Task.NO_LIMIT : plan.timeout;
        try {
            return Parallel.callWithin(run.link.executor, limit, () -> scope.call(this::callHere));
        } catch (TimeoutException late) {
            String seconds =
                    BigDecimal.valueOf(plan.timeout.toMillis(), 3)
                            .stripTrailingZeros()
                            .toPlainString();
            throw new Mq9Exception.RequestTimeout(
                    "TIMEOUT", "the step " + plan.name + " took longer than " + seconds + " s");
        }
    }
}
