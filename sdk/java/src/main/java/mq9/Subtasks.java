package mq9;

import java.time.Duration;
import java.util.Base64;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import mq9.Row.Call;

/**
 * Submits the children of one run. The broker knows a child by its address and a key, so a later run finds it again:
 *
 * <pre>
 * the call has    the key is
 * a name          the name, and a number that a row reserves for this call before the child starts
 * a msgId         this text
 * neither         a hash of the payload, with a count of equal calls
 * </pre>
 *
 * <p>The position of a call would not do: a run that continues from a snapshot skips calls, and would get another result.
 *
 * <p>The description of a capability stands for the address. NO_AGENT is stored like a failure, so a replay takes the
 * same branch.
 */
final class Subtasks {
    /** Most parents have ended before they would ask whether their children are blocked. */
    private static final Duration FIRST_CHECK = Duration.ofMillis(50);

    private static final Duration CHECK_MAX = Duration.ofSeconds(1);

    /** The message for a child. */
    private record Request(String address, Values.Encoded input, SendOptions options) {
        String msgId() {
            return options.get("mq9-msg-id", "");
        }
    }

    private final Run run;
    private final TaskLink link;
    private final Commands client;
    private final Set<String> keys = ConcurrentHashMap.newKeySet(); // with their addresses
    private final AtomicLong numbers = new AtomicLong();
    private final AtomicBoolean isWatched = new AtomicBoolean();

    Subtasks(Run run) {
        this.run = run;
        this.link = run.link;
        this.client = link.client;
        run.history.all(Row.SUBTASK).forEach(row -> numbers.accumulateAndGet(row.ref, Math::max));
    }

    /** Starts a child, or finds it. */
    Task submit(String mailAddress, Object payload, SendOptions options) {
        check(mailAddress, options);
        Object shown = options.recipient == null ? payload : null; // a hash would let the broker guess a sealed one
        Call named = options.name == null || run.step() != null ? null : reserve(options.name, mailAddress, shown);
        Request request = run.waits.work(() -> {
            String address = link.repeat(lease -> client.names.verify(mailAddress));
            return new Request(address, client.inputOf(address, payload, options, link), options);
        });
        if (named != null) {
            return child(request, named.name() + "." + named.key(), named);
        }
        if (!request.msgId().isEmpty()) {
            return child(request, request.msgId(), resultCall(request, request.msgId()));
        }
        String stem = options.name == null ? hash(request.input) : options.name;
        return countedChild(request, stem + Capability.selection(mailAddress));
    }

    private void check(String mailAddress, SendOptions options) {
        if (!link.hasTask()) {
            throw new Mq9Exception.TaskFailed("a subtask needs a task, but the message was not sent with submit");
        }
        if (options.recipient != null && Capability.is(mailAddress)) {
            throw Mq9Exception.invalidRequest("`sealFor` and `capability` exclude each other");
        }
        boolean hasMsgId = options.fields.containsKey("mq9-msg-id");
        if (options.name != null) {
            History.checkName(options.name, "submit");
            if (hasMsgId) {
                throw Mq9Exception.invalidRequest("a subtask has either a `name` or a `msgId`");
            }
        } else if (options.recipient != null && !hasMsgId) {
            throw Mq9Exception.invalidRequest(
                    "a sealed subtask needs a `name` or a `msgId`, by which the next run finds it");
        }
    }

    /** The call for the result of a child with a name. Its key is the number of the child. */
    private Call reserve(String name, String mailAddress, Object payload) {
        run.waits.becomeDurable();
        String recipient = Capability.rowName(mailAddress) + Capability.selection(mailAddress);
        byte[] input = Bytes.join(History.input(recipient), Bytes.utf8(","), outline(payload));
        Call call = run.history.callWithPlace(Row.SUBTASK, name, input);
        Row row = run.find(Row.SUBTASK, call);
        if (row == null) {
            run.beginNewWork();
            row = run.record(call.referring(Row.SUBTASK, numbers.incrementAndGet()));
        } else {
            run.value(row); // checks the seal
        }
        return new Call(call.name(), Long.toString(row.ref), 0);
    }

    /** A payload with files has no JSON before their upload. Then only the place of the call counts. */
    private static byte[] outline(Object payload) {
        try {
            return History.input(payload);
        } catch (Mq9Exception.RequestError withFiles) {
            return History.NO_INPUT;
        }
    }

    /** Null inside a step, whose own row contains what it has made of the result. */
    private Call resultCall(Request request, String stem) {
        String address = Capability.rowName(request.address);
        return run.step() == null ? run.history.call(Row.RESULT, address, Bytes.utf8(stem)) : null;
    }

    /** A step that is skipped must not change the counts of other calls. Neither must a snapshot. */
    private Task countedChild(Request request, String stem) {
        Scope.Try step = run.step();
        long floor = run.history.floor();
        String start = step != null ? step.key + "." + stem + "." : stem + "." + (floor == 0 ? "" : floor + ".");
        Set<String> used = step == null ? keys : step.subtasks;
        String prefix = Capability.rowName(request.address) + " " + start;
        int number = 1;
        while (!used.add(prefix + number)) {
            number++;
        }
        try {
            return child(request, start + number, resultCall(request, stem));
        } catch (RuntimeException failure) { // the same call must have the same key again
            used.remove(prefix + number);
            throw failure;
        }
    }

    /** An earlier run may have seen the end of the child. After a retry, one without a result runs again. */
    private Task child(Request request, String key, Call call) {
        Row row = call == null ? null : run.history.takeEqual(Row.RESULT, call);
        while (row != null && !row.error.isEmpty() && row.number <= run.store.retriedAt) {
            row = run.history.takeEqual(Row.RESULT, call);
        }
        if (row != null && row.error.equals(Mq9Exception.NO_AGENT)) {
            Fields outcome = run.value(row);
            throw link.asFinal(new Mq9Exception.NotFound(Mq9Exception.NO_AGENT, outcome.text("reason"), outcome));
        }
        if (row != null) {
            return Subtask.ended(run, run.value(row));
        }
        if (run.isCollecting) { // the function may need nothing but the object
            String address = Capability.is(request.address) ? link.address() : Wire.publicAddress(request.address);
            return Subtask.started(run, address + "/unknown", call, new Fields(Map.of()));
        }
        try {
            return start(request, keyInRound(request, key), call);
        } catch (Mq9Exception.NotFound failure) {
            if (call == null || !failure.code().equals(Mq9Exception.NO_AGENT)) {
                throw failure;
            }
            recordRefusal(call, failure);
            throw link.asFinal(failure);
        }
    }

    private void recordRefusal(Call call, Mq9Exception.NotFound failure) {
        Row row = call.row(Row.RESULT, new HashMap<>(Map.of("id", "", "state", "failed", "reason", failure.text())));
        row.value.put("candidates", failure.details.map().getOrDefault("candidates", List.of()));
        row.error = Mq9Exception.NO_AGENT;
        run.record(row);
    }

    /** After a retry from a step, a child is new unless the task has kept the row of its submission. */
    private String keyInRound(Request request, String first) {
        long round = run.store.round;
        if (round != 0) {
            for (Row row : run.history.all(Row.SUBTASK)) {
                if (row.round != null && first.equals(row.call.name() + "." + row.ref)) {
                    round = row.round;
                }
            }
        }
        String key = round == 0 ? first : first + ".r" + round;
        boolean isTooLong = Bytes.utf8(key).length > History.NAME_BYTES_MAX && !key.equals(request.msgId());
        return isTooLong ? HexFormat.of().formatHex(Bytes.sha256(Bytes.utf8(key))) : key;
    }

    private Task start(Request request, String key, Call call) {
        SendOptions options = request.options;
        boolean isOwn = Wire.publicAddress(request.address).equals(link.address());
        Map<String, String> headers = client.names.inHeaders(Wire.sendHeaders(options, null));
        headers.remove("mq9-msg-id");
        request.input.addTo(headers);
        if (isOwn) { // otherwise all waiting parents would start before the first child
            headers.putIfAbsent("mq9-priority", "urgent");
        }
        Head head = null;
        byte[] data = request.input.data();
        if (options.recipient != null) {
            head = Head.of("message", request.address, Head.idFrom(link.current.task() + "/" + key), "");
            data = client.sealer.sealMessage(options.recipient, head, data, headers);
        }
        Map<String, Object> item = Capability.sendItem(request.address, data, headers);
        Fields reply =
                run.waits.work(() -> link.command("TASK.SUBMIT", Map.of("key", key, "sends", List.of(item)), Map.of()));
        if (isOwn || reply.text("mail_address").equals(link.address())) {
            run.task.giveUpPlace();
        } else if (link.place.yieldsPlace() && isWatched.compareAndSet(false, true)) {
            checkAfter(FIRST_CHECK);
        }
        return Subtask.started(
                run, client.submitted(request.address, reply, options, head).id(), call, reply);
    }

    private void checkAfter(Duration pause) {
        CompletableFuture.delayedExecutor(pause.toMillis(), TimeUnit.MILLISECONDS, link.executor)
                .execute(() -> makeRoomIfBlocked(pause.multipliedBy(2)));
    }

    /** A run that cannot end while it waits must not stop its agent, for example while a child waits for a person. */
    private void makeRoomIfBlocked(Duration nextPause) {
        try {
            if (link.ended.isSet()) {
                return;
            }
            if (!run.waits.canEnd() && link.readQueue().flag("blocked")) {
                run.task.giveUpPlace();
            } else {
                checkAfter(nextPause.compareTo(CHECK_MAX) < 0 ? nextPause : CHECK_MAX);
            }
        } catch (Mq9Exception failure) {
            // The run ends too.
        }
    }

    private static String hash(Values.Encoded input) {
        Object value = Values.decode(input.data(), input.headers());
        return Head.idFrom(
                value instanceof byte[] data
                        ? Base64.getEncoder().encodeToString(data)
                        : Json.write(History.stable(value)));
    }
}
