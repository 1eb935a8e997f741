package mq9;

import java.util.List;

/** How to search agents. */
public final class DiscoverOptions extends Options<DiscoverOptions> {
    /** Compare only words, and not the meaning; false by default. */
    public DiscoverOptions keywords(boolean value) {
        return set("keywords", value);
    }

    /** The size of a page; 20 by default. */
    public DiscoverOptions limit(int count) {
        return set("limit", count);
    }

    /** The page; 1 by default. */
    public DiscoverOptions page(int number) {
        return set("page", number);
    }

    /** Only agents that have all these tags. */
    public DiscoverOptions tags(String... tags) {
        return set("tags", List.of(tags));
    }

    /** Only agents that this user has registered. */
    public DiscoverOptions owner(String user) {
        return set("owner", user);
    }

    /** Only agents whose card has a signature that the broker trusts. */
    public DiscoverOptions verified(boolean value) {
        return set("verified", value ? true : null);
    }

    /** Only agents with this status, for example {@code any}. */
    public DiscoverOptions status(String status) {
        return set("status", status);
    }

    /** Only agents that match at least so well, from 0 to 1. */
    public DiscoverOptions minScore(double score) {
        return set("min_score", score);
    }

    /**
     * Each agent has {@code match}: the skill, the sentence and the words that match; false by
     * default.
     */
    public DiscoverOptions explain(boolean value) {
        return set("explain", value);
    }

    /** Whether to include the agents of other clusters; false by default. */
    public DiscoverOptions clusters(boolean value) {
        return set("clusters", value ? true : null);
    }
}
