package mq9;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Function;

/**
 * A position in the changes of the registry or the public directory. docs/design/watching.md has
 * the protocol.
 */
final class RegistryWatch<T> extends BatchIterator<WatchUpdate<T>> {
    /** One request waits this long for a change. */
    private static final Duration WAIT = Duration.ofSeconds(5);

    private final Commands client;
    private final String command;
    private final String membersField;
    private final Function<Fields, T> decodeMember;
    private final Map<String, Object> body = new HashMap<>(Map.of("max_wait_ms", WAIT.toMillis()));

    // The update whose pages arrive. It outlasts an interrupted call, as the cursor does.
    private boolean isSnapshot;
    private final List<T> changed = new ArrayList<>();

    private RegistryWatch(
            Commands client,
            String command,
            String membersField,
            Function<Fields, T> decodeMember,
            String prefix) {
        this.client = client;
        this.command = command;
        this.membersField = membersField;
        this.decodeMember = decodeMember;
        if (prefix != null && !prefix.isEmpty()) {
            body.put("prefix", prefix);
        }
    }

    static RegistryWatch<Map<String, Object>> ofAgents(Commands client, String prefix) {
        return new RegistryWatch<>(client, "AGENT.WATCH", "agents", Fields::plain, prefix);
    }

    static RegistryWatch<PublicMailbox> ofMailboxes(Commands client, String prefix) {
        return new RegistryWatch<>(
                client, "MAILBOX.WATCH", "mailboxes", PublicMailbox::from, prefix);
    }

    /** Reads one reply. It gives no update if it has no news, or if more pages follow. */
    @Override
    List<WatchUpdate<T>> read() {
        Fields reply = nextReply();
        body.put("after", reply.text("cursor"));
        if (reply.flag("snapshot")) {
            isSnapshot = true;
            changed.clear(); // the pages of an unfinished snapshot
        }
        reply.list(membersField).forEach(item -> changed.add(decodeMember.apply(item)));
        List<String> removed = reply.items("removed", String.class);
        boolean hasNews = isSnapshot || !changed.isEmpty() || !removed.isEmpty();
        if (reply.flag("more") || !hasNews) {
            return List.of();
        }
        WatchUpdate<T> update = new WatchUpdate<>(isSnapshot, List.copyOf(changed), removed);
        isSnapshot = false;
        changed.clear();
        return List.of(update);
    }

    /** Repeats the request, with the same cursor, until a broker replies. */
    private Fields nextReply() {
        Backoff pauses = new Backoff();
        while (true) {
            try {
                return client.call(WAIT, null, command, body);
            } catch (Mq9Exception.UnavailableError unavailable) {
                if (!unavailable.isRetryable()) {
                    throw unavailable;
                }
                Connection.log(command + " has failed; retrying", unavailable);
                Event.sleep(pauses.next());
            }
        }
    }
}
