package mq9;

import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import mq9.Mq9Exception.TaskFailed;

/**
 * A child as its parent has it: the run can end while it waits for the result, and a row keeps the
 * result for later runs.
 */
final class Subtask extends Task {
    static final Fields NOTHING = new Fields(Map.of());

    private final Run run;
    private final Row.Label label; // of the call for its result; null inside a step
    private final Fields receipt; // the reply to TASK.SUBMIT, if this run has sent one
    private final String name; // that the program has given it, or empty
    private volatile TaskStatus completed; // the function has received it
    private volatile TaskFailed failed; // the same

    Subtask(Run run, String id, Row.Label label, Fields receipt, String name) {
        super(run.link.client, TaskId.parse(id, "a task"), -1);
        this.run = run;
        this.label = label;
        this.receipt = receipt;
        this.name = name;
    }

    static Call resultCall(Row.Label label) {
        Call call = new Call(Row.RESULT, label.name(), label.key());
        call.isKeyed = true;
        return call;
    }

    @Override
    TaskStatus awaitCompleted(Duration timeout) {
        if (failed != null) {
            throw failed;
        }
        if (completed != null) {
            return completed;
        }
        if (label == null || run.step() != null || run.link.ended.isSet()) {
            return read(() -> super.awaitCompleted(timeout));
        }
        try {
            completed =
                    run.perform(
                            resultCall(label),
                            opened ->
                                    opened.isNew
                                            ? recordEnd(opened, timeout)
                                            : replayed(opened, timeout));
            return completed;
        } catch (TaskFailed failure) {
            failed = failure;
            throw failure;
        }
    }

    private TaskStatus replayed(OpenCall opened, Duration timeout) {
        Fields outcome = opened.value();
        if (outcome.has("exception")) {
            throw Failures.<RuntimeException>rethrow(opened.restore(outcome.object("exception")));
        }
        if (outcome.has("reason")) {
            throw new TaskFailed(outcome.text("reason"), outcome.text("state"));
        }
        if (!outcome.map().containsKey("result")) {
            return read(() -> super.awaitCompleted(timeout));
        }
        Map<String, Object> reply = new HashMap<>(outcome.map());
        reply.put("state", "completed");
        return TaskStatus.from(id(), new Fields(reply));
    }

    private TaskStatus recordEnd(OpenCall opened, Duration timeout) {
        opened.beginNewWork();
        // On a slow connection, each run would otherwise end before it has the result of a child
        // that has ended.
        TaskStatus found = receipt.flag("duplicate") ? run.waits.work(this::currentStatus) : null;
        boolean hasEnded = found != null && found.hasEnded();
        long endMs = hasEnded ? epochMs(found.updated()) : 0;
        try {
            return awaitAndRecord(opened, timeout, endMs);
        } finally {
            // Without a journal, each run would see the end of the child as news.
            boolean mayBeKnown = hasEnded && !run.waits.isDurable();
            if (run.dispatcher.hasOutcome(opened.call) && !mayBeKnown) {
                long beganMs = found == null ? opened.beganMs() : epochMs(found.created());
                run.task.spans.onWaitEnded("subtask", name, beganMs);
            }
        }
    }

    /** Returns a time in milliseconds since 1970, or 1 for null. */
    private static long epochMs(Instant time) {
        return time == null ? 1 : time.toEpochMilli();
    }

    /** {@code endMs} is 0 unless the child is known to have ended. */
    private TaskStatus awaitAndRecord(OpenCall opened, Duration timeout, long endMs) {
        TaskStatus status;
        try {
            status =
                    endMs == 0
                            ? awaitEnd(opened, timeout)
                            : read(() -> super.awaitCompleted(timeout));
        } catch (Mq9Exception.RequestTimeout late) {
            Row row =
                    opened.label()
                            .row(
                                    Row.CALLS,
                                    Map.of("exception", StoredException.of(late, run.task.loader)));
            row.error = late.code();
            opened.end(row);
            throw late;
        } catch (TaskFailed failure) {
            end(
                    opened,
                    endMs,
                    Map.of("reason", Wire.shortReason(failure.text()), "state", failure.state()));
            throw failure;
        }
        boolean isPlain =
                !status.resultFiles() && !status.resultObject(); // others stay with the child
        end(opened, endMs, isPlain ? Row.valueOf(status.exactResult(), "result") : Map.of());
        return status;
    }

    private TaskStatus awaitEnd(OpenCall opened, Duration timeout) {
        Supplier<TaskStatus> outcome = () -> super.awaitCompleted(timeout);
        Wait wait = new Wait();
        wait.child = receipt.text("node");
        opened.beginWaiting();
        boolean needsWorker = !timeout.equals(NO_LIMIT) || wait.child.isEmpty();
        return needsWorker ? run.waits.work(outcome) : run.waits.await(wait, outcome);
    }

    private void end(OpenCall opened, long endMs, Map<String, Object> fields) {
        boolean isSecret =
                isSealed() && !run.link.isSealed(); // the rows of a plain parent are plain
        Row row = opened.label().row(Row.RESULT, new HashMap<>(isSecret ? Map.of() : fields));
        row.value.putAll(Map.of("id", id(), "node", receipt.text("node")));
        row.error = new Fields(fields).text("state");
        opened.endAt(endMs == 0 ? run.store.nowMs() : endMs, row);
    }

    /** The run does not end meanwhile, because its task would not continue for a part or a file. */
    @Override
    <T> T read(Supplier<T> request) {
        return run.link.ended.isSet() ? request.get() : run.waits.work(request);
    }

    /** The thread must belong to the run, which can end while it waits. */
    @Override
    <T> CompletableFuture<T> inBackground(Supplier<T> wait) {
        return run.link.ended.isSet()
                ? super.inBackground(wait)
                : CompletableFuture.supplyAsync(wait, run.task.executor());
    }

    @Override
    Object asFirstSeen(Object exact) {
        return OlderDecimals.asFirstSeen(exact, run);
    }

    @Override
    boolean hasOutput() {
        return !run.isCollecting;
    }
}
