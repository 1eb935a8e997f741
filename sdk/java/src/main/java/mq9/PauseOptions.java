package mq9;

import java.time.Duration;
import java.time.Instant;

/** The options of {@link Commands#mailboxPause}. By default, a pause has no end. */
public final class PauseOptions extends Options<PauseOptions> {
    /** The status of each task shows this text. */
    public PauseOptions reason(String text) {
        return set("reason", text);
    }

    /** The pause ends after this time. */
    public PauseOptions duration(Duration time) {
        return set("duration", Wire.seconds(time));
    }

    /** The pause ends at this time. */
    public PauseOptions until(Instant time) {
        return set("until", Wire.epochSeconds(time));
    }
}
