package mq9;

import java.time.Duration;
import java.util.Iterator;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.stream.Stream;

/** Keeps one consumer, a member, for each mailbox that matches the address of its parent. */
final class MailboxPattern {
    private static final Duration RETRY = Duration.ofSeconds(1);

    private final Consumer parent;
    private final ConsumeOptions options = new ConsumeOptions();
    private final WorkFunction function;
    private final Executor executor;
    private final Map<String, Consumer> members = new ConcurrentHashMap<>();

    /**
     * In a loop: the members that may have a message, the next one first. Its own monitor protects
     * it.
     */
    private final Set<Consumer> turns = new LinkedHashSet<>();

    private final Event hasTurns = new Event(); // also set at the end
    Consumer current; // has the message of the loop

    MailboxPattern(Consumer parent, ConsumeOptions options, WorkFunction function) {
        this.parent = parent;
        this.options.fields.putAll(options.fields); // the program may change its object later
        this.function = function;
        this.executor = parent.client.connection.executor;
    }

    static boolean isPattern(String text) {
        return Stream.of(text.split("\\.")).anyMatch(List.of("*", ">")::contains);
    }

    boolean contains(Consumer consumer) {
        return members().stream().anyMatch(member -> member == consumer);
    }

    /**
     * Starts and stops members until the parent stops. With {@code untilEmpty}, only the first list
     * counts.
     */
    void follow() {
        try {
            Duration pause = match();
            if (members.isEmpty() && !parent.isStopping()) {
                parent.log("no mailbox that the client may list matches yet", null);
            }
            while (!(parent.isUntilEmpty && members.isEmpty()) && !parent.isStopping.await(pause)) {
                members.values().removeIf(MailboxPattern::hasEnded);
                pause = parent.isUntilEmpty ? pause : matchAgain();
            }
        } catch (Mq9Exception failure) {
            parent.onFailure(failure);
        } finally {
            parent.stopFetching();
        }
    }

    /** Drains the members, or stops them at this event. */
    void finish(Event isFinished) {
        List<Consumer> last = members();
        executor.execute(() -> {
            Parallel.each(executor, last, Consumer::drain);
            isFinished.set();
        });
        isFinished.await();
        Parallel.each(executor, last, Consumer::closeNow);
    }

    /** The next message of a loop, or null at the end. The mailboxes take turns. */
    Message next() {
        while (!parent.isStopping()) {
            Consumer member = takeTurn();
            Message message = member == null ? null : member.takeTurn();
            if (message != null) {
                requestTurn(member);
                current = member;
                return message;
            }
            if (member == null
                    && !parent.isStopping()) { // it may have happened before hasTurns was cleared
                hasTurns.await();
            }
        }
        parent.throwFailure();
        return null;
    }

    /** A member has messages, or is stopping. */
    void requestTurn(Consumer member) {
        synchronized (turns) {
            turns.add(member);
        }
        wake();
    }

    void wake() {
        hasTurns.set();
    }

    /** Returns the member whose turn is next, or null if no member has requested one. */
    private Consumer takeTurn() {
        synchronized (turns) {
            Iterator<Consumer> waiting = turns.iterator();
            if (!waiting.hasNext()) {
                hasTurns.clear();
                return null;
            }
            Consumer member = waiting.next();
            waiting.remove();
            return member;
        }
    }

    private Duration matchAgain() {
        try {
            return match();
        } catch (Mq9Exception failure) {
            if (parent.isStopping() || parent.client.connection.isClosed()) {
                throw failure;
            }
            parent.log("cannot list the mailboxes; retrying", failure);
            return RETRY;
        }
    }

    /**
     * Makes the members agree with the list of the broker, and returns the pause until the next
     * list.
     */
    private Duration match() {
        Fields reply = parent.client.call("MAILBOX.MATCH", Map.of("pattern", parent.mailAddress));
        List<String> addresses = List.of(Json.as(reply.map().get("addresses"), String[].class));
        members.values().stream()
                .filter(member -> !addresses.contains(member.mailAddress))
                .forEach(member -> executor.execute(member::closeNow));
        addresses.forEach(this::start);
        return Duration.ofMillis(reply.number("again_ms"));
    }

    /** The monitor ensures that {@link #members()} misses no member that has started. */
    private synchronized void start(String address) {
        if (!parent.isStopping() && !members.containsKey(address)) {
            Consumer member = new Consumer(parent.client, address, options, function);
            member.loop = function == null ? this : null;
            members.put(address, member);
            member.start();
        }
    }

    private synchronized List<Consumer> members() {
        return List.copyOf(members.values());
    }

    /** Throws the error of a member, unless it concerns only the mailbox of this member. */
    private static boolean hasEnded(Consumer member) {
        boolean hasEnded = member.ended.isSet();
        try {
            member.throwFailure();
        } catch (Mq9Exception.NotFound | Mq9Exception.Forbidden failure) {
            // The member starts again if the broker lists its mailbox.
        }
        return hasEnded;
    }
}
