package mq9;

import static mq9.Habits.check;
import static mq9.Habits.checkEqual;

import java.util.List;
import java.util.Map;
import java.util.stream.Stream;

/** A program forgets the agents that have ended, unless it needs their tokens. */
final class EndedAgents {
    private static final String KEY = "the agent key";

    private EndedAgents() {}

    static void run() {
        OwnAgents agents = new OwnAgents(1);
        Runnable release = start(agents, "twice", KEY);
        start(agents, "twice", KEY).run();
        start(agents, "secret", "another key").run();
        start(agents, "old", KEY).run();
        String deadLetters = agents.complete("old.dead");
        start(agents, "new", KEY).run();
        checkEqual(List.of("twice", "secret", "new"), known(agents));
        checkEqual(false, agents.has("old.dead"));
        checkEqual(Map.of("name", "old"), agents.withOwner(Map.of("name", "old")));
        check(OwnAgents.derivedAddresses(KEY, "old.dead").contains(deadLetters), deadLetters);

        // The broker can create it again, with the same token.
        agents.onMailboxRemoved("secret.dead");
        checkEqual(true, agents.has("secret.dead"));
        agents.onMailboxRemoved("secret");
        release.run();
        checkEqual(List.of("twice"), known(agents));
    }

    /** The agent key gives the token. A new name needs none. */
    static void cardOfAForgottenAgent(Client client) {
        Agent zebra = client.agent("Forgotten Zebra", "");
        zebra.close();
        Map<String, String> card = Map.of("name", "Forgotten Zebra");
        client.agentRegister(card);
        for (int number = 0; client.ownAgents.has(zebra.address()); number++) {
            client.ownAgents.add("other" + number, "other" + number, "").run();
        }
        client.agentReport(card);
        client.agentUnregister(Map.of("mailbox", zebra.address()));
        client.agentRegister(Map.of("name", "New Zebra"));
        client.agentUnregister(Map.of("name", "New Zebra"));
    }

    private static Runnable start(OwnAgents agents, String name, String key) {
        return agents.add(name, name + "~" + AgentNames.ownerToken(key, name), KEY);
    }

    private static List<String> known(OwnAgents agents) {
        return Stream.of("twice", "secret", "old", "new").filter(agents::has).toList();
    }
}
