package mq9;

import java.time.Duration;

/** The options of {@link RunningTask#approve(Object, ApproveOptions)}. */
public final class ApproveOptions {
    String name; // or null
    Duration timeout; // or null
    String[] approvers; // or null

    /**
     * Names the question. The run then stores steps. Changed words are asked again, but pause the
     * task once an earlier run has received the answer.
     */
    public ApproveOptions name(String text) {
        name = text;
        return this;
    }

    /** Only these users and groups may answer: see {@link AskOptions#approvers}. */
    public ApproveOptions approvers(String... names) {
        approvers = names.clone();
        return this;
    }

    /** Without an answer in this time, nothing is approved. */
    public ApproveOptions timeout(Duration time) {
        timeout = time;
        return this;
    }
}
