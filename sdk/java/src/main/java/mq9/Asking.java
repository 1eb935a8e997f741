package mq9;

import java.lang.reflect.Type;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.ThreadLocalRandom;
import mq9.Mq9Exception.TaskFailed;
import mq9.Snapshot.Asked;

/**
 * A question of a function: it gets a stored answer, or ends the run. {@link Snapshot} says how the
 * answer reaches the next run.
 *
 * <p>The first run that reads an answer judges it, and stores the verdict. Later runs follow the
 * verdict, even if their code would judge differently: the task may have acted on an accepted
 * answer, and has ignored a rejected one.
 */
final class Asking {
    private static final long REF_MAX =
            1L << 48; // JSON keeps such a number exactly in every language

    private final Run run;
    private final Snapshot snapshot;
    private final Object question;
    private final Answers answers;
    private final AskOptions options;
    private final Map<String, Object> rules;
    private final byte[] input;

    /** The labels of the question in a snapshot, as this release and as release 0.9 write it. */
    private final List<Row.Label> unnamed;

    /** After the latest answer, an earlier run has continued without asking again. */
    private boolean hasGoneOn;

    Asking(Run run, Object given, Type type, AskOptions options) {
        if (!run.link.hasTask()) {
            throw new TaskFailed("nobody can answer, because the message was not sent with submit");
        }
        this.run = run;
        this.snapshot = run.task.snapshot;
        this.rules = options.forBroker(run.link.isSealed());
        this.question = Json.parse(Json.tree(given, "question").toString());
        Object digested = Json.parseDigested(Json.digestedText(given, "question"));
        this.input = CallNames.input(digested);
        this.answers = new Answers(type, options, run.link.isSealed());
        this.options = options;
        this.unnamed =
                List.of(
                        CallNames.unnamedQuestion(run.secret, question),
                        CallNames.unnamedQuestion(run.secret, digested));
    }

    <T> T answer() {
        run.beginWait("ask");
        if (options.name != null) {
            CallNames.checkName(options.name, "ask");
            run.becomeDurable();
        }
        while (true) {
            Fields saved = savedAnswer();
            Fields value = saved == null ? run.perform(newCall(), this::outcome) : saved;
            boolean isAccepted =
                    value.has(Snapshot.FITS) ? value.flag(Snapshot.FITS) : answers.isAllowed(value);
            if (isAccepted || hasThrown(value)) {
                T answer = answers.converted(value);
                run.task.onAnswered(options.name, Answered.ofAnswer(value));
                return answer;
            }
            rules.put("refusal", Wire.shortReason(answers.refusalOf(value)));
        }
    }

    /**
     * Whether the function gets an error for this rejected answer. A default is never refused, or
     * the question would reopen for ever. Release 0.10 has thrown an error for any answer of the
     * wrong type, and a function that has caught it must take the same path in a replay.
     */
    private boolean hasThrown(Fields value) {
        boolean isOfEarlierRelease = hasGoneOn && !value.has(Answered.FIELD);
        return (value.flag("default") || isOfEarlierRelease)
                && answers.isAllowed(value)
                && answers.conversionProblem(value) != null;
    }

    /** Whether the journal continues after this call, without the same question. */
    private static boolean continuesWithout(Replay replay, Recorded asked) {
        return replay.isBehind()
                && replay.journal.records.stream()
                        .noneMatch(each ->
                                each.began.id > asked.began.id
                                        && each.input().equals(asked.input()));
    }

    private Call newCall() {
        Call call =
                run.describe(
                        Row.ANSWER,
                        options.name == null ? CallNames.QUESTION : options.name,
                        input);
        call.isPlaced = options.name != null;
        call.isExact = options.isExact || options.name == null;
        call.args = Arguments.of(run.secret, "question", input);
        call.unseen = new Object(); // equal words can concern different things
        return call;
    }

    private Fields outcome(OpenCall opened) {
        if (!opened.isNew) {
            Fields value = opened.value();
            hasGoneOn =
                    !value.flag(Snapshot.FITS)
                            && run.dispatcher.with(
                                    replay -> continuesWithout(replay, opened.call.record));
            String problem = value.flag(Snapshot.FITS) ? answers.conversionProblem(value) : null;
            return problem == null ? value : opened.pauseForType(problem);
        }
        opened.beginNewWork();
        Asked asked = takeAnswer(opened.call);
        if (asked == null) {
            return ask(opened);
        }
        boolean isFirstReading = asked.isUnread; // a run without a journal reads old answers too
        Row row = opened.label().referring(Row.ANSWER, asked.row.ref);
        row.value = judged(asked);
        asked.row = row;
        opened.endAt(asked.timeMs == 0 ? snapshot.answered.indexOf(asked) : asked.timeMs, row);
        if (isFirstReading) {
            run.task.spans.onWaitEnded(
                    "answer", options.name == null ? "" : options.name, opened.beganMs());
        }
        return opened.value();
    }

    /** The value of an answer from the snapshot, with its verdict. */
    private Map<String, Object> judged(Asked asked) {
        Fields value = new Fields(asked.row.value);
        hasGoneOn = asked.isUnfit() && !asked.isRepeated;
        if (asked.isUnread && !asked.isUnfit()) {
            asked.isUnread = false;
            return answers.judged(value);
        }
        // Release 0.7 has marked no rejection in a snapshot, but has asked the question again.
        boolean fits =
                !asked.isUnfit()
                        && (!asked.isRepeated || answers.isAllowed(value))
                        && answers.conversionProblem(value) == null;
        asked.isUnread = false;
        Map<String, Object> judged = new HashMap<>(value.map());
        judged.put(Snapshot.FITS, fits);
        return judged;
    }

    /** Takes the answer for a call, or returns null if the snapshot has none. */
    private Asked takeAnswer(Call call) {
        synchronized (snapshot.answered) {
            for (Asked asked : snapshot.answered) {
                if (belongsTo(asked, call)) {
                    asked.isUsed = true;
                    return asked;
                }
            }
            return null;
        }
    }

    private boolean belongsTo(Asked asked, Call call) {
        JournalEvent began = call.record.began;
        Row.Label label = asked.row.label;
        if (asked.isUsed || asked.isSaved || !label.name().equals(began.name)) {
            return false;
        }
        if (asked.call != 0) {
            return asked.call == began.id;
        }
        boolean hasItsPlace = call.isMain && label.place() != 0 && label.place() == began.place;
        return label.key().equals(began.key) || unnamed.contains(label) || hasItsPlace;
    }

    /**
     * Returns the answer in the snapshot, for a function that has saved before it became durable,
     * and does not skip the question. Null in a loop, which asks again.
     */
    private Fields savedAnswer() {
        List<Asked> saved = snapshot.answered.stream().filter(each -> each.isSaved).toList();
        Asked asked =
                saved.stream()
                        .filter(each -> !each.isUsed && unnamed.contains(each.row.label))
                        .findFirst()
                        .orElse(null);
        if (asked == null || options.name != null) {
            return null;
        }
        Set<String> newer = new HashSet<>();
        run.store.rows.values().forEach(row -> newer.add(inputOf(row)));
        snapshot.answered.stream()
                .filter(each -> !each.isSaved)
                .forEach(each -> newer.add(inputOf(each.row)));
        boolean isLoop =
                newer.isEmpty()
                        || saved.stream().anyMatch(each -> newer.contains(inputOf(each.row)));
        if (snapshot.isRead && (isLoop || run.dispatcher.with(replay -> replay.position != 0))) {
            return null;
        }
        asked.isUsed = true;
        return new Fields(judged(asked));
    }

    private static String inputOf(Row row) {
        return row.label.key().split("\\.", -1)[0];
    }

    /** Ends the run. */
    private Fields ask(OpenCall opened) {
        opened.beginWaiting();
        if (run.branches.hasForked()) {
            // Another branch can end the wait, or decide what the question is. Only a journal keeps
            // the question open while that branch continues, and records which of them was first.
            run.becomeDurable();
        }
        pauseIfTextVaries(opened.call);
        Wait wait = new Wait();
        wait.question = newQuestion(opened);
        return run.waits.awaitEnd(wait);
    }

    /**
     * The gate for a run without a journal: two unused answers mean that no answer will ever fit. A
     * function that has read its snapshot can leave answers unused.
     */
    private void pauseIfTextVaries(Call call) {
        long unusedCount =
                snapshot.answered.stream().filter(each -> !each.isUsed && !each.isSaved).count();
        if (unusedCount > 1 && !run.waits.isDurable() && !snapshot.isRead) {
            run.locate(call);
            run.dispatcher.stop(
                    new Mismatch(
                            Mismatch.Code.CHANGED,
                            null,
                            call,
                            "its text differs in each run: make it in a step"));
            run.waits.halt();
        }
    }

    /** A question that another wait has interrupted keeps its deadline. */
    private Asked newQuestion(OpenCall opened) {
        boolean isDurable = run.waits.isDurable();
        // The record of a run that is not durable has no marks unless it needs them.
        long ref =
                isDurable ? ThreadLocalRandom.current().nextLong(1, REF_MAX) : snapshot.nextRef();
        Asked asked = new Asked(question, opened.label().referring(Row.ANSWER, ref));
        asked.rules = rules;
        asked.call = isDurable ? opened.call.record.began.id : 0;
        asked.isOpen = snapshot.interrupted != null && belongsTo(snapshot.interrupted, opened.call);
        if (run.link.isSealed()) {
            // A sealed answer names the envelope of its question, and must fit no other question.
            boolean isSame =
                    asked.isOpen
                            && Objects.equals(
                                    Json.plain(snapshot.interrupted.question),
                                    Json.plain(question));
            asked.sealedId = isSame ? snapshot.interrupted.sealedId : Head.newId();
        }
        if (isDurable && rules.get("timeout_ms") instanceof Long timeoutMs) {
            long nowMs = run.store.nowMs();
            boolean hasDeadline = asked.isOpen && snapshot.interrupted.untilMs != 0;
            asked.untilMs =
                    Math.min(
                            nowMs + timeoutMs,
                            hasDeadline ? snapshot.interrupted.untilMs : Long.MAX_VALUE);
            rules.put("timeout_ms", Math.max(asked.untilMs - nowMs, 1));
        }
        return asked;
    }
}
