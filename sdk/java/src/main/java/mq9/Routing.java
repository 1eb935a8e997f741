package mq9;

import java.util.List;

/**
 * The agent that the broker has chosen for a capability, and why.
 *
 * @param capability the description
 * @param minConfidence the threshold
 * @param agent the name of the chosen agent
 * @param mailAddress its mailbox
 * @param confidence how well it fits, from 0 to 1
 * @param reason for example {@code best_fit}, {@code least_backlog} or {@code conversation}
 * @param candidates the chosen agent, then the nearest ones
 */
public record Routing(
        String capability,
        double minConfidence,
        String agent,
        String mailAddress,
        double confidence,
        String reason,
        List<RoutingCandidate> candidates) {
    static Routing from(Fields reply) {
        return new Routing(
                reply.text("capability"),
                reply.decimal("min_confidence"),
                reply.text("agent"),
                reply.text("mail_address"),
                reply.decimal("confidence"),
                reply.text("reason"),
                RoutingCandidate.allIn(reply));
    }
}
