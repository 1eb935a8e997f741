package mq9;

import java.util.List;
import java.util.Map;

/** Gives a task back to the broker, with what it waits for. */
record HandOver(RunningTask task, Snapshot snapshot) implements Waits.Ending {
    @Override
    public void handOver(List<Wait> waits) {
        Run run = task.ownRun();
        Wait asking = Wait.firstQuestion(waits);
        boolean isDurable = run.waits.isDurable();
        Map<String, Object> body =
                isDurable ? durableFields(run, waits, asking != null) : Send.request(List.copyOf(run.sends));
        if (asking != null) {
            body.put("ask", asking.question.rules());
        }
        Fields.removeEmpty(body);
        if (asking != null) {
            body.put("state", "input-required");
            body.put("event", asking.question.question());
        }
        if (asking != null || snapshot.isRecord) {
            body.put("snapshot", snapshot.forNextRun(asking == null ? null : asking.question, isDurable));
        }
        task.flushOutput();
        run.link.update(body, Map.of());
    }

    private static Map<String, Object> durableFields(Run run, List<Wait> waits, boolean isAsking) {
        run.storeEarlier();
        List<Send.Unsent> unsent = run.unsent();
        Map<String, Object> body =
                Send.request(unsent.stream().map(Send.Unsent::send).toList());
        body.put(
                "steps", unsent.stream().map(each -> run.store.item(each.row())).toList());
        body.put("wait", Wait.fields(waits, isAsking));
        return body;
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
