package mq9;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;

/**
 * An error of the broker or the client, with a stable code. The subclass says what a program can do
 * about it.
 */
public abstract class Mq9Exception extends RuntimeException {
    static final String POLICY_VIOLATION = "POLICY_VIOLATION";
    static final String NO_AGENT = "NO_AGENT";
    static final String PAYLOAD_TOO_LARGE = "PAYLOAD_TOO_LARGE";

    /**
     * The v1 dialect has numbers instead of codes; a CREATE of a public mailbox gets such a reply.
     */
    private static final Map<Long, String> CODES_BY_STATUS =
            Map.of(
                    400L,
                    "INVALID_REQUEST",
                    403L,
                    "FORBIDDEN",
                    404L,
                    "MAILBOX_NOT_FOUND",
                    409L,
                    "MAILBOX_EXISTS",
                    413L,
                    PAYLOAD_TOO_LARGE,
                    429L,
                    "LIMIT_EXCEEDED",
                    503L,
                    "UNAVAILABLE",
                    507L,
                    "STORAGE_FULL");

    private final String code;
    private final String text;
    private Duration retryAfter; // or null

    Mq9Exception(String code, String text) {
        super(text + " (" + code + ")");
        this.code = code;
        this.text = text;
    }

    /** The stable code. */
    public String code() {
        return code;
    }

    /** The reason. */
    public String text() {
        return text;
    }

    /** Whether the same request may succeed later. */
    public boolean isRetryable() {
        return false;
    }

    /** If a rate limit has refused the request: the time after which it can succeed. */
    public Optional<Duration> retryAfter() {
        return Optional.ofNullable(retryAfter);
    }

    /**
     * The nearest cause of this class, for example the {@code IOException} with which the last try
     * of a step has failed. A replay restores the causes of a step's failure.
     */
    public <E extends Throwable> Optional<E> findCause(Class<E> type) {
        return Failures.chain(getCause()).stream()
                .filter(type::isInstance)
                .map(type::cast)
                .findFirst();
    }

    /**
     * The error of an error reply. An unknown code, for example of a newer broker, is a
     * RequestError.
     */
    static Mq9Exception fromReply(Fields reply) {
        Mq9Exception error = ofCodeIn(reply);
        if (reply.number("retry_after_ms") > 0) {
            error.retryAfter = Duration.ofMillis(reply.number("retry_after_ms"));
        }
        return error;
    }

    private static Mq9Exception ofCodeIn(Fields reply) {
        Object code = reply.map().getOrDefault("error_code", reply.map().get("code"));
        String text = reply.text("error");
        Object name = code instanceof Long ? CODES_BY_STATUS.get(code) : code;
        String known = name instanceof String word && !word.isEmpty() ? word : "UNKNOWN";
        return switch (known) {
            case "MAILBOX_NOT_FOUND",
                    "MESSAGE_NOT_FOUND",
                    "AGENT_NOT_FOUND",
                    "GROUP_NOT_FOUND",
                    "TASK_NOT_FOUND",
                    "TASK_EVICTED",
                    "SCHEDULE_NOT_FOUND",
                    "WEBHOOK_NOT_FOUND",
                    "OBJECT_NOT_FOUND" ->
                    new NotFound(known, text);
            case NO_AGENT -> new NotFound(known, text, reply);
            case "MAILBOX_EXISTS" -> new AlreadyExists(known, text);
            case "FORBIDDEN" ->
                    reply.number("retry_after_ms") > 0
                            ? new RateLimited(text)
                            : new Forbidden(known, text);
            case POLICY_VIOLATION -> new Forbidden(known, text);
            case "DELIVERY_LOST" -> new DeliveryLost(known, text);
            case "TASK_ENDED" -> new TaskEnded(known, text);
            case "TASK_CHANGED" -> new TaskChanged(known, text);
            case "MAILBOX_FULL", "LIMIT_EXCEEDED", "STORAGE_FULL" -> new CapacityError(known, text);
            case "UNAVAILABLE" -> new UnavailableError(known, text);
            case "TIMEOUT" -> new RequestTimeout(known, text);
            case "STORAGE_FAILED", "DATA_DAMAGED" -> new StorageError(known, text);
            case "INTERNAL" -> new InternalError(known, text);
            default -> new RequestError(known, text);
        };
    }

    static Mq9Exception invalidRequest(String reason) {
        return new RequestError("INVALID_REQUEST", "invalid request: " + reason);
    }

    static Mq9Exception tooLarge(String reason) {
        return new RequestError(PAYLOAD_TOO_LARGE, "payload too large: " + reason);
    }

    static Mq9Exception noKey(String reason) {
        return new RequestError("NO_KEY", "no key: " + reason);
    }

    static UnavailableError unavailable(String reason) {
        return new UnavailableError("UNAVAILABLE", "unavailable: " + reason);
    }

    /**
     * The request is wrong; the same request fails again.
     *
     * <p>With the code {@code NO_KEY}, the client lacks a key for a sealed message, and has sent
     * nothing. With {@code NOT_SEALED}, it does not accept a sealed message or value.
     */
    public static class RequestError extends Mq9Exception {
        RequestError(String code, String text) {
            super(code, text);
        }
    }

    /** The payload of a message is not the JSON of the expected type. */
    static final class InvalidPayload extends RequestError {
        final transient Message message;

        InvalidPayload(Message message, String reason) {
            super("INVALID_REQUEST", "invalid request: " + reason);
            this.message = message;
        }
    }

    /**
     * A sealed message or value is altered, in the wrong place, or from an unknown agent. The
     * reason has none of its content.
     */
    static final class NotSealed extends RequestError {
        final String reason;

        NotSealed(String reason) {
            super("NOT_SEALED", "not accepted as sealed: " + reason);
            this.reason = reason;
        }
    }

    /**
     * The mailbox, message, task, object, schedule, webhook or agent does not exist, or it has
     * expired.
     */
    public static final class NotFound extends RequestError {
        final transient Fields details; // or null

        NotFound(String code, String text) {
            this(code, text, null);
        }

        NotFound(String code, String text, Fields details) {
            super(code, text);
            this.details = details;
        }

        /** With the code {@code NO_AGENT}: the nearest agents, and why each was passed over. */
        public List<RoutingCandidate> candidates() {
            return details == null ? List.of() : RoutingCandidate.allIn(details);
        }
    }

    /** A mailbox with this name exists. */
    public static final class AlreadyExists extends RequestError {
        AlreadyExists(String code, String text) {
            super(code, text);
        }
    }

    /**
     * The client has no permission for this request. With the code {@code POLICY_VIOLATION}, the
     * content policy rejects it.
     */
    public static sealed class Forbidden extends RequestError {
        Forbidden(String code, String text) {
            super(code, text);
        }
    }

    /**
     * The client has exceeded the rate that its grant permits. The code is {@code FORBIDDEN}, and
     * {@link #retryAfter} has a time. The client does not repeat a call of the program, but a
     * worker repeats the reports of its task.
     */
    public static final class RateLimited extends Forbidden {
        RateLimited(String text) {
            super("FORBIDDEN", text);
        }

        @Override
        public boolean isRetryable() {
            return true;
        }
    }

    /** The lease of the message has ended. Another worker has the message, or will get it. */
    public static final class DeliveryLost extends RequestError {
        DeliveryLost(String code, String text) {
            super(code, text);
        }
    }

    /**
     * The task has ended, for example because its caller has canceled it. It never changes again.
     */
    public static final class TaskEnded extends RequestError {
        TaskEnded(String code, String text) {
            super(code, text);
        }
    }

    /** The task has newer events than the request expects. */
    public static final class TaskChanged extends RequestError {
        TaskChanged(String code, String text) {
            super(code, text);
        }
    }

    /**
     * The task has ended without a result.
     *
     * <p>The function of a worker can throw this too: the task then ends at once, and is not tried
     * again.
     */
    public static final class TaskFailed extends Mq9Exception {
        /** {@code failed}, {@code rejected} or {@code canceled}. */
        final String state;

        /** The reason has no text of an exception. A journal of release 0.11 lacks the field. */
        boolean isDeliberate = true;

        /**
         * The task has failed.
         *
         * @param reason why
         */
        public TaskFailed(String reason) {
            this(reason, "failed");
        }

        /**
         * The task has failed, or another agent may get it.
         *
         * @param reason why
         * @param state {@code failed}, or {@code rejected}: another agent may get the task
         */
        public TaskFailed(String reason, String state) {
            super(
                    "TASK_FAILED",
                    reason == null || reason.isEmpty() ? "the task is " + state : reason);
            this.state = state;
        }

        /** Marks a reason that the client has made, and that can quote an exception. */
        TaskFailed raisedIf(boolean isRaised) {
            isDeliberate = !isRaised;
            return this;
        }

        /**
         * The last state of the task.
         *
         * @return {@code failed}, {@code rejected} or {@code canceled}
         */
        public String state() {
            return state;
        }

        /**
         * The state of the task as a constant.
         *
         * @return {@code FAILED}, {@code REJECTED} or {@code CANCELED}
         */
        public Task.State taskState() {
            return Task.State.of(state);
        }
    }

    /**
     * A limit is reached, or a disk is full. The client does not retry: only the program knows how
     * long to wait.
     */
    public static final class CapacityError extends Mq9Exception {
        CapacityError(String code, String text) {
            super(code, text);
        }

        @Override
        public boolean isRetryable() {
            return true;
        }
    }

    /** No broker could reply before the deadline. */
    public static class UnavailableError extends Mq9Exception {
        UnavailableError(String code, String text) {
            super(code, text);
        }

        @Override
        public boolean isRetryable() {
            return true;
        }
    }

    /**
     * The client sent the request and got no reply before the deadline. The broker may have
     * executed it.
     */
    public static final class RequestTimeout extends UnavailableError {
        RequestTimeout(String code, String text) {
            super(code, text);
        }
    }

    /**
     * The connection ended before the response arrived. The broker may have executed the request.
     */
    static final class ResponseLost extends UnavailableError {
        /**
         * The server has sent an error and closed the connection, perhaps because of this request.
         */
        final boolean isSuspect;

        ResponseLost(String reason, boolean isSuspect) {
            super("UNAVAILABLE", "unavailable: " + reason);
            this.isSuspect = isSuspect;
        }
    }

    /** The client is closed or has stopped reconnecting. A retry cannot succeed. */
    static final class Closed extends UnavailableError {
        Closed(String reason) {
            super("UNAVAILABLE", "unavailable: " + reason);
        }

        @Override
        public boolean isRetryable() {
            return false;
        }
    }

    /**
     * The store of the broker failed. With the code {@code DATA_DAMAGED}, content is not what its
     * sender has sent.
     */
    public static final class StorageError extends Mq9Exception {
        StorageError(String code, String text) {
            super(code, text);
        }
    }

    /** The broker has a defect. */
    public static final class InternalError extends Mq9Exception {
        InternalError(String code, String text) {
            super(code, text);
        }
    }
}
