package mq9;

import com.google.gson.JsonElement;
import com.google.gson.JsonNull;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.stream.Collectors;

/**
 * The snapshot of a task as the broker stores it: that of the function, or a record that contains
 * it.
 *
 * <pre>
 * {"$mq9": {"snapshot": ...,
 *           "message": ...,                      the first message, if the next run gets an answer in its place
 *           "questions": [[question, answer]],   the last one has no answer while the task asks; BASE64 or DEFAULT can follow
 *           "marks": [{...}],                    for each question: see Asked.marks
 *           "steps": 7}}                         the snapshot replaces the rows up to this number
 * </pre>
 *
 * <p>A durable run moves the answers into rows. Clients of earlier releases know only the first
 * three fields.
 */
final class Snapshot {
    static final String RECORD =
            "$mq9"; // the key that distinguishes a record from the snapshot of a function
    private static final String BASE64 = "base64"; // marks an answer that is bytes
    private static final String DEFAULT =
            "default"; // marks an answer that the broker has given at the deadline
    static final String IS_DEFAULT = "mq9-default"; // the header of such an answer
    static final String CONTINUED =
            "mq9-continued"; // the header of the first message, if the task has waited

    /** In the value of an answer: whether the run that has judged it has accepted it. */
    static final String FITS = "fits";

    /** A question of the task. Its row has a value if it has an answer. */
    static final class Asked {
        final Object question;
        volatile Row row;
        long untilMs; // its deadline
        long call; // its id in the journal, or 0
        long timeMs; // of the answer, if that has started this run
        Map<String, Object> rules = Map.of(); // `ask` of the TASK.UPDATE, if this run asks it
        boolean isOpen; // the previous run has asked it too
        volatile boolean isSaved; // a run has used the answer before it saved the snapshot
        volatile boolean isUsed; // by this run
        volatile boolean isUnread; // no run has judged its answer
        boolean isRepeated; // the record has the same question directly after it
        String sealedId = ""; // of the envelopes with which a sealed task asks it

        Asked(Object question, Row row) {
            this.question = question;
            this.row = row;
        }

        /** Whether a run has rejected its answer. */
        boolean isUnfit() {
            return row.value != null && Boolean.FALSE.equals(row.value.get(FITS));
        }

        /** The broker keeps the question open while later runs repeat this key. */
        String key(long round) {
            return round + "." + call + (sealedId.isEmpty() ? "" : "." + sealedId);
        }

        /** Returns the question's element of {@code questions}. */
        List<Object> entry() {
            List<Object> entry = new ArrayList<>();
            entry.add(question);
            if (row.value != null) {
                entry.add(row.value.get("result"));
                if (row.value.containsKey("bytes") || row.value.containsKey(DEFAULT)) {
                    entry.add(row.value.containsKey("bytes") ? BASE64 : DEFAULT);
                }
            }
            return entry;
        }

        /**
         * Returns the question's element of {@code marks}. Without a {@code ref}, the ref of its
         * row is its position, from 1.
         */
        Map<String, Object> marks(int position, boolean isSaving) {
            Map<String, Object> marks = new HashMap<>();
            if (row.label.place() != 0) {
                marks.putAll(
                        Map.of(
                                "name",
                                row.label.name(),
                                "key",
                                row.label.key(),
                                "place",
                                row.label.place()));
            }
            marks.put("ref", row.ref == position ? 0L : row.ref);
            marks.put("until_ms", row.value == null ? untilMs : 0L);
            marks.put("saved", isSaved || (isSaving && isUsed));
            marks.put("call", call);
            marks.put("unread", isUnread);
            marks.put("unfit", isUnfit());
            if (row.value != null && row.value.containsKey(Answered.FIELD)) {
                marks.put(Answered.MARK, row.value.get(Answered.FIELD));
            }
            Fields.removeEmpty(marks);
            return marks;
        }
    }

    /** What the function gets, and can change. */
    volatile Object value;

    boolean isRecord; // at the start of the run
    long stepCount;
    boolean hasSharedKeys; // an earlier release has begun the task: see Scope.Try
    private final TaskLink link;
    private String sealedId = ""; // of the envelope in which the snapshot has arrived
    final List<Asked> answered = new ArrayList<>(); // only loading changes it
    Asked interrupted; // another wait has ended before the answer has come
    volatile JsonElement json = JsonNull.INSTANCE; // the value before the function could change it
    volatile long floor;
    volatile boolean
            isRead; // only then the function can skip the steps and questions before the snapshot

    Snapshot(TaskLink link) {
        this.link = link;
    }

    /**
     * The snapshot can have answers that are rows too: the previous run has stored them, and has
     * not written it again.
     */
    void forgetAnswersIn(StepStore store) {
        Set<Long> known =
                store.all(Row.ANSWER).stream().map(row -> row.ref).collect(Collectors.toSet());
        answered.removeIf(each -> known.contains(each.row.ref));
    }

    boolean hasUnusedAnswers() {
        return answered.stream().anyMatch(each -> !each.isUsed && !each.isSaved);
    }

    long nextRef() {
        return answered.stream().mapToLong(each -> each.row.ref).max().orElse(0) + 1;
    }

    // --- Writing
    // ----------------------------------------------------------------------------------------------------

    /** Stores the state of the function, which replaces what the run has used. */
    void save(Run run, JsonElement state) {
        if (run.openForms.get() > 0) {
            throw Mq9Exception.invalidRequest(
                    "`save` cannot be inside a fan-out or a timeout: call it before or after");
        }
        run.enter();
        if (!run.isRepeating()) {
            run.dispatcher.holding(Waits.withoutResult(() -> store(run, state)));
        } else if (!run.isCollecting) {
            run.floor = run.dispatcher.with(run.trimming::recordedFloor);
        }
        run.dispatcher.apply(replay ->
                replay.matcher.keys.restart()); // as in a run that starts from the snapshot
        run.branches.current().last = null;
    }

    private synchronized void store(Run run, JsonElement state) {
        Map<String, Object> body = Send.request(run.sends.take());
        long newFloor = run.trimming.newFloor();
        List<Row> replaced = run.trimming.replacedRows(newFloor);
        if (!replaced.isEmpty()) {
            body.put("free", run.trimming.freeFields(replaced));
        }
        Map<String, Object> record = record(state, null, true);
        record.put("steps", newFloor);
        body.put("snapshot", stored(record, link.first != link.current));
        link.update(body, Map.of());
        json = state;
        floor = newFloor;
        run.floor = newFloor;
        answered.forEach(each -> each.isSaved |= each.isUsed);
        run.trimming.onFreed(replaced);
    }

    /**
     * The snapshot for the end of a run. Without a question, the next run gets the first message,
     * and no answer.
     */
    Object forNextRun(Asked question, boolean isDurable) {
        // The next run repeats what a durable one has done to the saved object. Other runs store
        // their changes.
        Map<String, Object> record = record(isDurable ? json : value, question, false);
        record.put("steps", floor);
        return stored(record, question != null);
    }

    private Map<String, Object> record(Object state, Asked question, boolean isSaving) {
        List<Asked> kept = new ArrayList<>(answered);
        // The record needs no answer that has a row in the broker, or whose question the function
        // has skipped.
        kept.removeIf(each -> each.row.number != 0 || (each.isSaved && !each.isUsed));
        if (question != null) {
            kept.add(question);
        }
        List<Map<String, Object>> marks = new ArrayList<>();
        kept.forEach(each -> marks.add(each.marks(marks.size() + 1, isSaving)));
        Map<String, Object> record = new HashMap<>();
        record.put("snapshot", state);
        record.put("questions", kept.stream().map(Asked::entry).toList());
        if (!marks.stream().allMatch(Map::isEmpty)) {
            record.put("marks", marks);
        }
        return record;
    }

    /** The record, or only the state if the record says nothing else. */
    private Object stored(Map<String, Object> record, boolean needsMessage) {
        record.remove("steps", 0L);
        if (needsMessage) {
            record.put("message", Wire.item(link.first));
        }
        boolean isNeeded =
                needsMessage
                        || record.containsKey("steps")
                        || !questionsIn(new Fields(record)).isEmpty();
        return isNeeded ? Map.of(RECORD, record) : record.get("snapshot");
    }

    // --- Reading
    // ----------------------------------------------------------------------------------------------------

    /**
     * Loads the snapshot, and sets the first message of the link. Throws NOT_SEALED if the message
     * and the snapshot do not belong together.
     */
    void load() {
        Message current = link.current;
        boolean isContinued = current.has(CONTINUED);
        if (isContinued) {
            current.headers().remove(CONTINUED);
        }
        Fields reply = new Fields(Map.of());
        if (link.hasTask() && current.attempt() != 1) {
            reply = link.command("TASK.GET", Map.of("limit", 0, "objects", true), Map.of());
            stepCount = reply.number("steps");
            hasSharedKeys = reply.flag("shared_keys");
        }
        loadFrom(reply, isContinued);
    }

    /** {@code isContinued}: the current message is the first one, and no answer. */
    void loadFrom(Fields reply, boolean isContinued) {
        value = reply.map().get("snapshot");
        value = reply.flag("snapshot_object") ? link.downloadJson(value) : value;
        if (!link.isSealed() && Sealer.isSealedValue(value)) {
            throw new Mq9Exception.NotSealed("a message of a sealed task is plain");
        }
        String firstId = link.isSealed() ? open(link.current.head, isContinued) : "";
        Fields record = recordIn(value);
        if (record != null) {
            loadRecord(record, firstId, isContinued);
        }
        json = Json.tree(value, "snapshot");
    }

    private void loadRecord(Fields record, String firstId, boolean isContinued) {
        isRecord = true;
        value = record.map().get("snapshot");
        floor = record.number("steps");
        if (record.has("message") && !isContinued) {
            link.first = firstMessage(record.map().get("message"), firstId);
        }
        List<Fields> marks = record.list("marks");
        for (Object entry : questionsIn(record)) {
            Fields mark = marks.isEmpty() ? new Fields(Map.of()) : marks.get(answered.size());
            Asked asked = asked((List<?>) entry, mark, firstId);
            if (!answered.isEmpty()) {
                Asked previous = answered.getLast();
                previous.isRepeated = Objects.equals(previous.question, asked.question);
            }
            answered.add(asked);
        }
        Asked last = answered.isEmpty() ? null : answered.getLast();
        if (last == null || last.row.value != null) {
            return;
        }
        if (isContinued) {
            interrupted = answered.removeLast();
            interrupted.sealedId = sealedId;
            return;
        }
        last.isUnread = true;
        last.timeMs = link.current.createTime().toEpochMilli();
        last.row.value = Row.valueOf(link.current.loadExact(), "answer");
        if (link.current.has(IS_DEFAULT) && !link.isSealed()) {
            last.row.value.put(DEFAULT, true);
        }
        Object answered = recordOfAnswer(link.current);
        if (answered != null) {
            last.row.value.put(Answered.FIELD, answered);
        }
    }

    /** Returns the fields of the header {@link Answered#HEADER}, or null. */
    private static Object recordOfAnswer(Message answer) {
        try {
            Object record = Json.parse(Wire.header(answer.headers(), Answered.HEADER, "null"));
            return record instanceof Map ? record : null;
        } catch (IllegalArgumentException notJson) {
            // An answer that an earlier release has stored can have any text in this header.
            return null;
        }
    }

    private Asked asked(List<?> entry, Fields mark, String secret) {
        Row.Label label =
                mark.has("name")
                        ? new Row.Label(mark.text("name"), mark.text("key"), mark.number("place"))
                        : CallNames.unnamedQuestion(secret, entry.get(0));
        Row row =
                label.referring(
                        Row.ANSWER, mark.has("ref") ? mark.number("ref") : answered.size() + 1);
        if (entry.size() > 1) {
            row.value = Row.valueOf(entry.get(1), "answer");
        }
        if (entry.size() > 2) {
            row.value.put(BASE64.equals(entry.get(2)) ? "bytes" : DEFAULT, true);
        }
        Asked asked = new Asked(entry.get(0), row);
        asked.untilMs = mark.number("until_ms");
        asked.call = mark.number("call");
        asked.isSaved = mark.flag("saved");
        // A durable run moves each answer that it has judged into a row.
        asked.isUnread = mark.flag("unread") || (asked.call != 0 && !asked.isSaved);
        if (mark.has(Answered.MARK) && row.value != null) {
            row.value.put(Answered.FIELD, mark.object(Answered.MARK).map());
        }
        if (mark.flag("unfit") && row.value != null) {
            row.value.put(FITS, false);
        }
        return asked;
    }

    private Message firstMessage(Object item, String firstId) {
        Message message = Json.as(item, WireMessage.class).message();
        ContextHeader.take(message);
        message.client = link.client;
        message.sender = link.current.sender;
        message.sealedId = firstId;
        return message;
    }

    /**
     * Returns the id of the first message. That needs its own snapshot or none; an answer needs its
     * question.
     */
    private String open(Head head, boolean isContinued) {
        boolean isAnswer = head.kind().equals("answer");
        if (value == null && !isAnswer) {
            return head.id();
        }
        Sealer sealer = link.client.sealer;
        Sealer.TaskSeal seal =
                new Sealer.TaskSeal(head.to(), isAnswer ? "" : head.id(), sealer.ownKey().name);
        Sealer.Opened opened = sealer.openValue(value, "snapshot", seal);
        Head saved = opened.head();
        Fields record = recordIn(opened.value());
        boolean expectsAnswer = record != null && record.has("message") && !isContinued;
        boolean isWaiting =
                expectsAnswer
                        && questionsIn(record).stream()
                                .anyMatch(each -> ((List<?>) each).size() == 1);
        boolean isForOtherQuestion = isWaiting && !head.re().equals(saved.id());
        boolean isFromRoot = isAnswer && saved.rootCaller().equals(link.current.sender);
        if (!(saved.caller().equals(link.current.sender) || isFromRoot)
                || expectsAnswer != isAnswer
                || isForOtherQuestion) {
            throw new Mq9Exception.NotSealed("the message and the snapshot do not belong together");
        }
        if (isAnswer) { // The task keeps its caller and its root, whoever has answered.
            link.current.sender = saved.caller();
            link.current.head = head.withRoot(saved.root());
        }
        sealedId = saved.id();
        value = opened.value();
        return saved.re();
    }

    /** Returns the record in a stored snapshot, or null for the plain snapshot of a function. */
    private static Fields recordIn(Object snapshot) {
        return snapshot instanceof Map<?, ?> saved && saved.containsKey(RECORD)
                ? Fields.of(saved.get(RECORD))
                : null;
    }

    private static List<?> questionsIn(Fields record) {
        return (List<?>) record.map().get("questions");
    }
}
