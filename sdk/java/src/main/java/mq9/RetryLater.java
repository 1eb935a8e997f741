package mq9;

import java.time.Duration;
import java.time.Instant;

/**
 * A function of a worker throws this if it cannot work now, for example because another service is
 * not available.
 *
 * <p>The group gets the message again after the pause, or at the time. This does not count as an
 * attempt, so it can last for days.
 */
public final class RetryLater extends RuntimeException {
    private static final long serialVersionUID = 1;
    private static final Duration PAUSE_MAX = Duration.ofDays(365);

    final Duration pause;
    private final Instant at; // or null

    /**
     * Try again after a pause.
     *
     * @param pause up to 365 days
     * @param reason why, for the caller of the task
     */
    public RetryLater(Duration pause, String reason) {
        this(pause, null, reason);
    }

    /**
     * Try again at a time, for example when a quota begins again.
     *
     * @param at within 365 days; a time in the past means now
     * @param reason why, for the caller of the task
     */
    public RetryLater(Instant at, String reason) {
        this(pauseUntil(at), at, reason);
    }

    /**
     * Try a failed step again after a pause, even if a later call has succeeded.
     *
     * @param pause up to 365 days
     * @param reason why, for the caller of the task
     * @param cause the error of that step
     */
    public RetryLater(Duration pause, String reason, Throwable cause) {
        this(pause, reason);
        initCause(cause);
    }

    /**
     * Try a failed step again at a time, even if a later call has succeeded.
     *
     * @param at within 365 days; a time in the past means now
     * @param reason why, for the caller of the task
     * @param cause the error of that step
     */
    public RetryLater(Instant at, String reason, Throwable cause) {
        this(at, reason);
        initCause(cause);
    }

    private RetryLater(Duration pause, Instant at, String reason) {
        super(reason);
        if (pause.isNegative() || pause.compareTo(PAUSE_MAX) > 0) {
            throw new IllegalArgumentException("the pause must be 0 to 365 days");
        }
        this.pause = pause;
        this.at = at;
    }

    private static Duration pauseUntil(Instant at) {
        Instant now = Instant.now();
        return at.isAfter(now) ? Duration.between(now, at) : Duration.ZERO;
    }

    /** The acknowledgement that returns the message. */
    AckOptions release() {
        AckOptions release = new AckOptions().outcome("release");
        return at == null || pause.isZero() ? release.delay(pause) : release.at(at);
    }

    /** Whether the reason has the text of the exception that has caused the deferral. */
    boolean quotesCause() {
        Throwable cause = getCause();
        if (cause == null || getMessage() == null) {
            return false;
        }
        boolean isDeliberate =
                cause instanceof Mq9Exception.TaskFailed failed && failed.isDeliberate;
        String text = cause.getMessage();
        return !isDeliberate && text != null && !text.isEmpty() && getMessage().contains(text);
    }
}
