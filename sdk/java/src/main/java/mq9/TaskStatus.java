package mq9;

import java.time.Instant;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;

/**
 * The state of a task, and its result if it is completed.
 *
 * @param id its id
 * @param state {@code submitted}, {@code working}, {@code input-required} or {@code auth-required},
 *     or for a task that has ended {@code completed}, {@code failed}, {@code rejected} or {@code
 *     canceled}
 * @param hasEnded whether the task never changes again
 * @param generation the number of the latest event
 * @param attempt the number of runs
 * @param created when it was submitted
 * @param updated when it last changed
 * @param deadline when it fails, or null
 * @param reason why it has failed
 * @param session the mailbox with the conversation
 * @param result the result, or null: String, Long, Double, Boolean, Map or List
 */
public record TaskStatus(
        String id,
        String state,
        boolean hasEnded,
        long generation,
        int attempt,
        Instant created,
        Instant updated,
        Instant deadline,
        String reason,
        String session,
        Object result) {
    private static final Set<String> ENDS = Set.of("completed", "failed", "rejected", "canceled");
    private static final AddedFields<TaskStatus, Instant> DUE = new AddedFields<>(null);
    private static final AddedFields<TaskStatus, Boolean> RESULT_OBJECT = new AddedFields<>(false);
    private static final AddedFields<TaskStatus, Boolean> RESULT_FILES = new AddedFields<>(false);
    private static final AddedFields<TaskStatus, Fields> REPLY =
            new AddedFields<>(new Fields(Map.of()));
    private static final AddedFields<TaskStatus, Object> EXACT_RESULT = new AddedFields<>(null);
    private static final AddedFields<TaskStatus, Routing> ROUTING = new AddedFields<>(null);

    /** The {@link #state} as a constant, for a {@code switch}. */
    public Task.State taskState() {
        return Task.State.of(state);
    }

    /** Why a task for a capability has gone to its agent; null for other tasks. */
    public Routing routing() {
        return ROUTING.of(this);
    }

    /** Why the task waits, as a sentence; empty if it runs or has ended. */
    public String waiting() {
        return REPLY.of(this).object("waiting").text("text");
    }

    /**
     * The reason why the task waits, as a code for programs, for example {@code no_worker} or
     * {@code key_in_use}.
     */
    public String waitingCode() {
        return REPLY.of(this).object("waiting").text("code");
    }

    /** The {@link SendOptions#msgId} of its caller, or an empty text. */
    public String msgId() {
        return REPLY.of(this).text("msg_id");
    }

    /** The tags of its first message. */
    public List<String> tags() {
        return REPLY.of(this).items("tags", String.class);
    }

    /** The names of the steps that have been running for more than a second. */
    public List<String> running() {
        return REPLY.of(this).items("running", String.class);
    }

    /** The start of the task's input. Only tasks in a list have it. */
    public String inputPreview() {
        return REPLY.of(this).text("input_preview");
    }

    /** How many runs have failed. Unlike {@link #attempt}, this counts no waits. */
    public int failedAttempts() {
        return (int) REPLY.of(this).number("failed_attempts");
    }

    /** The signals that the function has never read, once the task has ended. */
    public List<UnreadSignal> unreadSignals() {
        return REPLY.of(this).list("unread_signals").stream().map(UnreadSignal::from).toList();
    }

    /** Who has answered the questions of the task, oldest first. */
    public List<Answered> answers() {
        return REPLY.of(this).list("answers").stream().map(Answered::from).toList();
    }

    /** The number of replay warnings. {@link Task#steps()} has their texts. */
    public int warnings() {
        return (int) REPLY.of(this).number("warnings");
    }

    /** The calls that differ, if a replay has paused the task; otherwise null. */
    public Pause pause() {
        return Pause.from(REPLY.of(this).object("waiting"));
    }

    /**
     * The generation at which the open question was first asked, if it stays open while other
     * branches run; otherwise 0.
     */
    long questionId() {
        return REPLY.of(this).number("question_id");
    }

    /** Whether the references inside the result are files. */
    boolean resultFiles() {
        return RESULT_FILES.of(this);
    }

    /** The result with the scale of its numbers, for a conversion to a type. */
    Object exactResult() {
        Object exact = EXACT_RESULT.of(this);
        return exact == null ? result : exact;
    }

    /**
     * Whether {@link #result} is only the reference to a file or a large value. The methods of
     * {@link Task} read it.
     */
    public boolean resultObject() {
        return RESULT_OBJECT.of(this);
    }

    /** When a delayed task becomes due, or null. */
    public Instant due() {
        return DUE.of(this);
    }

    static TaskStatus from(String id, Fields reply) {
        Object exactResult = reply.map().get("result");
        TaskStatus status =
                new TaskStatus(
                        id,
                        reply.text("state"),
                        ENDS.contains(reply.text("state")),
                        reply.number("generation"),
                        (int) reply.number("attempt"),
                        reply.timeMs("created_ms"),
                        reply.timeMs("updated_ms"),
                        reply.timeMs("deadline_ms"),
                        reply.text("reason"),
                        reply.text("session"),
                        Json.plain(exactResult));
        if (!Objects.equals(exactResult, status.result)) {
            EXACT_RESULT.attach(status, exactResult);
        }
        boolean isObject = reply.flag("result_object") && !Sealer.isSealedValue(status.result);
        boolean isPassedOn =
                reply.flag("result_files")
                        && !isObject
                        && ObjectReference.isReference(status.result);
        Map<String, Object> details = new HashMap<>(reply.map());
        details.remove("result"); // it must not outlive the record
        RESULT_OBJECT.attach(status, isObject || isPassedOn);
        RESULT_FILES.attach(status, reply.flag("result_files") && !isPassedOn);
        REPLY.attach(status, new Fields(details));
        ROUTING.attach(status, reply.has("routing") ? Routing.from(reply.object("routing")) : null);
        return DUE.attach(status, reply.timeMs("due_ms"));
    }
}
