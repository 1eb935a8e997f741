package mq9;

import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Stream;

/**
 * The complete addresses of the agents that this program runs on one broker or cluster. So the
 * program can use the public ones, which it also finds in the registry, with each of its clients.
 * Agents that have ended are forgotten as docs/design/routing.md describes.
 */
final class OwnAgents {
    private static final int ENDED_AGENTS_MAX = 1024;
    private static final Map<String, OwnAgents> ALL = new ConcurrentHashMap<>(); // by the servers

    private record Id(String name, String complete) {}

    private static final class Use {
        int instances; // that run
        boolean needsToken; // the mailbox may exist, and the agent key does not give the token
    }

    private static final class OwnMailbox {
        final Map<Id, Use> agents = new HashMap<>(); // empty if only the agent key has opened it
        volatile String complete;
        volatile String agentName;

        OwnMailbox(String complete) {
            this.complete = complete;
        }
    }

    // Only changes take the lock, because every command reads these maps.
    private final Map<String, OwnMailbox> mailboxes =
            new ConcurrentHashMap<>(); // by public address
    private final Map<String, String> names = new ConcurrentHashMap<>(); // by name of the agent
    private final Set<Id> ended = new LinkedHashSet<>(); // may be forgotten, the oldest first
    private final int endedMax;
    private volatile boolean hasForgotten;

    OwnAgents(int endedMax) {
        this.endedMax = endedMax;
    }

    static OwnAgents of(String servers) {
        return ALL.computeIfAbsent(servers, each -> new OwnAgents(ENDED_AGENTS_MAX));
    }

    /**
     * The complete addresses that the agent key gives for a public one. Dead letters have the token
     * of their source.
     */
    static List<String> derivedAddresses(String key, String address) {
        if (key.isEmpty()) {
            return List.of();
        }
        return Stream.of(address, address.replaceFirst("\\.dead$", ""))
                .distinct()
                .map(source -> address + "~" + AgentNames.ownerToken(key, source))
                .toList();
    }

    private static boolean isDerivable(String key, String complete) {
        String address = Wire.publicAddress(complete);
        return address.equals(complete) || derivedAddresses(key, address).contains(complete);
    }

    /**
     * Counts an instance of an agent. Run the result once, when it ends. {@code key} is the agent
     * key of the user.
     */
    synchronized Runnable add(String name, String address, String key) {
        Id id = new Id(name, address);
        String deadLetter = AgentMailbox.deadLetterAddress(address);
        OwnMailbox mailbox = store(address);
        Use use = mailbox.agents.computeIfAbsent(id, each -> new Use());
        use.instances++;
        use.needsToken = !isDerivable(key, address) || !isDerivable(key, deadLetter);
        store(deadLetter).agents.put(id, use);
        mailbox.agentName = name;
        names.put(name, address);
        ended.remove(id);
        return () -> release(id, use);
    }

    private synchronized void release(Id id, Use use) {
        use.instances--;
        retireIfUnused(id, use);
    }

    /** This program can read the mailbox at this complete address. */
    synchronized void open(String address) {
        store(address);
    }

    /** The owner token of this mailbox is of no more use, unless an agent still runs there. */
    synchronized void onMailboxRemoved(String mailAddress) {
        String address = Wire.publicAddress(mailAddress);
        OwnMailbox mailbox = mailboxes.get(address);
        if (mailbox == null || mailbox.agents.isEmpty()) {
            mailboxes.remove(address);
            return;
        }
        for (var agent : Map.copyOf(mailbox.agents).entrySet()) {
            Use use = agent.getValue();
            if (use.needsToken && Wire.publicAddress(agent.getKey().complete()).equals(address)) {
                use.needsToken = false;
                retireIfUnused(agent.getKey(), use);
            }
        }
    }

    private OwnMailbox store(String complete) {
        OwnMailbox mailbox =
                mailboxes.computeIfAbsent(
                        Wire.publicAddress(complete), each -> new OwnMailbox(complete));
        mailbox.complete = complete;
        return mailbox;
    }

    private void retireIfUnused(Id id, Use use) {
        if (use.instances > 0 || use.needsToken) {
            return;
        }
        ended.add(id);
        if (ended.size() > endedMax) {
            forget(ended.iterator().next());
        }
    }

    private void forget(Id id) {
        hasForgotten = true;
        ended.remove(id);
        names.remove(id.name(), id.complete());
        String address = Wire.publicAddress(id.complete());
        for (String each : List.of(address, AgentMailbox.deadLetterAddress(address))) {
            Map<Id, Use> agents = mailboxes.get(each).agents;
            agents.remove(id);
            if (agents.isEmpty()) {
                mailboxes.remove(each);
            }
        }
    }

    String complete(String address) {
        OwnMailbox mailbox = mailboxes.get(address);
        return mailbox == null ? address : mailbox.complete;
    }

    /** The name of the agent of this program that has this mailbox, or null. */
    String nameAt(String address) {
        OwnMailbox mailbox = mailboxes.get(Wire.publicAddress(address));
        return mailbox == null ? null : mailbox.agentName;
    }

    boolean hasForgotten() {
        return hasForgotten;
    }

    boolean has(String address) {
        return mailboxes.containsKey(address);
    }

    /** The public address for an address, or for the name of one of these agents. */
    String addressFor(String text) {
        return Wire.publicAddress(names.getOrDefault(text, text));
    }

    /** The tokens of a subject. The first one is an address. */
    String[] complete(String... tokens) {
        String[] completed = tokens.clone();
        if (tokens.length > 0) {
            completed[0] = complete(tokens[0]);
        }
        return completed;
    }

    /**
     * The body of a command about an agent, with the complete address if this program runs the
     * agent.
     */
    Map<String, ?> withOwner(Map<String, ?> body) {
        Object mailbox = body.get("mailbox");
        if (mailbox == null) {
            mailbox = names.get(String.valueOf(body.get("name")));
        }
        if (mailbox == null) {
            return body;
        }
        Map<String, Object> completed = new LinkedHashMap<>(body);
        completed.put("mailbox", complete(mailbox.toString()));
        return completed;
    }
}
