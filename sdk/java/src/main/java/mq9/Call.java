package mq9;

import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.stream.Stream;

/**
 * A call of this run, as the client describes it to the {@link Replay}. The replay sets only the
 * last group of fields. docs/design/replay.md#matching defines the terms.
 */
final class Call {
    // Records of release 0.7 have two digests in place of `args`. These are their names.
    static final String WHOLE_INPUT = "(input)";
    static final String ALL_CAPTURED = "(captured)";

    final String kind;
    final String name;

    // What the call is given. Everything is a digest.
    final String input; // the scope, and the key or else the arguments. Idempotency keys use it
    String plain = ""; // `input` without the scope, if the call has one
    Map<String, String> args = Map.of(); // each argument, by its name
    String captured = ""; // what else tells it from equal calls, such as the time of a sleep
    String work = ""; // the name of a step's function. A lambda has none that lasts
    String shape = ""; // the field names in the input. A replay tells steps apart by them
    Object unseen; // stands for what the call uses and no argument describes; or null

    // Where the call comes from.
    long cause; // the id of the last outcome that its branch has received
    long scope; // identifies the branch scope around it, or 0
    List<Long> outerScopes = List.of(); // those around that one, from the inside
    boolean isMain; // the function itself makes it, outside every scope
    boolean isOrdered; // the thread that has entered the scope makes it
    boolean isForked; // its branch has inherited the cause, and has received no outcome itself
    boolean isShuffled; // the order of a set can have given it the arguments of another item
    boolean namesItem; // with another input it is another step, as with another key
    long lateMs; // not 0: something other than an outcome has woken its branch, after this time
    String site = ""; // its file and line, for people

    // How it is matched.
    boolean isKeyed; // the input is an explicit key
    boolean isExact; // its position says nothing: it has no name of its own, or is an approval
    boolean isOptional; // a replay may skip it
    boolean isValue; // it only records a time, an id or a random seed
    boolean isDecision; // it is a step of a form or a race, which can wait for other calls
    boolean isPlaced; // it gets a place: its number among the calls with this name
    String child = ""; // for a subtask without a name: the start of its key in the broker

    // Which error it reacts to.
    Call follows; // whose outcome its branch has received last, or null
    boolean handles; // it is known to be in an exception handler for the error of `follows`
    boolean joins; // its branch has waited for other branches, and may have seen their errors

    // Set by the replay.
    long number; // among all calls of the run
    String key = "";
    long place;
    boolean isTimed; // it was made out of lockstep
    boolean isTwin; // an earlier call is equal, but uses other unseen objects
    long passed; // the highest id that earlier calls with its name have claimed
    Recorded record; // null until the replay has released the call

    Call(String kind, String name, String input) {
        this.kind = kind;
        this.name = name;
        this.input = input;
    }

    /** Whether it belongs to calls that have one order: those of the function, or of a scope. */
    boolean isInSequence() {
        return isMain || isOrdered;
    }

    /** Whether its outcome is an error, and the function has not canceled it. */
    boolean hasError() {
        return record != null
                && record.dropped == null
                && record.ended != null
                && record.ended.isError;
    }

    /** What the calls have in common that can take each other's records. */
    List<Object> topic() {
        return List.of(kind, name, scope);
    }

    /** What equal calls have in common, apart from their cause. */
    List<Object> identity() {
        return List.of(kind, name, input, captured, work);
    }

    /** The sorted names of the arguments in which the call differs from a record. */
    List<String> differingArguments(Recorded other) {
        Map<String, String> recorded = other.began.args;
        if (recorded == null) {
            if (!other.input().equals(input) && !other.input().equals(plain)) {
                return List.of(WHOLE_INPUT);
            }
            return other.began.captured.equals(captured) ? List.of() : List.of(ALL_CAPTURED);
        }
        if (contentOf(recorded).equals(contentOf(args))) {
            return List.of();
        }
        return Stream.concat(recorded.keySet().stream(), args.keySet().stream())
                .distinct()
                .filter(each -> !Objects.equals(recorded.get(each), args.get(each)))
                .sorted()
                .toList();
    }

    /** The digests without their names. Each one covers the position of its argument. */
    static List<String> contentOf(Map<String, String> arguments) {
        return arguments.values().stream().sorted().toList();
    }

    JournalEvent began(long id, long after) {
        JournalEvent event = JournalEvent.began(id, kind, new Row.Label(name, key, place), after);
        event.cause = cause;
        event.shape = shape;
        event.captured = captured;
        event.lateMs = lateMs;
        event.isMain = isMain;
        event.isOptional = isOptional;
        event.work = work;
        event.args = args;
        event.scope = scope;
        event.isOrdered = isOrdered;
        event.isTwin = isTwin;
        event.child = child;
        event.handles =
                handles && follows != null && follows.record != null ? follows.record.began.id : 0;
        return event;
    }
}
