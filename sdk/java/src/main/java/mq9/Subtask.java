package mq9;

import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;
import mq9.Mq9Exception.TaskFailed;
import mq9.Row.Call;

/** A child as its parent has it: the run can end while it waits for the result, and a row keeps the result for later runs. */
final class Subtask extends Task {
    private static final Fields NOTHING = new Fields(Map.of());

    private final Run run;
    private final Call call; // for the row of its result; null if it needs none
    private final Fields receipt; // the reply to TASK.SUBMIT, if this run has sent one
    private final Fields outcome; // the value of that row, if an earlier run has stored it
    private final AtomicBoolean hasRow = new AtomicBoolean();

    private Subtask(Run run, String id, Call call, Fields receipt, Fields outcome) {
        super(run.link.client, TaskId.parse(id, "a task"), -1);
        this.run = run;
        this.call = call;
        this.receipt = receipt;
        this.outcome = outcome;
    }

    static Subtask started(Run run, String id, Call call, Fields receipt) {
        return new Subtask(run, id, call, receipt, NOTHING);
    }

    static Subtask ended(Run run, Fields outcome) {
        return new Subtask(run, outcome.text("id"), null, NOTHING, outcome);
    }

    @Override
    TaskStatus awaitCompleted(Duration timeout) {
        if (outcome.map().containsKey("result")) {
            Map<String, Object> reply = new HashMap<>(outcome.map());
            reply.put("state", "completed");
            return TaskStatus.from(id(), new Fields(reply));
        }
        if (outcome.has("reason")) {
            throw new TaskFailed(outcome.text("reason"), outcome.text("state"));
        }
        if (run.link.ended.isSet()) {
            return super.awaitCompleted(timeout);
        }
        TaskStatus status;
        try {
            status = awaitEnd(timeout);
        } catch (TaskFailed failure) {
            record(Map.of("reason", Wire.shortReason(failure.text()), "state", failure.state()), failure.state());
            throw failure;
        }
        boolean isPlain = !status.resultFiles() && !status.resultObject(); // others stay with the child
        record(isPlain ? Row.valueOf(status.result(), "result") : Map.of(), "");
        return status;
    }

    private TaskStatus awaitEnd(Duration timeout) {
        if (run.isCollecting && !outcome.has("id")) {
            return run.waits.awaitEnd(new Wait());
        }
        Supplier<TaskStatus> completed = () -> super.awaitCompleted(timeout);
        Wait wait = new Wait();
        wait.child = receipt.text("node");
        boolean needsWorker = !timeout.equals(NO_LIMIT) || run.step() != null || wait.child.isEmpty();
        // On a slow connection, each run would otherwise end before it has the result of a child that has ended.
        boolean mayHaveEnded = receipt.flag("duplicate") && run.waits.isDurable();
        if (needsWorker || (mayHaveEnded && run.waits.work(this::hasEnded))) {
            return run.waits.work(completed);
        }
        return run.waits.await(wait, completed);
    }

    private void record(Map<String, Object> fields, String error) {
        if (call != null && hasRow.compareAndSet(false, true)) {
            boolean isSecret = isSealed() && !run.link.isSealed(); // the rows of a plain parent are plain
            Row row = call.row(Row.RESULT, new HashMap<>(isSecret ? Map.of() : fields));
            row.value.put("id", id());
            row.error = error;
            run.record(row);
        }
    }

    /** The run does not end meanwhile, because its task would not continue for a part or a file. */
    @Override
    <T> T read(Supplier<T> request) {
        return run.link.ended.isSet() ? request.get() : run.waits.work(request);
    }

    @Override
    boolean hasOutput() {
        return !run.isCollecting;
    }
}
