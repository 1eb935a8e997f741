package mq9;

import java.time.Duration;
import java.util.List;
import java.util.Map;

/**
 * Gives a task back to the broker, with what it waits for. Or it is paused, or goes to another
 * worker.
 */
record HandOver(RunningTask task, Snapshot snapshot) implements Waits.Ending {
    private static final Duration UPGRADE_PAUSE = Duration.ofSeconds(30);

    @Override
    public void handOver(List<Wait> waits) {
        Run run = task.ownRun();
        if (run.dispatcher.mismatch() != null) {
            run.ending.pause(run.dispatcher.mismatch());
            return;
        }
        if (!run.waits.isUrgent() && run.branches.hasNativeTimeout()) {
            run.dispatcher.warn(
                    Row.WARNING,
                    "timeout",
                    "the task suspends, so the timeout of `Future.get` cannot fire:"
                            + " use `task.timeout(name, duration, code)`");
        }
        run.flush();
        if (run.waits.isUrgent()) {
            run.ending.release = new RetryLater(Duration.ZERO, "its worker shuts down");
        } else if (needsNewerBroker(Wait.firstQuestion(waits))) {
            String reason = "questions with approvers need the newest release on all brokers";
            Connection.log("a task of " + run.link.address() + " waits: " + reason, null);
            run.ending.release = new RetryLater(UPGRADE_PAUSE, reason);
        } else {
            suspend(run, waits);
        }
    }

    /** An older broker would ignore the approvers, and let anybody answer. */
    private boolean needsNewerBroker(Wait asking) {
        boolean hasApprovers = asking != null && asking.question.rules.containsKey("approvers");
        return hasApprovers && !task.link.enforcesApprovers();
    }

    private void suspend(Run run, List<Wait> waits) {
        Wait asking = Wait.firstQuestion(waits);
        boolean isDurable = run.waits.isDurable();
        List<Sends.Unsent> unsent = run.sends.unsent();
        Map<String, Object> body = Send.request(unsent.stream().map(Sends.Unsent::send).toList());
        if (isDurable) {
            body.put("steps", unsent.stream().map(each -> run.store.item(each.row())).toList());
            body.put("wait", Wait.fields(waits));
        }
        if (asking != null) {
            Snapshot.Asked asked = asking.question;

            body.put("ask", asked.rules);

            // A JavaScript caller of release 0.7 cannot answer a sealed question that has a key.
            // The key matters only if another wait can resume the task while the question is open.
            boolean hasOtherWait = isDurable && !Wait.fields(waits).isEmpty();
            boolean canBeInterrupted = hasOtherWait || snapshot.interrupted != null;
            if (asked.call != 0 && (canBeInterrupted || !run.link.isSealed())) {
                body.put("question_key", asked.key(run.store.round));
            }
        }
        Fields.removeEmpty(body);
        if (asking != null) {
            body.put("state", "input-required");
            body.put("event", asking.question.question);
        }
        if (asking != null || snapshot.isRecord) {
            body.put(
                    "snapshot",
                    snapshot.forNextRun(asking == null ? null : asking.question, isDurable));
        }
        task.flushOutput();
        run.link.isHandingOver = true;
        try {
            run.link.update(body, Map.of(), asking == null ? "" : asking.question.sealedId);
        } catch (RuntimeException refusal) { // the run continues
            run.link.isHandingOver = false;
            throw refusal;
        }
    }

    /** Other tasks wait for a worker. */
    @Override
    public boolean isInAHurry() {
        try {
            return task.link.readQueue().flag("backlog");
        } catch (Mq9Exception failure) { // the end of the run reports it
            return false;
        }
    }
}
