package mq9;

import java.lang.reflect.Type;
import java.util.Map;
import java.util.concurrent.ThreadLocalRandom;
import mq9.Row.Call;

/** A question of a function: it gets a stored answer, or ends the run. {@link Snapshot} says how the answer reaches the next run. */
final class Asking {
    private static final long REF_MAX = 1L << 48; // JSON keeps such a number exactly in every language

    private final Run run;
    private final Snapshot snapshot;

    Asking(Run run, Snapshot snapshot) {
        this.run = run;
        this.snapshot = snapshot;
    }

    <T> T ask(Object given, Type type, AskOptions options) {
        if (!run.link.hasTask()) {
            throw new Mq9Exception.TaskFailed("nobody can answer, because the message was not sent with submit");
        }
        Map<String, Object> rules = options.forBroker(run.link.isSealed());
        Object question = Json.normalized(given, "question"); // as the next run finds it
        run.beginWait("ask");
        Call call = callOf(question, options.name);
        for (Row row = run.find(Row.ANSWER, call); row != null; row = run.find(Row.ANSWER, call)) {
            Fields value = run.value(row);
            run.flush();
            Object answer = Row.resultIn(value);
            if (value.flag("default") || options.accepts(answer)) { // otherwise the caller gets the question again
                return converted(answer, type);
            }
        }
        boolean hasBranches = run.function.hasBranches() || !run.isInFunction();
        if (hasBranches && !run.waits.isDurable()) {
            Event.sleep(Waits.SETTLE); // a branch beside this one may begin with a step
        }
        run.beginNewWork();
        Wait wait = new Wait();
        wait.question = newQuestion(question, call, rules);
        return run.waits.awaitEnd(wait);
    }

    private Call callOf(Object question, String name) {
        if (name == null) {
            return History.unnamedQuestion(run.link.first.sealedId, question);
        }
        History.checkName(name, "ask");
        run.waits.becomeDurable();
        return run.history.callWithPlace(Row.ANSWER, name, History.input(question));
    }

    /** Another run would get the same answer, so one of the wrong type ends the task. */
    private <T> T converted(Object answer, Type type) {
        try {
            return Json.as(answer, type, run.link.isSealed());
        } catch (Mq9Exception.RequestError invalid) {
            throw new Mq9Exception.TaskFailed("invalid answer: " + invalid.text());
        }
    }

    /** A question that another wait has interrupted keeps its deadline. */
    private Snapshot.Asked newQuestion(Object question, Call call, Map<String, Object> rules) {
        boolean isDurable = run.waits.isDurable();
        // The record of a run that is not durable has no marks unless it needs them.
        long ref = isDurable ? ThreadLocalRandom.current().nextLong(1, REF_MAX) : snapshot.nextRef();
        long untilMs = 0;
        if (isDurable && rules.get("timeout_ms") instanceof Long timeoutMs) {
            long nowMs = run.store.nowMs();
            untilMs = Math.min(nowMs + timeoutMs, snapshot.earlierDeadlineMs(call.name()));
            rules.put("timeout_ms", Math.max(untilMs - nowMs, 1));
        }
        return new Snapshot.Asked(question, call.referring(Row.ANSWER, ref), untilMs, rules);
    }
}
