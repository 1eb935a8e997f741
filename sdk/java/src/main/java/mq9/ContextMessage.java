package mq9;

import java.time.Instant;

/**
 * An earlier message of a session: {@link Message#context}. Other agents have written its text, so
 * a prompt must quote it.
 *
 * @param id its id in the mailbox of the session
 * @param time when the broker stored it
 * @param to the address to which it was sent
 * @param text its payload
 * @param cut whether the broker has shortened the text
 * @param summary whether it is the summary of the session
 * @param role who speaks: {@code caller}, {@code agent} or {@code note}; empty if the stored
 *     context names none
 */
public record ContextMessage(
        long id, Instant time, String to, String text, boolean cut, boolean summary, String role) {}
