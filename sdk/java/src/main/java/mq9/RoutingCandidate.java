package mq9;

import java.util.List;

/**
 * An agent that the broker has considered for a capability.
 *
 * @param agent its name
 * @param mailAddress its mailbox
 * @param confidence how well it fits, from 0 to 1
 * @param verdict {@code chosen}, or why not: for example {@code below_threshold}, {@code less_fit}
 *     or {@code offline}
 * @param backlog its unfinished messages, or null if the broker has not counted them
 */
public record RoutingCandidate(
        String agent, String mailAddress, double confidence, String verdict, Long backlog) {
    static List<RoutingCandidate> allIn(Fields reply) {
        return reply.list("candidates").stream().map(RoutingCandidate::from).toList();
    }

    private static RoutingCandidate from(Fields item) {
        return new RoutingCandidate(
                item.text("agent"),
                item.text("mail_address"),
                item.decimal("confidence"),
                item.text("verdict"),
                item.has("backlog") ? item.number("backlog") : null);
    }
}
